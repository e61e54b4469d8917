//! The store or the broker goes back to a backup.

use postrider_patterns::{
    Changes, Jitter, StoredStatus,
    operations::{
        Disagreement,
        DisagreementKind::{self, *},
        Reconciliation,
    },
    saga::SagaStatus::*,
    store::{ItemChange, ItemQuery, Restore, Restored},
};

use super::*;

/// Copies the sagas and the tasks.
async fn back_up(store: &dyn Store) -> Arc<dyn Store> {
    let mut changes = Changes::new();
    for kind in ["saga", "postrider.task", "postrider.task_queue", "postrider.saga_mail"] {
        for item in store.items(&ItemQuery::new(kind, 100)).await.unwrap() {
            let journal = format!("saga/{}", item.key);
            for (number, entry) in (1..).zip(store.journal(&journal, 1, 100).await.unwrap()) {
                changes = changes.append(&*journal, number, entry);
            }
            let mut copy = ItemChange::put(kind, &*item.key, item.data)
                .in_lane(store.lane(kind, &item.key).await.unwrap());
            (copy.due, copy.owner) = (item.due, item.owner);
            copy.index_keys = postrider_patterns::upgrade::index_keys(&copy);
            changes = changes.item(copy);
        }
    }
    let backup = InMemoryStore::new(store.env());
    backup.commit(changes).await.unwrap();
    Arc::new(backup)
}

/// Returns a world whose store has gone back to the time when a saga has waited for a task that has run since.
async fn restored_store() -> (World, MessageId) {
    let world = World::new();
    let (services, sagas) = (world.serve_all().await, world.sagas().start().await.unwrap());
    world.work().await.stop(SECOND).await;
    sagas.start_saga("packing", "a", &7).await.unwrap();
    sleep(10 * SECOND).await;
    let backup = back_up(&*world.store).await;

    let worker = world.work().await;
    world.reaches("a", Completed).await;
    for running in services.into_iter().chain([worker]) {
        running.stop(SECOND).await;
    }
    sagas.stop(SECOND).await;
    let newer = world.submit(8, Duration::ZERO).await;
    (World::of(world.broker, backup), newer)
}

fn kinds(found: &[Disagreement]) -> Vec<(DisagreementKind, u64, bool)> {
    found.iter().map(|it| (it.kind, it.tasks, it.is_repairable)).collect()
}

