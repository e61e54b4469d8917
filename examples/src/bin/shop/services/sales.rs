//! The sales service: writes a report for each day.

use std::sync::Arc;

use postrider::{Changes, Context, HandlerError, Store, Worker, store::ItemChange, with_state};

use super::{
    Handlers,
    messages::GenerateReport,
    records::{read, total},
};

pub(super) fn handlers(store: &Arc<dyn Store>) -> Handlers {
    Handlers::Tasks(Worker::new("generate_report").on(with_state(store, generate_report)))
}

async fn generate_report(
    store: Arc<dyn Store>,
    GenerateReport { day_id }: GenerateReport,
    _: Context,
) -> Result<(), HandlerError> {
    let revenue = total(&read(&*store, "payment", &day_id).await?);
    let report = ItemChange::put("report", day_id, revenue.to_string());
    Ok(store.commit(Changes::new().item(report)).await?)
}
