//! The messages that the services exchange.

use postrider::{Page, prelude::*};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Photo {
    pub(crate) id: String,
    pub(crate) owner: String,
    pub(crate) title: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, Event)]
#[event("photo.uploaded")]
pub(crate) struct PhotoUploaded(pub(crate) Photo);

#[derive(Debug, PartialEq, Serialize, Deserialize, Task)]
#[task("create_thumbnail")]
pub(crate) struct CreateThumbnail {
    pub(crate) photo: String,
}

/// Finds photos with a word in their title.
#[derive(Serialize, Deserialize, Request)]
#[request("search", service = "search", reply = Page<Photo>)]
pub(crate) struct Search {
    pub(crate) word: String,
    /// Starts at 1.
    pub(crate) page: u64,
}

/// Returns the amount in cents.
#[derive(Serialize, Deserialize, Request)]
#[request("get_bill", service = "billing", reply = u64)]
pub(crate) struct GetBill {
    pub(crate) owner: String,
}
