//! Sagas with children, tasks, events and signals reach the right end under all faults that lose no message.

mod client;
mod service;

use std::time::Duration;

use postrider::{Postrider, store::ItemQuery};
use postrider_testkit::simulation::{Fault, Simulation};
use tokio::time::{sleep, timeout};

use crate::{applied::note, seeds::Seeds};

const KILL: &str = "a kill during the workflows";
const OTHER_FAULT: &str = "another fault during the workflows";

#[test]
fn workflows_reach_their_ends() {
    let faults: Vec<_> = Fault::ALL.iter().copied().filter(|it| *it != Fault::Purge).collect();
    let simulation = Simulation::new().faults(&faults).duration(Duration::from_secs(10));
    Seeds::new(0..40, &[0, 11]).run(&simulation, &[KILL, OTHER_FAULT], async |site| {
        site.services("flows", 2, |process| {
            service::service(&Postrider::new(process.transport()).with_store(process.store()))
                .start()
        })
        .await;
        let web = site.client("web").await;
        let post = Postrider::new(web.transport()).with_store(web.store());
        timeout(Duration::from_secs(900), client::run_all(&post, 4))
            .await
            .expect("all workflows end");
        for incident in site.incidents() {
            note(if incident.fault == Fault::Kill { KILL } else { OTHER_FAULT });
        }
        site.end_faults().await;
        // Longer than the lease of a letter.
        sleep(Duration::from_secs(12)).await;
        let mail =
            site.store().items(&ItemQuery::new("postrider.saga_mail", 100)).await.expect("a store");
        let left: Vec<_> =
            mail.iter().map(|it| &it.key).filter(|it| !it.starts_with("event/")).collect();
        assert!(left.is_empty(), "letters remain: {left:?}");
        assert_eq!(site.store().count_items("saga").await.expect("a store"), 0);
    });
}
