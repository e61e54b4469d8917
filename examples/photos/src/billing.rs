//! Billing: counts the photos of each owner.

use std::sync::Arc;

use postrider::{Store, Subscription, prelude::*};

use crate::messages::{GetBill, PhotoUploaded};

const CENTS_PER_PHOTO: u64 = 5;

pub(crate) fn add_to(service: ServiceBuilder) -> ServiceBuilder {
    service
        // The queue has the name of this role, instead of that of the whole service.
        .subscription("photos", |_| Subscription::durable("billing", "photos"))
        .event_in("photos", charge)
        .method(get_bill)
}

/// A row for each photo.
fn charges(owner: &str, store: &Arc<dyn Store>) -> View<u64> {
    View::new(&format!("charges_of_{owner}"), store)
}

/// An event can arrive twice. The second one writes the same row, so each photo counts once.
async fn charge(post: Postrider, PhotoUploaded(photo): PhotoUploaded) -> Result<(), HandlerError> {
    let row = charges(&photo.owner, post.store()?).put(photo.id, &CENTS_PER_PHOTO)?;
    Ok(post.commit(Changes::new().item(row)).await?)
}

async fn get_bill(post: Postrider, request: GetBill) -> Result<u64, HandlerError> {
    Ok(charges(&request.owner, post.store()?).page(1, 1).await?.total * CENTS_PER_PHOTO)
}
