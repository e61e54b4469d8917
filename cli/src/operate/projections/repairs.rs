//! Skips, rebuilds and removals. Their effect on rows and tables depends on the kind of the projection.

use std::{collections::BTreeSet, sync::Arc};

use postrider::{
    Projection, Store,
    codec::ReadableBody,
    event_sourcing::ProjectionStatus,
    operations::{ProjectionCatalog, ProjectionKind, Proposal},
    store::EventQuery,
};

use crate::{
    Result,
    operate::{
        consent::Consent,
        output::{self, printable},
    },
};

/// The type of the event that stands for an erasure.
const ERASURE: &str = "postrider.erased";

async fn find(
    store: &Arc<dyn Store>,
    operation: &'static str,
    name: &str,
) -> Result<(ProjectionStatus, ProjectionKind)> {
    let catalog = ProjectionCatalog::read(store).await?;
    Ok((catalog.exactly(operation, name).await?, catalog.kind(name)))
}

pub(super) async fn skip_missed(
    store: &Arc<dyn Store>,
    name: &str,
    consent: Consent,
) -> Result<String> {
    let propose = async || {
        let (ProjectionStatus { missed, .. }, _) = find(store, "skip", name).await?;
        let question = format!(
            "skip: '{name}' stays without the events that it has missed: {}",
            missed.join(", ")
        );
        Ok((question, Proposal::listing(&missed).of(missed)))
    };
    consent.confirm_unchanged(propose).await?;
    let (status, _) = find(store, "skip", name).await?;
    Ok(match &Projection::skip_missed(store, name).await?[..] {
        [] => "the projection has missed no events\n".to_owned(),
        _ if status.has_missed_erasure() => {
            "it keeps any rows of the entities whose erasure was incomplete\n".to_owned()
        }
        types => format!(
            "its rows stay without the earlier events of: {}\n",
            printable(&types.join(", "))
        ),
    })
}

pub(super) async fn skip(
    store: &Arc<dyn Store>,
    name: &str,
    position: Option<u64>,
    consent: Consent,
) -> Result<String> {
    let (status, kind) = find(store, "skip", name).await?;
    let no_failure =
        "the projection reports no failing event. To skip another event, pass its position";
    let position = position.or(status.failure.map(|it| it.position)).ok_or(no_failure)?;
    let query = EventQuery::all(1).with_after(position.saturating_sub(1));
    let event = store.events(&query).await?.pop().filter(|it| it.position == position);
    let event = event.map(|it| format!(" ({}, {})", it.stream, it.event_type)).unwrap_or_default();
    let question = format!("skip: '{name}' stays without the event at position {position}{event}");
    let position = consent.confirm(&question, Proposal::listing([position]).of(position))?;
    let event = Projection::skip(store, name, position).await?;
    let mut skipped = format!(
        "skipped the event at position {} ({}, version {}, {})",
        event.position, event.stream, event.version, event.event_type
    );
    if kind != ProjectionKind::Handler && event.event_type == ERASURE {
        skipped += "; the projection may keep data of the erased entity until a rebuild";
    }
    let body = output::json(&ReadableBody::new(Some("application/json"), &event.data))?;
    Ok(format!("{}\n{body}", printable(&skipped)))
}

pub(super) async fn rebuild(
    store: &Arc<dyn Store>,
    name: &str,
    other_views: &[String],
    consent: Consent,
) -> Result<String> {
    let (status, kind) = find(store, "rebuild", name).await?;
    let views = count_rows(store, name, other_views).await?;
    let question = match kind {
        ProjectionKind::Rows(_) => {
            format!("rebuild: it deletes {views}. Reads wait until it has caught up")
        }
        ProjectionKind::Tables if other_views.is_empty() => {
            format!("rebuild: '{name}' clears its tables")
        }
        ProjectionKind::Tables => {
            format!("rebuild: '{name}' clears its tables, and deletes {views}")
        }
        _ => format!("rebuild: it deletes {views}. All other effects of its handler happen again"),
    };
    let name = consent.confirm(&question, Proposal::listing([name]).of(name))?;
    let rows = Projection::rebuild(store, name, other_views).await?;
    let deleted = format!("deleted {}\n", rows_of(rows, name, other_views));
    let mut text = match kind {
        ProjectionKind::Rows(_) => format!(
            "{deleted}the projection starts again with the first event; reads that need it wait until it has caught up\n"
        ),
        ProjectionKind::Tables => format!(
            "{}the projection clears its tables, and starts again with the first event; they are incomplete until its lag is 0\n",
            if rows > 0 { &*deleted } else { "" }
        ),
        _ => format!(
            "{deleted}the projection starts again with the first event; its views are incomplete until its lag is 0\n\
             your own tables and other views are unchanged, and receive each event again\n"
        ),
    };
    if !status.is_running {
        text += "no process runs it now, so that begins when its service starts\n";
    }
    Ok(text)
}

pub(super) async fn retire(store: &Arc<dyn Store>, name: &str) -> Result<String> {
    find(store, "remove", name).await?;
    Projection::retire(store, name).await?;
    Ok("the projection is no longer listed; its rows are unchanged\n".to_owned())
}

pub(super) async fn remove(
    store: &Arc<dyn Store>,
    name: &str,
    other_views: &[String],
    consent: Consent,
) -> Result<String> {
    let (_, kind) = find(store, "remove", name).await?;
    let has_tables = kind == ProjectionKind::Tables;
    let question = if has_tables && other_views.is_empty() {
        "remove: its tables remain, and no longer follow events or erasures".to_owned()
    } else {
        let views = count_rows(store, name, other_views).await?;
        format!("remove: it deletes {views}, whatever has written them")
    };
    let name = consent.confirm(&question, Proposal::listing([name]).of(name))?;
    let rows = Projection::remove(store, name, other_views).await?;
    let mut text = "removed the projection".to_owned();
    if !has_tables || rows > 0 {
        text += &format!(", and {}", rows_of(rows, name, other_views));
    }
    if has_tables {
        text += "\nits tables remain, and erasures no longer reach them; drop them with SQL";
    }
    Ok(text + "\n")
}

async fn count_rows(store: &Arc<dyn Store>, name: &str, other_views: &[String]) -> Result<String> {
    let (catalog, mut rows) = (ProjectionCatalog::read(store).await?, 0);
    for view in other_views.iter().map(String::as_str).chain([name]).collect::<BTreeSet<_>>() {
        rows += catalog.count_rows(view).await?;
    }
    Ok(rows_of(rows, name, other_views))
}

fn rows_of(rows: u64, name: &str, other_views: &[String]) -> String {
    let plural = if rows == 1 { "" } else { "s" };
    let names = printable(&[&[name.to_owned()][..], other_views].concat().join(", "));
    format!("{rows} row{plural} of the views: {names}")
}
