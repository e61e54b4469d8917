//! Workers that create thumbnails.

use std::io::Cursor;

use image::{ImageError, ImageFormat};
use postrider::{prelude::*, store::ItemChange};
use tokio::task::spawn_blocking;

use crate::messages::CreateThumbnail;

pub(crate) fn add_to(service: ServiceBuilder) -> ServiceBuilder {
    service.task(create).worker(CreateThumbnail::QUEUE, |worker| worker.concurrency(2))
}

async fn create(
    post: Postrider,
    task: CreateThumbnail,
    context: Context,
) -> Result<(), HandlerError> {
    let Some(photo) = post.store()?.item("image", &task.photo).await? else {
        return Err(HandlerError::not_found("the photo was deleted"));
    };
    let thumbnail = spawn_blocking(move || {
        context.progress(0.1, "decoding");
        let image = image::load_from_memory(&photo.data)?;
        context.progress(0.7, "resizing");
        let mut png = Cursor::new(Vec::new());
        image.thumbnail(160, 160).write_to(&mut png, ImageFormat::Png)?;
        Ok(png.into_inner())
    });
    // An invalid image is dead-lettered without retries.
    let thumbnail =
        thumbnail.await?.map_err(|error: ImageError| HandlerError::invalid(error.to_string()))?;
    post.commit(Changes::new().item(ItemChange::put("thumbnail", task.photo, thumbnail))).await?;
    Ok(())
}
