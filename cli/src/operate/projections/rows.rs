//! The command `projections rows`.

use std::sync::Arc;

use clap::Args;
use postrider::{
    Store,
    event_sourcing::ProjectionStatus,
    operations::{ProjectionCatalog, shell_word},
};

use crate::{
    Result,
    operate::output::{self, printable, table},
};

#[derive(Args)]
pub(super) struct Arguments {
    /// Name of the view. Without its version, the one that has handled the most events is read
    name: String,
    /// List only rows after this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<String>,
    /// Maximum number of rows, up to 10,000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    max: u16,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    store: &Arc<dyn Store>,
    Arguments { name, after, max, json }: Arguments,
) -> Result<String> {
    let catalog = ProjectionCatalog::read(store).await?;
    let page = catalog.rows(&name, &after.unwrap_or_default(), max.into()).await?;
    let version = (page.view != name).then(|| format!("These are the rows of {}.", page.view));
    let notes = version.into_iter().chain(page.projection.as_ref().and_then(describe_lag));
    let notes: String = notes.map(|note| printable(&note) + "\n").collect();
    if json {
        eprint!("{notes}");
        return output::json(&page.rows);
    }
    let rows = page.rows.iter().map(|row| Ok([row.key.clone(), output::json_cell(&row.row)?]));
    let mut text = table(["KEY", "ROW"], rows.collect::<Result<Vec<_>>>()?) + &notes;
    if let Some(next) = page.next {
        text += &format!("For more, add: --after {}\n", shell_word(&printable(&next)));
    }
    Ok(text)
}

fn describe_lag(status: &ProjectionStatus) -> Option<String> {
    (status.lag > 0).then(|| {
        format!(
            "The stored rows may lack later events: the projection is {}, with a lag of {}.",
            status.state(),
            status.lag
        )
    })
}
