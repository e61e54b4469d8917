//! One run: the processes, an operator, and the checks after the faults.

use std::{sync::Arc, time::Duration};

use postrider::{
    prelude::*,
    schedule::Missed,
    service::{Problem, Severity},
};
use postrider_testkit::simulation::{Fault, Site};
use tokio::time::sleep;

use crate::{
    applied::note,
    coverage::Coverage,
    history::History,
    messages::Beat,
    plan::{Feature, Plan, SECOND, SENDERS, TICK_INTERVAL},
    promises::{ALWAYS, After, Case, IN_TIME},
    reports::{Reports, redrive},
    sender, shop,
};

const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// The kinds of items that background work claims, each with the feature that starts that work.
pub(crate) const CLAIMS: [(&str, Feature); 4] = [
    ("saga", Feature::Sagas),
    ("postrider.saga_mail", Feature::Sagas),
    ("postrider.limit_line", Feature::Limited),
    ("postrider.run_time_schedule", Feature::Scheduled),
];

pub(crate) async fn run(site: Site, plan: fn(u64) -> Plan, coverage: &Coverage) {
    let start = site.store().timestamp();
    let history = History::new(plan(site.seed()), site.transport().env().now());
    let plan = &history.plan;
    if plan.has(Feature::Scheduled) {
        let post = Postrider::new(site.transport()).with_store(site.store());
        let schedule = Schedule::every("at run time", TICK_INTERVAL).missed(Missed::RunUpTo(100));
        post.set_schedule(schedule, &Beat(None)).await.expect("a schedule");
    }
    let known = Arc::clone(&history);
    site.processes("shop", plan.instances, move |it| shop::main(Arc::clone(&known), it));
    let known = Arc::clone(&history);
    site.processes("web", SENDERS, move |it| sender::main(Arc::clone(&known), it));
    let operator = async {
        if let Some(at) = plan.repair_at {
            sleep(at).await;
            redrive(&site, plan).await;
        }
    };
    tokio::select! {
        biased;
        _ = async { tokio::join!(site.end_faults(), operator) } => {}
        () = watch_health(&site, &history) => {}
    }

    let faults_ended = site.elapsed();
    loop {
        sleep(LOOK_INTERVAL).await;
        let reports = Reports::read(&site, &history).await;
        let waited = site.elapsed() - faults_ended;
        {
            let facts = history.facts();
            let now = site.elapsed();
            let case = Case { plan, facts: &facts, reports: &reports, start, faults_ended, now };
            if is_settled(&case, waited) {
                return coverage.add(plan, &facts, &reports.incidents);
            }
        }
        // A shorter interval would repeat a redrive while its tasks still wait.
        if plan.repair_at.is_some() && waited.as_secs() % 20 < 5 {
            redrive(&site, plan).await;
        }
    }
}

/// Reads the health during the faults. Never returns.
async fn watch_health(site: &Site, history: &History) {
    loop {
        sleep(LOOK_INTERVAL).await;
        let mut facts = history.facts();
        let problems: Vec<_> =
            facts.instances.values().flat_map(|it| it.monitor.health().problems).collect();
        facts.had_problem |= problems.iter().any(|it| it.severity != Severity::Notice);
        expect_failing_claims(site, &history.plan, &problems);
    }
}

/// Panics if claims have failed for a minute without a problem. Other faults can restart the instances that count that time.
fn expect_failing_claims(site: &Site, plan: &Plan, problems: &[Problem]) {
    let (incidents, now) = (site.incidents(), site.elapsed());
    if incidents.iter().any(|it| it.fault != Fault::FailingClaims) {
        return;
    }
    for incident in incidents.iter().filter(|it| (it.start + 60 * SECOND..it.end).contains(&now)) {
        let mut claims = CLAIMS.into_iter().filter(|(_, feature)| plan.has(*feature));
        let Some((kind, _)) = claims.find(|(kind, _)| incident.subject == *kind) else { continue };
        assert!(
            problems.iter().any(|it| it.subject.as_ref() == Some(&incident.subject)),
            "the promise 'true health' is broken: no problem shows {incident:?}"
        );
        note(kind);
    }
}

/// Panics if a promise is broken.
fn is_settled(case: &Case<'_>, waited: Duration) -> bool {
    let fail = |promise: &str, why: String| -> ! {
        let Plan { instances, concurrency, features, .. } = case.plan;
        let problems: Vec<_> = case.reports.problems.iter().map(|it| &it.message).collect();
        panic!(
            "the promise '{promise}' is broken: {why}\n\
             {instances} instances with {concurrency} handlers, {features:?}, problems: {problems:?}"
        )
    };
    for (promise, check) in ALWAYS {
        check(case).unwrap_or_else(|why| fail(promise, why));
    }
    let mut is_settled = true;
    let last_run = case.facts.runs.iter().map(|run| run.start).max().unwrap_or_default();
    for (promise, seconds, after, check) in IN_TIME {
        let waited = match after {
            After::Faults => waited,
            After::Work => waited.saturating_sub(last_run.saturating_sub(case.faults_ended)),
        };
        match check(case) {
            Ok(()) => {}
            Err(why) if waited >= SECOND * seconds as u32 => fail(promise, why),
            Err(_) => is_settled = false,
        }
    }
    is_settled
}
