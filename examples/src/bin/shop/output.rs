//! The progress bar and the summary.

use std::{error::Error, fmt::Write};

use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use postrider::Store;
use postrider_examples::units::{Cents, Day, grouped};
use serde::Serialize;

use crate::{
    customers::Results,
    services::{
        inventory, payment,
        records::{self, Record, total},
    },
};

/// Returns a progress bar on stderr. It is hidden if stderr is not a terminal.
pub(crate) fn progress_bar(orders: u64) -> ProgressBar {
    let bar = ProgressBar::new(orders);
    if let Ok(style) = ProgressStyle::with_template(
        "{msg:10}  {bar:40}  {human_pos} of {human_len} orders  {rate} per second  {eta} left",
    ) {
        let rate = |state: &ProgressState, text: &mut dyn Write| {
            let _ignored = write!(text, "{:.0}", state.per_sec());
        };
        bar.set_style(style.with_key("rate", rate).progress_chars("━╸ "));
    }
    bar
}

/// The result of a run, printed as a table or as JSON. The amounts are read from the store.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(crate) orders: u64,
    pub(crate) completed: u64,
    pub(crate) rejected_by_inventory: u64,
    pub(crate) rejected_by_payment: u64,
    /// Steps of rejected orders that were undone.
    pub(crate) steps_undone: u64,
    revenue_cents: u64,
    cds_shipped: u64,
    emails_sent: u64,
    reports: u64,
    orders_per_second: u64,
    #[serde(flatten)]
    pub(crate) info: RunInfo,
    #[serde(skip)]
    best_day: Option<(Cents, String)>,
}

/// Facts about a run that are not in the store.
#[derive(Debug, Serialize)]
pub(crate) struct RunInfo {
    pub(crate) customers: u64,
    #[serde(skip)]
    pub(crate) days: Option<(Day, Day)>,
    pub(crate) invalid_lines: u64,
    pub(crate) elapsed_ms: u64,
    pub(crate) transport: String,
    pub(crate) store: String,
}

impl Summary {
    /// Reads and compares the records of all services.
    pub(crate) async fn read(
        store: &dyn Store,
        run_id: &str,
        results: &Results,
        info: RunInfo,
    ) -> Result<Self, Box<dyn Error>> {
        let read = async |kind| records::read(store, kind, run_id).await;
        let (orders, reservations) = (read("order").await?, read("reservation").await?);
        let (payments, shipments) = (read("payment").await?, read("shipment").await?);
        let reports = read("report").await?;
        let shipped = shipments.len() as u64;
        for (name, actual, expected) in [
            ("shipments", shipped, results.completed),
            ("reserved CDs", total(&reservations), total(&shipments)),
            ("reported cents", total(&reports), total(&payments)),
        ] {
            if actual != expected {
                return Err(format!("{name}: expected {expected}, but found {actual}").into());
            }
        }
        let is_undone = |record: &&Record| record.amount.is_none();
        let steps = orders.iter().chain(&reservations).chain(&payments);
        let best = reports.iter().max_by_key(|report| report.amount);
        let rejected = |code| results.rejected.get(code).copied().unwrap_or_default();
        Ok(Self {
            orders: orders.len() as u64,
            completed: results.completed,
            rejected_by_inventory: rejected(inventory::TOO_MANY_CDS),
            rejected_by_payment: rejected(payment::LIMIT_EXCEEDED),
            steps_undone: steps.filter(is_undone).count() as u64,
            revenue_cents: total(&payments),
            cds_shipped: total(&shipments),
            emails_sent: read("email").await?.len() as u64,
            reports: reports.len() as u64,
            orders_per_second: orders.len() as u64 * 1_000 / info.elapsed_ms.max(1),
            best_day: best.and_then(|report| {
                let (_run, day) = report.id.split_once('/')?;
                Some((Cents(report.amount?), day.to_owned()))
            }),
            info,
        })
    }

    pub(crate) fn table(&self) -> String {
        let mut table = String::new();
        let mut row = |name: &str, value: String, note: String| {
            let line = format!("  {name:<24}{value:>14}   {note}");
            let _infallible = writeln!(table, "{}", line.trim_end());
        };
        let none = String::new;
        let max_cds = format!("more than {} CDs", inventory::MAX_CDS_PER_ORDER);
        let max_price = format!("more than {}", payment::MAX_PRICE);
        let Self { info, .. } = self;
        let days = info.days.map(|(first, last)| format!(", {first} to {last}"));
        let customers =
            format!("{} customers{}", grouped(info.customers), days.unwrap_or_default());
        let best = self.best_day.as_ref();
        let best = best.map(|(revenue, day)| format!("best day: {day} with {revenue}"));
        row("orders", grouped(self.orders), customers);
        row("  completed", grouped(self.completed), none());
        row("  rejected by inventory", grouped(self.rejected_by_inventory), max_cds);
        row("  rejected by payment", grouped(self.rejected_by_payment), max_price);
        row("steps undone", grouped(self.steps_undone), "of rejected orders".to_owned());
        row("revenue", Cents(self.revenue_cents).to_string(), none());
        row("CDs shipped", grouped(self.cds_shipped), none());
        row("e-mails sent", grouped(self.emails_sent), none());
        row("daily reports", grouped(self.reports), best.unwrap_or_default());
        row("invalid lines", grouped(info.invalid_lines), none());
        let _infallible = writeln!(
            table,
            "\n  {}.{:03} s, {} orders per second, {}, {}",
            info.elapsed_ms / 1_000,
            info.elapsed_ms % 1_000,
            grouped(self.orders_per_second),
            info.transport,
            info.store,
        );
        table
    }
}
