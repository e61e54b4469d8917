//! Postrider's part, with default options and one database as its broker and its store.

use postrider::{Aggregate, Entity, Repository, prelude::*};

use crate::workloads::{Bank, Booked, Result, Run};

pub(crate) const NAME: &str = "Postrider";

impl Event for Booked {
    const TYPE: &'static str = "account.booked";
}

#[derive(Default)]
pub(crate) struct Account {
    pub(crate) cents: u64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, event: &Booked) {
        self.cents += event.cents;
    }
}

pub(crate) struct Accounts(pub(crate) Repository<Account>);

impl Bank for Accounts {
    async fn create(&self, id: &str, commits: u64, events: u64) -> Result {
        let mut account = Entity::<Account>::new(id);
        for _ in 0..commits {
            (0..events).for_each(|_| account.record(Booked::new(1)));
            self.0.save(&mut account).await?;
        }
        Ok(())
    }

    async fn load(&self, id: &str) -> Result<u64> {
        Ok(self.0.load(id).await?.cents)
    }

    async fn update(&self, id: &str, cents: u64) -> Result {
        let decide = |account: &mut Entity<Account>| {
            account.record(Booked::decide(cents));
            Ok(())
        };
        self.0.update(id, decide).await
    }
}

pub(crate) async fn run(run: &Run) -> Result<Vec<f64>> {
    if run.contestant != NAME {
        return Err(format!("there is no contestant `{}`", run.contestant).into());
    }
    let post = Postrider::open(&run.url).await?;
    match &*run.workload {
        "appends" | "loads" | "updates" | "updates-of-one" => {
            run.measure(Accounts(Repository::new(post.store()?))).await
        }
        _ => crate::services::run(run, post).await,
    }
}
