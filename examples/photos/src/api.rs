//! The HTTP API.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Path, Query, Request},
    http::{StatusCode, header},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::get,
};
use postrider::{
    Page, TaskHandle,
    prelude::*,
    store::ItemChange,
    work_queue::{TaskState, TaskStatus},
};
use serde_json::json;
use tracing::{Instrument, info_span};

use crate::messages::{CreateThumbnail, GetBill, Photo, PhotoUploaded, Search};

struct Api {
    post: Postrider,
    /// Thumbnails of the last uploads, by photo.
    thumbnails: Mutex<HashMap<String, TaskHandle>>,
}

type Shared = State<Arc<Api>>;

pub(crate) fn routes(post: &Postrider) -> Router {
    Router::new()
        .route("/photos", get(search).put(upload))
        .route("/photos/{id}/thumbnail", get(thumbnail))
        .route("/bills/{owner}", get(bill))
        .layer(DefaultBodyLimit::max(16 << 20))
        .layer(from_fn(traced))
        .with_state(Arc::new(Api { post: post.clone(), thumbnails: Mutex::default() }))
}

/// Starts a trace, which all messages of the request continue.
async fn traced(request: Request, next: Next) -> Response {
    let name = format!("{} {}", request.method(), request.uri().path());
    let span = info_span!("http", otel.name = name, otel.kind = "server");
    next.run(request).instrument(span).await
}

/// If it fails, the client repeats it.
async fn upload(
    State(api): Shared,
    Query(photo): Query<Photo>,
    image: Bytes,
) -> Result<StatusCode, HandlerError> {
    let id = photo.id.clone();
    let image = ItemChange::put("image", &*id, image);
    // One commit stores the image and publishes the event.
    api.post.commit(api.post.publish_on_commit(&PhotoUploaded(photo)).await?.item(image)).await?;
    let task = CreateThumbnail { photo: id.clone() };
    let handle =
        api.post.work_queue().await?.submit_tracked(&task, SubmitOptions::default()).await?;
    let mut thumbnails = api.thumbnails.lock().unwrap_or_else(PoisonError::into_inner);
    if thumbnails.len() >= 1_000 {
        thumbnails.retain(|_, handle| !handle.status().is_final());
    }
    thumbnails.insert(id, handle);
    Ok(StatusCode::CREATED)
}

/// Returns the thumbnail, or the progress of its worker.
async fn thumbnail(State(api): Shared, Path(id): Path<String>) -> Result<Response, HandlerError> {
    if let Some(thumbnail) = api.post.store()?.item("thumbnail", &id).await? {
        return Ok(([(header::CONTENT_TYPE, "image/png")], thumbnail.data).into_response());
    }
    let thumbnails = api.thumbnails.lock().unwrap_or_else(PoisonError::into_inner);
    match thumbnails.get(&id).map(|handle| handle.watch().borrow().clone()) {
        None => Err(HandlerError::not_found("upload the photo again")),
        Some(TaskState { status: TaskStatus::Failed(error), .. }) => Err(error),
        Some(TaskState { progress, .. }) => {
            let progress = progress.map(|progress| json!({ progress.message: progress.fraction }));
            Ok((StatusCode::ACCEPTED, Json(progress)).into_response())
        }
    }
}

async fn search(
    State(api): Shared,
    Query(search): Query<Search>,
) -> Result<Json<Page<Photo>>, HandlerError> {
    Ok(Json(api.post.call(&search).await?))
}

async fn bill(State(api): Shared, Path(owner): Path<String>) -> Result<Json<u64>, HandlerError> {
    Ok(Json(api.post.call(&GetBill { owner }).await?))
}
