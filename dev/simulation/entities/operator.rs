//! The acts of an operator. Repairs follow only the health and the manual, so a row that is silently wrong stays wrong.

use std::{mem, sync::Arc};

use futures_util::future::{join, join_all};
use postrider::{Projection, Store, prelude::*, service::ProblemKind};
use postrider_testkit::simulation::{Fault, Process};
use tokio::time::timeout;

use super::{
    account::{NewFields, OldFields, Row},
    plan::Act,
    promises::{DERIVED_DATA, REPORTED_REPAIR},
    service::accounts,
    world::{Erasure, World, overlap},
};
use crate::{applied::note, plan::SECOND, repairs::insist};

/// How long `erase` waits for projections.
const ERASURE_WAIT: Duration = Duration::from_secs(5);

/// A writer that takes longer has been killed.
const WRITING_TIME: Duration = Duration::from_secs(60);

pub(super) struct Operator<'a> {
    world: &'a World,
    store: Arc<dyn Store>,
}

impl<'a> Operator<'a> {
    pub(super) fn new(world: &'a World, process: &Process) -> Self {
        Self { world, store: Arc::clone(process.store()) }
    }

    pub(super) async fn act_as_planned(&self) {
        let acts = self.world.plan.acts.iter().map(async |(time, act)| {
            self.world.wait_until(*time).await;
            match *act {
                Act::Rebuild { report } => self.rebuild(report).await,
                Act::Erase { account } => self.erase(account).await,
            }
        });
        join_all(acts).await;
    }

    /// Returns whether it has rebuilt a projection.
    pub(super) async fn repair(&self) -> bool {
        let world = self.world;
        let follows_deploy = world.is_deployed() && mem::take(&mut world.ledger().has_old_rows);
        let mut has_rebuilt = false;
        if world.has_new_state() && mem::take(&mut world.ledger().has_old_inline_rows) {
            let accounts = accounts::<NewFields, true>(world, &self.store);
            insist(async || accounts.rebuild_views().await).await;
        }
        for (index, report) in world.plan.reports.iter().enumerate() {
            let is_advised = self.is_rebuild_advised(&report.name).await;
            if is_advised {
                note(REPORTED_REPAIR);
            }
            // A needless rebuild would also hide wrong rows.
            if is_advised && report.old_kinds == report.new_kinds {
                let why = format!("{} needs a rebuild, but its types never change", report.name);
                world.ledger().broken.push((DERIVED_DATA, why));
            }
            if is_advised || (follows_deploy && report.adds_field) {
                self.rebuild(index).await;
                has_rebuilt = true;
            }
        }
        has_rebuilt
    }

    async fn is_rebuild_advised(&self, name: &str) -> bool {
        let is_reported = self.world.ledger().live.values().any(|live| {
            live.monitor.health().problems.iter().any(|problem| {
                problem.kind == ProblemKind::Projection
                    && problem.subject.as_deref() == Some(name)
                    && problem.message.contains("rebuild")
            })
        });
        // The health can be older than the last rebuild.
        let status = Projection::status(self.world.site.store(), name).await.expect("a store");
        is_reported && status.is_some_and(|status| !status.missed.is_empty())
    }

    async fn rebuild(&self, report: usize) {
        let world = self.world;
        let index = world.ledger().rebuilds.len();
        world.ledger().rebuilds.push((report, world.now()..Duration::MAX));
        let name = &world.plan.reports[report].name;
        insist(async || Projection::rebuild(&self.store, name, &[]).await).await;
        world.ledger().rebuilds[index].1.end = world.now();
    }

    /// Also deletes the rows that the account has to itself.
    async fn erase(&self, account: usize) {
        let world = self.world;
        let began = world.now();
        let index = world.ledger().erasures.len();
        let erasure = Erasure { account, span: began..Duration::MAX, awaited: Vec::new() };
        world.ledger().erasures.push(erasure);
        let mut rows = Changes::new();
        let mut running = Vec::new();
        for (number, report) in world.plan.reports.iter().enumerate() {
            let status = Projection::status(world.site.store(), &report.name).await;
            let status = status.expect("a store").filter(|status| status.position > 0);
            if status.is_some_and(|status| status.state() == "running") {
                running.push(number);
            }
            if report.shared_rows.is_none() {
                let view = View::<Row>::new(&report.name, &self.store);
                rows = rows.item(view.delete(report.key(account)));
            }
        }
        let accounts = accounts::<OldFields, false>(world, &self.store);
        let id = account.to_string();
        let erasure = insist(async || accounts.erase(&id, rows.clone()).await);
        // Writers that have begun race with the erasure. Later ones wait for both.
        let _writers = join(timeout(WRITING_TIME, world.writers[account].write()), erasure).await;

        let span = began..world.now();
        let is_disturbed = span.end >= began + ERASURE_WAIT
            || world.has_fault(Fault::ALL, &(began.saturating_sub(10 * SECOND)..span.end))
            || world.plan.downtimes().any(|downtime| overlap(downtime, &span));
        let fails = |report: &usize| {
            world.plan.reports[*report].failure.as_ref().is_some_and(|time| overlap(time, &span))
        };
        let awaited =
            running.into_iter().filter(|report| !is_disturbed && !fails(report)).collect();
        world.ledger().erasures[index] = Erasure { account, span, awaited };
    }
}
