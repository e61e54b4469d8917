//! Search: an index that follows the events, and an RPC server that reads it.

use std::sync::Arc;

use postrider::{Page, Store, Subscription, prelude::*};

use crate::messages::{Photo, PhotoUploaded, Search};

pub(crate) fn add_to(service: ServiceBuilder) -> ServiceBuilder {
    service
        // The queue has the name of this role, instead of that of the whole service.
        .subscription("index", |_| Subscription::durable("search", "index"))
        .event_in("index", index)
        .method(search)
}

fn photos_with(word: &str, store: &Arc<dyn Store>) -> View<Photo> {
    View::new(&format!("photos_with_{}", word.to_lowercase()), store)
}

async fn index(post: Postrider, PhotoUploaded(photo): PhotoUploaded) -> Result<(), HandlerError> {
    let mut rows = Changes::new();
    for word in photo.title.split_whitespace() {
        rows = rows.item(photos_with(word, post.store()?).put(&*photo.id, &photo)?);
    }
    Ok(post.commit(rows).await?)
}

async fn search(post: Postrider, request: Search) -> Result<Page<Photo>, HandlerError> {
    Ok(photos_with(&request.word, post.store()?).page(request.page, 10).await?)
}
