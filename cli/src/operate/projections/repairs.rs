//! Skips, rebuilds and removals. Their effect on rows and tables depends on the kind of the projection.

use std::sync::Arc;

use postrider::{
    Projection, Store,
    codec::ReadableBody,
    event_sourcing::ProjectionStatus,
    operations::{ProjectionCatalog, ProjectionKind},
};

use crate::{
    Result,
    operate::{
        bulk::confirm,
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

pub(super) async fn skip_missed(store: &Arc<dyn Store>, name: &str) -> Result<String> {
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
) -> Result<String> {
    let (_, kind) = find(store, "skip", name).await?;
    let event = match position {
        Some(position) => Projection::skip(store, name, position).await?,
        None => Projection::skip_failing(store, name).await?,
    };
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
) -> Result<String> {
    let (status, kind) = find(store, "rebuild", name).await?;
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
    is_confirmed: bool,
) -> Result<String> {
    let (_, kind) = find(store, "remove", name).await?;
    let has_tables = kind == ProjectionKind::Tables;
    let question = if has_tables && other_views.is_empty() {
        "remove: its tables remain, and no longer follow events or erasures".to_owned()
    } else {
        let views = names(name, other_views);
        format!("remove: all rows of these views are deleted, whatever has written them: {views}")
    };
    confirm(is_confirmed, &question)?;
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

fn names(name: &str, other_views: &[String]) -> String {
    printable(&[&[name.to_owned()][..], other_views].concat().join(", "))
}

fn rows_of(rows: u64, name: &str, other_views: &[String]) -> String {
    let plural = if rows == 1 { "" } else { "s" };
    format!("{rows} row{plural} of the views: {}", names(name, other_views))
}
