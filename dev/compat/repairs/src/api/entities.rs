//! Each method of entities, repositories, views and projections.

use std::{fmt, sync::Arc};

use postrider::{
    Aggregate, Entity, Error, EventBus, Page, Projection, Recorded, Repository, Running, Service,
    Store,
    core::Env,
    event_sourcing::{ConcurrencyError, ProjectionFailure, ProjectionStatus},
    prelude::*,
    store::{ItemChange, StoredEvent},
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Time, yields};
use crate::support::Handled;

#[derive(Serialize, Deserialize, Event)]
#[event("paid")]
struct Paid;

/// A new method or constant of the trait needs a default. The state needs neither `Clone` nor serde.
#[derive(Default)]
struct Plain;

impl Aggregate for Plain {
    const TYPE: &'static str = "plain";
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}
}

#[derive(Default, Serialize, Deserialize)]
struct Full;

impl Aggregate for Full {
    const TYPE: &'static str = "full";
    const SNAPSHOT_VERSION: u32 = 2;
    type Event = Paid;

    fn apply(&mut self, _: &Paid) {}

    fn stream(id: &str) -> String {
        id.to_owned()
    }
}

fn entity(entity: &mut Entity<Plain>, id: String) -> [Entity<Plain>; 2] {
    entity.record(Paid);
    let _: (&str, u64, &[Paid], &Plain) =
        (entity.id(), entity.version(), entity.uncommitted(), entity);
    [Entity::new("7"), Entity::from_history(id, [Paid])]
}

fn options(store: &Arc<dyn Store>, env: Env, view: &View<u32>, bus: &EventBus) {
    let _: Repository<Full> = Repository::<Full>::new(store).with_snapshots(7_u64);
    let repository = Repository::new(store)
        .with_env(env)
        .strict_versions(true)
        .with_changes(|_: &Entity<Plain>| Ok::<_, Error>(Changes::new()))
        .with_view(view, |_: &str, _: &Plain| Some(7))
        .publish_to(bus);
    yields::<Result<Repository<Plain>, Error>>(repository.publish_json(bus));
}

fn repository(all: &Repository<Plain>, one: &mut Entity<Plain>, context: &Context, id: &str) {
    yields::<Result<Entity<Plain>, Error>>(all.load(id));
    yields::<Result<Entity<Plain>, Error>>(all.load_at(id, 7_u64));
    yields::<Handled<u32>>(all.update(id, |_: &mut Entity<Plain>| Handled::Ok(7)));
    yields::<Result<u32, Error>>(all.update::<u32, Error>(id, |_| Ok(7)));
    // `update_in` accepts a function that runs only once.
    let reply = String::new();
    yields::<Handled<String>>(all.update_in(context, id, |_: &mut Entity<Plain>| Ok(reply)));
    yields::<Result<(), Error>>(all.save(one));
    let _: Result<Changes, Error> = all.changes(one);
    yields::<Result<u64, Error>>(all.position(id));
    yields::<Result<(), Error>>(all.erase(id, Changes::new()));
}

fn conflict(error: &Error) -> Option<[u64; 2]> {
    ConcurrencyError::find(error).map(|it| [it.expected, it.actual])
}

fn view(store: &Arc<dyn Store>, key: &str, page: Page<u32>) -> (Vec<u32>, [u64; 3]) {
    let view = View::<u32>::new("totals", store);
    yields::<Result<Option<u32>, Error>>(view.get(key));
    yields::<Result<Page<u32>, Error>>(view.page(1_u64, 7_u64));
    let _: (Result<ItemChange, Error>, ItemChange) = (view.put(key, &7), view.delete(key));
    yields::<Handled<ItemChange>>(view.change(key, |_: Option<u32>| Ok(7)));
    yields::<Result<(), Error>>(view.at_least(7_u64));
    (page.items, [page.page, page.page_size, page.total])
}

fn shared(
    repository: Repository<Plain>,
    view: View<u32>,
) -> impl Clone + fmt::Debug + Send + Sync + 'static {
    (repository, view)
}

fn projection(store: &Arc<dyn Store>, name: &str, views: &[String], service: Service) -> Service {
    let handler = async |_: Vec<Recorded<Paid>>, _: Changes| Handled::Ok(());
    let projection = || Projection::new(name, store).on(handler).max_events(7_usize);
    yields::<Result<Running, Error>>(projection().start());
    yields::<Result<Option<ProjectionStatus>, Error>>(Projection::status(store, name));
    yields::<Result<Vec<ProjectionStatus>, Error>>(Projection::list(store));
    yields::<Result<u64, Error>>(Projection::rebuild(store, name, views));
    yields::<Result<StoredEvent, Error>>(Projection::skip(store, name, 7_u64));
    yields::<Result<StoredEvent, Error>>(Projection::skip_failing(store, name));
    service.projection(projection())
}

fn recorded(it: &Recorded<Paid>) {
    let _: (&Paid, &StoredEvent, &str) = (&it.event, &it.stored, it.aggregate_id());
    let _: (u64, u64, u32, Uuid, Time) = (it.position, it.version, it.type_version, it.id, it.time);
    let _: [&String; 2] = [&it.stream, &it.event_type];
}

fn status(it: &ProjectionStatus, failure: ProjectionFailure) {
    let _: (&String, &'static str, [u64; 2]) = (&it.name, it.state(), [it.position, it.lag]);
    let _: (Option<Time>, &Option<ProjectionFailure>) = (it.waiting_since, &it.failure);
    let _: [bool; 3] = [it.is_running, it.is_paused, it.is_rebuilding];
    let _: [u64; 3] = [failure.position, failure.version, failure.attempts];
    let _: [Time; 2] = [failure.since, failure.last_at];
    let _: [String; 3] = [failure.stream, failure.event_type, failure.error];
}
