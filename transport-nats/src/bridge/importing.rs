use std::{sync::Arc, time::Duration};

use postrider_core::{Error, ErrorKind, Result, Target};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{check_subjects, invalid, streams_of};
use crate::{
    buffer::Buffer,
    import::Import,
    link::{REQUEST_TIMEOUT, code},
    relay,
    session::Session,
    streams::{Outlet, TOPOLOGY},
    subscription::{self, Source},
};

const PAUSE: Duration = Duration::from_millis(200);

/// Returns the consumer of the import with this `name` in the catalog, which it creates if needed.
pub(super) async fn prepare(session: &Session, name: &str, import: &Import) -> Result<Outlet> {
    let (link, subjects) = (&session.link, &import.subjects);
    check_subjects(subjects)?;
    let missing = || {
        Error::new(
            ErrorKind::NotFound,
            "declare",
            format!("no stream stores {subjects}; create one first"),
        )
    };
    let stream = match &*streams_of(link, subjects).await? {
        [] => return Err(missing()),
        [stream] if stream.starts_with(&link.names.stream("")) => {
            return Err(invalid(format!("{subjects} belongs to Postrider itself")));
        }
        [stream] => stream.clone(),
        several => {
            return Err(invalid(format!(
                "the streams {} share {subjects}; import the subjects of each separately",
                several.join(", ")
            )));
        }
    };
    let info = link.api(format!("STREAM.INFO.{stream}"), Value::Null).await?.value()?;
    let is_work_queue = info["config"]["retention"] == "workqueue";
    if is_work_queue && matches!(import.target(), Target::Exchange(_)) {
        return Err(invalid(format!(
            "the stream {stream} is a work queue, so an import would take its messages away; import them as tasks"
        )));
    }
    // A consumer that was deleted begins at the first declaration again, because a repetition is better than a gap.
    let record =
        link.last(&link.names.stream(TOPOLOGY), &session.catalog.exchange_key(name).1).await?;
    let declared =
        record.filter(|_| session.catalog.view().exchanges.contains_key(name)).map(|it| it.time);
    let start = declared
        .or_else(|| info["ts"].as_str()?.parse().ok())
        .filter(|_| !import.has_history && !is_work_queue);
    let outlet = Outlet::foreign(stream, import.consumer(&link.names), subjects.clone(), start);
    // A concurrent declaration has another start, and fails.
    if outlet.ensure(link).await.is_err() {
        outlet.ensure(link).await?;
    }
    Ok(outlet)
}

/// Moves messages until the buffer is stopped.
pub(super) async fn run(
    session: &Arc<Session>,
    name: &str,
    import: &Import,
    buffer: &Arc<Buffer>,
) -> Result<()> {
    let outlet = prepare(session, name, import).await?;
    let source = Source { import: Some(import.clone()), ..Source::relay(outlet, true) };
    subscription::open(session, source, buffer).await?;
    relay::run(session, buffer, relay::Kind::Import(&import.target())).await
}

/// Deletes the consumer of an import that was removed. A stream with the retention `interest` would keep all messages for it.
pub(super) async fn clear(session: &Session, import: &Import) -> Result<()> {
    let (link, consumer) = (&session.link, import.consumer(&session.link.names));
    let shares_it = |name: &String| {
        Import::of_exchange(name).is_some_and(|it| it.consumer(&link.names) == consumer)
    };
    if session.catalog.view().exchanges.keys().any(shares_it) {
        return Ok(());
    }
    // A client that still runs the import would create it again.
    let ending = async {
        sleep(PAUSE).await;
        while session.catalog.view().consumers(&consumer).next().is_some() {
            sleep(PAUSE).await;
        }
    };
    let _late = timeout(REQUEST_TIMEOUT, ending).await;
    for stream in streams_of(link, &import.subjects).await? {
        link.api(format!("CONSUMER.DELETE.{stream}.{consumer}"), Value::Null)
            .await?
            .unless(code::NO_CONSUMER)?;
    }
    Ok(())
}
