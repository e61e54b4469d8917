//! Counts the seeds in which a kind of fault has met a feature: it happened while such work was under way.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Mutex,
    time::Duration,
};

use postrider_testkit::simulation::{Fault, Incident};

use crate::{
    history::Facts,
    plan::{Feature, Kind, Plan},
};

#[derive(Debug, Default)]
pub(crate) struct Coverage(Mutex<BTreeMap<(Feature, Fault), u32>>);

impl Coverage {
    pub(crate) fn add(&self, plan: &Plan, facts: &Facts, incidents: &[Incident]) {
        let mut met = BTreeSet::new();
        let mut meet = |feature, from: Duration, until: Duration| {
            let during = incidents.iter().filter(|it| it.start <= until && it.end >= from);
            met.extend(during.filter(|_| plan.has(feature)).map(|it| (feature, it.fault)));
        };
        // A schedule always has its next tick before it.
        meet(Feature::Scheduled, Duration::ZERO, Duration::MAX);
        for (number, sent) in &facts.submissions {
            let item = &plan.items[*number];
            let runs = facts.runs.iter().filter(|run| run.number == *number);
            let until = runs.map(|run| run.end).chain(sent.ended).max().unwrap_or(sent.began);
            let of_kind: &[_] = match item.kind {
                Kind::Task => &[Feature::Limited],
                Kind::Event => &[Feature::Events, Feature::Ordered],
                Kind::Call => &[Feature::Calls],
                Kind::Saga => &[Feature::Sagas],
            };
            let forms = [Feature::Versioned, Feature::Renamed].into_iter().filter(|_| sent.is_new);
            for feature in item.options.iter().chain(of_kind).copied().chain(forms) {
                meet(feature, sent.began, until);
            }
        }
        let mut counts = self.0.lock().unwrap();
        met.into_iter().for_each(|pair| *counts.entry(pair).or_default() += 1);
    }

    /// Returns the pairs that have not met.
    pub(crate) fn missing(&self) -> Vec<(Feature, Fault)> {
        let counts = self.0.lock().unwrap();
        let pairs = Feature::ALL
            .into_iter()
            .flat_map(|it| Fault::ALL.iter().map(move |fault| (it, *fault)));
        pairs.filter(|pair| !counts.contains_key(pair)).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.0.lock().unwrap();
        write!(f, "{:13}", "")?;
        Fault::ALL.iter().try_for_each(|fault| write!(f, " {fault:?}"))?;
        for feature in Feature::ALL {
            write!(f, "\n{:13}", format!("{feature:?}"))?;
            for fault in Fault::ALL {
                let count = counts.get(&(feature, *fault)).unwrap_or(&0);
                write!(f, " {count:width$}", width = format!("{fault:?}").len())?;
            }
        }
        Ok(())
    }
}