#[tokio::test(start_paused = true)]
async fn an_undeclared_restore_looks_like_a_purge_and_the_error_says_so() {
    let (world, _) = restored_store().await;
    let _running =
        (world.serve_all().await, world.work().await, world.sagas().start().await.unwrap());
    let error = world.reaches("a", Compensated).await.result.unwrap().unwrap_err();
    assert!(error.message().contains("may have run"), "{error}");
    assert!(Reconciliation::new(&world.transport, &world.store).repair().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_of_the_store_a_saga_waits_for_a_decision() {
    for is_rerun in [false, true] {
        let (world, newer) = restored_store().await;
        sleep(SECOND).await;
        Restore::declare(&*world.store, Restored::Store).await.unwrap();
        let check = Reconciliation::new(&world.transport, &world.store);
        assert_eq!(kinds(&check.check().await.unwrap()), [(UnconfirmedTasks, 1, false)]);

        let _running =
            (world.serve_all().await, world.work().await, world.sagas().start().await.unwrap());
        assert!(world.reaches("a", Stuck).await.has_failed_task());
        let open = (SagaWithLostTask, 1, false);
        assert_eq!(kinds(&check.repair().await.unwrap()), [open, (UnrecordedTasks, 1, true)]);
        sleep(HOUR).await;
        assert_eq!(world.task(&newer).await.status, StoredStatus::Done);
        assert_eq!(kinds(&check.check().await.unwrap()), [open]);

        match is_rerun {
            true => world.client.rerun("a").await.unwrap(),
            false => world.client.answer("a", 1, &7).await.unwrap(),
        }
        assert_eq!(world.reaches("a", Completed).await.result, Some(Ok(json!(7))));
        assert_eq!(
            (world.shop.runs("pack").len(), world.shop.runs("refund").len()),
            (1 + usize::from(is_rerun), 0)
        );
        assert_eq!(check.check().await.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_of_the_broker_the_store_refills_it() {
    let old = World::new();
    let (services, sagas) = (old.serve_all().await, old.sagas().start().await.unwrap());
    sagas.start_saga("packing", "a", &1).await.unwrap();
    let (delayed, plain) = (old.submit(2, HOUR).await, old.submit(3, Duration::ZERO).await);
    let time = old.task(&delayed).await.next_run_at.unwrap();
    sleep(10 * SECOND).await;
    sagas.stop(SECOND).await;
    drop(services);

    let world = World::of(Broker::new(old.store.env()), back_up(&*old.store).await);
    Restore::declare(&*world.store, Restored::Broker).await.unwrap();
    let _running =
        (world.serve_all().await, world.work().await, world.sagas().start().await.unwrap());
    world.reaches("a", Stuck).await;
    let check = Reconciliation::new(&world.transport, &world.store);
    let expected = [(SagaWithLostTask, 1, true), (UnconfirmedTasks, 1, true), (LostTask, 1, false)];
    assert_eq!(kinds(&check.repair().await.unwrap()), expected);

    world.reaches("a", Completed).await;
    assert_eq!(check.check().await.unwrap()[0].subject, plain.as_str());
    assert_eq!(world.tasks.wait(&delayed).await.unwrap().started_at, Some(time));
    assert_eq!(world.shop.runs("pack"), ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn a_saga_whose_dead_letter_is_gone_is_listed_and_rerun() {
    let world = World::new();
    world.shop.set("pack", bug());
    let (_services, _worker, sagas) =
        (world.serve_all().await, world.work().await, world.holding().await);
    sagas.start_saga("packing", "a", &7).await.unwrap();
    world.reaches("a", Stuck).await;
    assert_eq!(world.dead_letters().discard(&DeadLetterFilter::all()).await.unwrap().done, 1);
    Restore::declare(&*world.store, Restored::Broker).await.unwrap();
    let check = Reconciliation::new(&world.transport, &world.store);
    assert_eq!(kinds(&check.repair().await.unwrap()), [(SagaWithLostTask, 1, false)]);

    world.shop.fix("pack");
    assert!(world.client.retry("a").await.unwrap_err().message().contains("rerun"));
    world.client.rerun("a").await.unwrap();
    world.reaches("a", Completed).await;
    assert_eq!(check.check().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_dismissal_covers_only_the_tasks_that_were_lost_before_it() {
    let world = World::new();
    let check = Reconciliation::new(&world.transport, &world.store);
    for number in 0..2 {
        let id = world.submit(number, Duration::ZERO).await;
        world.transport.purge("pack").await.unwrap();
        let worker = world.work().await;
        world.tasks.wait(&id).await.unwrap();
        worker.stop(SECOND).await;
        assert_eq!(kinds(&check.check().await.unwrap()), [(LostTask, 1, false)]);
        Reconciliation::dismiss_lost_tasks(&*world.store).await.unwrap();
        assert_eq!(check.check().await.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_declaration_repairs_what_was_lost_at_its_time() {
    let old = World::new();
    let (services, sagas) = (old.serve_all().await, old.holding().await);
    sagas.start_saga("packing", "a", &1).await.unwrap();
    let delayed = old.submit(2, MINUTE).await;
    sleep(10 * SECOND).await;
    sagas.stop(SECOND).await;
    drop(services);

    let world = World::of(Broker::new(old.store.env()), back_up(&*old.store).await);
    let lost_at = world.store.timestamp();
    let _running = (world.serve_all().await, world.work().await, world.holding().await);
    sleep(10 * MINUTE).await;
    let check = Reconciliation::new(&world.transport, &world.store);
    let declare = |time| Restore::declare_lost_at(&*world.store, Restored::Broker, time);
    assert!(declare(lost_at + HOUR).await.unwrap_err().message().contains("in the future"));
    assert_eq!(Restore::latest(&*world.store).await.unwrap(), None);
    for (time, advice) in [(lost_at - HOUR, "lost later"), (lost_at + 10 * MINUTE, "lost earlier")]
    {
        declare(time).await.unwrap();
        let found = check.repair().await.unwrap();
        assert_eq!(kinds(&found), [(SagaWithLostTask, 1, false), (LostTask, 1, false)]);
        assert!(found.iter().all(|it| it.advice.contains(advice)), "{found:?}");
    }

    assert_eq!(declare(lost_at).await.unwrap().lost_at(), lost_at);
    let expected = [(SagaWithLostTask, 1, true), (LostTask, 1, true)];
    assert_eq!(kinds(&check.repair().await.unwrap()), expected);
    world.reaches("a", Completed).await;
    assert_eq!(world.tasks.wait(&delayed).await.unwrap().status, StoredStatus::Done);
    assert_eq!(world.shop.runs("pack").len(), 2);
    assert_eq!(check.check().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_late_declaration_runs_no_task_of_an_undone_saga() {
    let old = World::new();
    old.shop.set("pack", Err(HandlerError::transient("later")));
    let retry = RetryPolicy::never().with_delayed(1).with_delay(MINUTE, 1.0, MINUTE);
    let worker = old.worker().retry(retry.with_jitter(Jitter::None));
    let worker = worker.start(&old.transport).await.unwrap();
    let (services, sagas) = (old.serve_all().await, old.sagas().start().await.unwrap());
    sagas.start_saga("packing", "a", &1).await.unwrap();
    sleep(10 * SECOND).await;
    sagas.stop(SECOND).await;
    worker.stop(SECOND).await;
    drop(services);

    let world = World::of(Broker::new(old.store.env()), back_up(&*old.store).await);
    let lost_at = world.store.timestamp();
    let _running =
        (world.serve_all().await, world.work().await, world.sagas().start().await.unwrap());
    world.reaches("a", Compensated).await;
    sleep(MINUTE).await;
    Restore::declare_lost_at(&*world.store, Restored::Broker, lost_at).await.unwrap();
    let found = Reconciliation::new(&world.transport, &world.store).repair().await.unwrap();
    assert!(found.iter().all(|it| !it.is_repairable), "{found:?}");
    sleep(HOUR).await;
    assert!(world.shop.runs("pack").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_late_declaration_redrives_the_tasks_that_the_store_lacks() {
    let (world, newer) = restored_store().await;
    let lost_at = world.store.timestamp();
    let _worker = world.work().await;
    sleep(10 * MINUTE).await;
    Restore::declare_lost_at(&*world.store, Restored::Store, lost_at).await.unwrap();
    let found = Reconciliation::new(&world.transport, &world.store).repair().await.unwrap();
    assert!(kinds(&found).contains(&(UnrecordedTasks, 1, true)), "{found:?}");
    sleep(MINUTE).await;
    assert_eq!(world.task(&newer).await.status, StoredStatus::Done);
}

#[tokio::test(start_paused = true)]
async fn a_repair_needs_no_declared_queues() {
    let old = World::new();
    let worker = old.work().await;
    let ids = [old.submit(1, MINUTE).await, old.submit(2, HOUR).await];
    sleep(SECOND).await;
    worker.stop(SECOND).await;

    let world = World::of(Broker::new(old.store.env()), back_up(&*old.store).await);
    Restore::declare(&*world.store, Restored::Broker).await.unwrap();
    let check = Reconciliation::new(&world.transport, &world.store);
    assert_eq!(kinds(&check.repair().await.unwrap()), [(UnconfirmedTasks, 2, true)]);
    sleep(10 * MINUTE).await;
    let _worker = world.work().await;
    for id in &ids {
        assert_eq!(world.tasks.wait(id).await.unwrap().status, StoredStatus::Done);
    }
    assert_eq!(world.shop.runs("pack"), ["1", "2"]);
}
