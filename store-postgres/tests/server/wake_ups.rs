//! A commit wakes the subscribers of other stores. No test polls, so a lost wake-up ends in a timeout.

use std::time::Duration;

use postrider_core::{Address, Envelope, Message};
use postrider_patterns::store::{Changes, Store, Topics, WakeUps};
use postrider_store_postgres::PostgresStore;
use postrider_testkit::proxy::{Direction, FaultProxy};
use tokio::time::timeout;

use crate::support::{TestDatabase, execute};

fn message() -> Changes {
    Changes::new().publish("key", Envelope::new(Address::queue("q"), Message::new("")))
}

async fn next(wake_ups: &mut WakeUps) -> Topics {
    timeout(Duration::from_secs(30), wake_ups.next()).await.expect("a wake-up")
}

/// A store that has begun to listen reports that it may have missed anything.
async fn listening(store: &PostgresStore) -> WakeUps {
    let mut wake_ups = store.subscribe(Topics::ALL);
    assert_eq!(next(&mut wake_ups).await, Topics::ALL);
    wake_ups
}

#[tokio::test]
async fn a_commit_wakes_the_stores_of_its_schema_also_after_a_lost_connection() {
    let database = TestDatabase::create().await;
    let url = format!("{}?schema=select", database.url);
    let (sender, receiver) =
        (PostgresStore::connect(&url).await.unwrap(), PostgresStore::connect(&url).await.unwrap());
    let stranger = database.open().await;
    let (mut woken, mut undisturbed) = (listening(&receiver).await, listening(&stranger).await);
    sender.commit(message()).await.unwrap();
    assert_eq!(next(&mut woken).await, Topics::work("outbox"));
    assert!(undisturbed.take().is_empty());

    let others = "select pg_terminate_backend(pid, 10000) from pg_stat_activity
        where datname = current_database() and pid <> pg_backend_pid() and backend_type = 'client backend'";
    execute(&database.url, others).await;
    assert_eq!(next(&mut woken).await, Topics::ALL);

    sender.commit(message()).await.unwrap();
    assert_eq!(next(&mut woken).await, Topics::work("outbox"));
    database.delete().await;
}

#[tokio::test]
async fn a_store_listens_again_if_its_connection_has_become_silent() {
    let database = TestDatabase::create().await;
    let server = database.url.split(['@', '/']).nth(3).unwrap();
    let proxy = FaultProxy::start(server.parse().unwrap()).await.unwrap();
    let url = database.url.replace(server, &proxy.address().to_string());
    let store = PostgresStore::connect(&url).await.unwrap();
    let mut woken = listening(&store).await;
    proxy.stall(Direction::ToClient);
    tokio::time::sleep(Duration::from_secs(10)).await;
    proxy.heal();
    assert_eq!(next(&mut woken).await, Topics::ALL);
    database.delete().await;
}

#[cfg(feature = "sqlx09")]
#[tokio::test]
async fn a_joined_transaction_wakes_all_stores_after_its_commit() {
    let database = TestDatabase::create().await;
    let (sender, receiver) = (database.open().await, database.open().await);
    let mut woken = [listening(&sender).await, listening(&receiver).await];
    let pool = sqlx::PgPool::connect(&database.url).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    sender.apply_in(&mut transaction, &message()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(woken.iter_mut().all(|wake_ups| wake_ups.take().is_empty()));
    transaction.commit().await.unwrap();
    for wake_ups in &mut woken {
        assert_eq!(next(wake_ups).await, Topics::work("outbox"));
    }
    database.delete().await;
}

mod tag_pgbouncer {
    use super::*;

    #[tokio::test]
    async fn a_store_behind_a_pooler_wakes_others_and_polls_more_often() {
        let database = TestDatabase::create().await;
        let direct = database.open().await;
        let pooled = PostgresStore::connect(&database.pooled_url()).await.unwrap();
        let mut woken = listening(&direct).await;
        pooled.commit(message()).await.unwrap();
        assert_eq!(next(&mut woken).await, Topics::work("outbox"));
        assert_eq!(pooled.poll_interval("outbox") * 4, direct.poll_interval("outbox"));
        database.delete().await;
    }
}
