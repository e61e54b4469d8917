//! The inventory service: reserves CDs.

use postrider::prelude::*;

use super::{
    messages::{Release, Reserve},
    records::{done, undone},
    server,
};

pub(crate) const MAX_CDS_PER_ORDER: u32 = 20;

/// The code of rejected orders.
pub(crate) const TOO_MANY_CDS: &str = "TOO_MANY_CDS";

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    server(post, "inventory").method(reserve).method(release)
}

async fn reserve(post: Postrider, Reserve(order): Reserve) -> Result<(), HandlerError> {
    let cds = order.cds;
    if cds > MAX_CDS_PER_ORDER {
        let message = format!("{cds} CDs exceed the maximum of {MAX_CDS_PER_ORDER} per order");
        return Err(HandlerError::rejected(TOO_MANY_CDS, message));
    }
    // Committed together with the reply, so that a repeated request reserves nothing more.
    post.commit_reply(Changes::new().item(done("reservation", &order, cds.into())), ()).await
}

async fn release(post: Postrider, Release(order): Release) -> Result<(), HandlerError> {
    post.commit_reply(Changes::new().item(undone("reservation", &order)), ()).await
}
