//! Schedules and their outbox on a broker that refuses what RabbitMQ refuses.

use std::sync::Arc;

use postrider_patterns::{
    Schedule, Scheduler, Schedules, SubmitOptions,
    store::{InMemoryStore, Store, Tenant},
};
use postrider_testkit::{Harness, Strictness};
use tokio::time::sleep;

use crate::schedules::{HOUR, MINUTE, Report, report};

#[tokio::test(start_paused = true)]
async fn a_delay_with_a_time_to_live_fails_only_on_a_strict_broker() {
    for is_strict in [false, true] {
        let test = if is_strict {
            Harness::strict(Strictness::Amqp091).await
        } else {
            Harness::new().await
        };
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(test.transport().env().clone()));
        let options = SubmitOptions::default().with_delay(MINUTE).with_ttl(HOUR);
        let schedule = Schedule::every("report", HOUR).submit_with(options, report);
        let _running =
            Scheduler::new(&store).schedule(schedule).start(test.transport()).await.unwrap();
        sleep(HOUR + MINUTE / 2).await;
        assert_eq!(test.submitted::<Report>().is_empty(), is_strict);
        let schedules = Schedules::new(&store, Tenant::of(test.transport()));
        let state = format!("{:?}", schedules.list().await.unwrap());
        assert_eq!(state.contains("both a delay and a time to live"), is_strict, "{state}");
    }
}
