//! The shops that share a database.

use std::env;

use postrider::Changes;

/// A variable of child processes.
pub(crate) const PROGRAM: &str = "POSTRIDER_CAMPAIGN_PROGRAM";

/// The kinds of items whose key is the ID of an order, and that only the shop of this order writes.
const OWN_KINDS: [&str; 6] = ["saga", "order", "reservation", "payment", "shipment", "email"];

/// A shop with its own virtual host, saga function and orders. The number is one digit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Program(pub(crate) u8);

impl Program {
    /// Returns the program of this child process.
    pub(crate) fn from_env() -> Self {
        Self(env::var(PROGRAM).expect("a program").parse().expect("a number"))
    }

    pub(crate) fn saga(self) -> String {
        format!("take_order_{}", self.0)
    }

    /// The beginning of the IDs of its orders.
    pub(crate) fn prefix(self) -> String {
        self.0.to_string()
    }

    /// Ends the process with an exit code, which fails the campaign, if it is about to do the work of another program.
    #[allow(clippy::exit)] // A panic would only be retried.
    pub(crate) fn check_is_own(self, changes: &Changes) {
        let mut items = changes.items.iter().filter(|item| OWN_KINDS.contains(&&*item.kind));
        if let Some(item) = items.find(|item| !item.key.starts_with(&self.prefix())) {
            eprintln!("{self:?} writes the {} {} of another program", item.kind, item.key);
            std::process::exit(1);
        }
    }
}
