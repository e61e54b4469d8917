//! The sales service: writes a report for each day.

use postrider::{prelude::*, store::ItemChange};

use super::{
    messages::GenerateReport,
    records::{read, total},
};

pub(super) fn service(post: &Postrider) -> ServiceBuilder {
    post.service("sales").task(generate_report)
}

async fn generate_report(post: Postrider, task: GenerateReport) -> Result<(), HandlerError> {
    let revenue = total(&read(&**post.store()?, "payment", &task.day_id).await?);
    let report = ItemChange::put("report", task.day_id, revenue.to_string());
    Ok(post.commit(Changes::new().item(report)).await?)
}
