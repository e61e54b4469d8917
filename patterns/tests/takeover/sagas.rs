use std::sync::Arc;

use postrider_core::{Env, ErrorKind};
use postrider_patterns::{
    Changes, Defaults, HandlerError, Naming,
    saga::{RunningSagas, Saga, Sagas},
    store::{ItemChange, ItemQuery, Tenant, Tenants},
};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{Database, Program};
use crate::support::{HOUR, SECOND};

async fn wait(saga: Saga, seconds: u32) -> Result<u32, HandlerError> {
    saga.sleep(seconds * SECOND).await;
    Ok(seconds)
}

const LONG: u32 = 100_000;

impl Program {
    async fn sagas(&self, functions: &[&str]) -> RunningSagas {
        let sagas = Sagas::new(&self.transport, &self.store);
        functions.iter().fold(sagas, |sagas, name| sagas.on(*name, wait)).start().await.unwrap()
    }

    /// Starts a saga of each function, with its name as its ID.
    async fn with_sagas(&self, functions: &[&str], seconds: u32) -> RunningSagas {
        let sagas = self.sagas(functions).await;
        for name in functions {
            sagas.start_saga(name, name, &seconds).await.unwrap();
        }
        sagas
    }
}

impl Database {
    async fn owner(&self, saga_id: &str) -> Tenant {
        self.store.lane("saga", saga_id).await.unwrap().tenant
    }
}

#[tokio::test(start_paused = true)]
async fn sagas_move_at_the_start_after_a_stop_or_an_old_crash() {
    let database = Database::new();
    let sagas = database.program().with_sagas(&["order"], LONG).await;
    sagas.run::<u32>("order", "ended", &0).await.unwrap();
    sagas.stop(SECOND).await;

    let second = database.program();
    let sagas = second.sagas(&["order"]).await;
    assert_eq!(database.owner("order").await, second.tenant());
    second.crash(sagas);
    sleep(11 * SECOND).await;

    let third = database.program();
    let sagas = third.sagas(&["order"]).await;
    assert_eq!(database.owner("order").await, third.tenant());
    assert_eq!(sagas.run::<u32>("order", "ended", &0).await.unwrap(), 0);
    let listed = Tenants::new(&database.store).list().await.unwrap();
    assert!(listed.iter().all(|it| it.tenant == third.tenant()), "{listed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_caller_waits_for_the_saga_of_a_program_that_has_just_crashed() {
    for is_polled in [true, false] {
        let database = Database::new();
        let [old, new] = [(); 2].map(|()| match database.program() {
            program if is_polled => program,
            program => Program { store: Arc::clone(&database.store), ..program },
        });
        old.crash(old.with_sagas(&["order"], 5).await);
        let sagas = new.sagas(&["order"]).await;
        let result = timeout(12 * SECOND, sagas.run::<u32>("order", "order", &5)).await;
        assert_eq!(result.unwrap().unwrap(), 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_program_keeps_its_sagas_despite_a_wrong_clock_and_an_outage() {
    let ahead = Env::simulated(2);
    sleep(HOUR).await;
    let database = Database::new();
    assert!(ahead.timestamp() >= database.env.timestamp() + HOUR);
    let (owner, other) = (database.program(), database.program_with(&ahead));
    let _running = owner.with_sagas(&["order"], LONG).await;
    let sagas = other.sagas(&["order"]).await;
    let refusal = timeout(5 * SECOND, sagas.cancel("order", "no")).await.unwrap().unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Mismatch);

    owner.client.set_cut(true);
    other.client.set_cut(true);
    sleep(100 * SECOND).await;
    other.client.set_cut(false);
    sleep(5 * SECOND).await;
    owner.client.set_cut(false);
    sleep(60 * SECOND).await;
    assert_eq!(database.owner("order").await, owner.tenant());
}

#[tokio::test(start_paused = true)]
async fn a_program_takes_only_the_sagas_of_its_functions() {
    let database = Database::new();
    let [old, stranger, part, rest] = [(); 4].map(|()| database.program());
    let sagas = old.with_sagas(&["order", "refund"], LONG).await;
    sagas.run::<u32>("order", "ended", &0).await.unwrap();
    sagas.stop(SECOND).await;
    let _stranger = stranger.sagas(&["other"]).await;
    let sagas = part.sagas(&["order"]).await;
    assert_eq!(sagas.run::<u32>("order", "ended", &0).await.unwrap(), 0);
    sleep(100 * SECOND).await;
    assert_eq!(database.owner("order").await, part.tenant());
    assert_eq!(database.owner("refund").await, old.tenant());

    let _rest = rest.sagas(&["refund"]).await;
    assert_eq!(database.owner("refund").await, rest.tenant());
}

#[tokio::test(start_paused = true)]
async fn two_candidates_finish_a_backlog_of_several_batches() {
    let database = Database::new();
    let [old, one, other] = [(); 3].map(|()| database.program());
    let sagas = old.sagas(&["order"]).await;
    for id in 0..250 {
        sagas.start_saga("order", &id.to_string(), &10).await.unwrap();
    }
    sagas.stop(SECOND).await;
    let _running = tokio::join!(one.sagas(&["order"]), other.sagas(&["order"]));
    sleep(30 * SECOND).await;
    assert_eq!(database.store.count_items("finished_saga").await.unwrap(), 250);
}

#[tokio::test(start_paused = true)]
async fn an_explicit_tenant_or_another_prefix_prevents_a_takeover() {
    let (plain, explicit) = (Defaults::new, || Defaults::new().tenant("shop"));
    let prefixed = || Defaults::new().naming(Naming::default().prefixed("staging."));
    for (old, new, moves) in [
        (explicit(), plain(), false),
        (plain(), explicit(), false),
        (plain(), prefixed(), false),
        (prefixed(), prefixed(), true),
    ] {
        let database = Database::new();
        let (old, new) = (database.program().with(old), database.program().with(new));
        old.with_sagas(&["order"], LONG).await.stop(SECOND).await;
        let _running = new.sagas(&["order"]).await;
        sleep(100 * SECOND).await;
        assert_eq!(database.owner("order").await, if moves { new } else { old }.tenant());
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_that_a_release_without_members_has_used_is_not_taken_over() {
    let database = Database::new();
    let [old, new] = [(); 2].map(|()| database.program());
    old.with_sagas(&["order"], LONG).await.stop(SECOND).await;
    let presences = ItemQuery::new("postrider.presence", 10);
    for item in database.store.items(&presences).await.unwrap() {
        let mut presence: Value = rmp_serde::from_slice(&item.data).unwrap();
        presence.as_object_mut().unwrap().remove("has_members").unwrap();
        let put = ItemChange::put(&presences.kind, item.key, rmp_serde::to_vec(&presence).unwrap());
        database.store.commit(Changes::new().item(put)).await.unwrap();
    }
    // A later run in memory does not prove that the earlier ones were.
    let sagas = old.sagas(&["order"]).await;
    sleep(30 * SECOND).await;
    sagas.stop(SECOND).await;
    let _running = new.sagas(&["order"]).await;
    sleep(100 * SECOND).await;
    assert_eq!(database.owner("order").await, old.tenant());
}
