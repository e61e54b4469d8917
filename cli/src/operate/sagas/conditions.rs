//! The options that select sagas.

use clap::Args;
use postrider::saga::{SagaFilter, SagaQuery};

use crate::operate::bulk::{Time, parse_past};

#[derive(Args, Default, PartialEq)]
pub(super) struct Conditions {
    /// running, compensating, stuck, held, paused, failing, unfinished, completed, compensated or all
    #[arg(long)]
    status: Option<SagaFilter>,
    /// Only sagas with this ID prefix. `list` then includes finished sagas. A repair takes whole words, so `order-1` spares `order-17`
    #[arg(long, value_name = "PREFIX")]
    pub(super) id: Option<String>,
    /// Name of the saga function
    #[arg(long, alias = "function")]
    name: Option<String>,
    /// Only sagas with this tag. `list` then includes finished sagas
    #[arg(long, allow_hyphen_values = true)]
    pub(super) tag: Option<String>,
    /// Only sagas that stand or have failed at this step, such as shipping.ship
    #[arg(long, value_name = "NAME")]
    step: Option<String>,
    /// Only sagas with this error code, such as UNDECODABLE
    #[arg(long, alias = "error")]
    code: Option<String>,
    /// Only sagas since this time or age, such as 2h. A finished saga counts from its end, a stuck one from its problem, and any other from its start
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    since: Option<Time>,
    /// As --since, but before this time
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    before: Option<Time>,
}

impl Conditions {
    /// `usual` applies without `--status`.
    pub(super) fn query(self, usual: SagaFilter, max: usize) -> SagaQuery {
        let mut query = SagaQuery::new(self.status.unwrap_or(usual), max)
            .with_prefix(self.id.unwrap_or_default());
        query.name = self.name;
        query.tag = self.tag;
        query.step = self.step;
        query.error_code = self.code;
        query.since = self.since;
        query.before = self.before;
        query
    }

    /// An empty prefix, as from a variable that is not set, is no condition.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self { id: self.id.clone().filter(String::is_empty), ..Self::default() }
    }
}
