//! Asks before a destructive action, by the rule of [`Proposal`].

use std::io::{self, IsTerminal};

use clap::Args;
use postrider::operations::Proposal;

use super::output::printable;
use crate::Result;

#[derive(Args, Clone, Copy, Default, PartialEq)]
pub(super) struct Consent {
    /// Do not ask. Without a terminal, a command that would ask needs this
    #[arg(long)]
    yes: bool,
}

impl Consent {
    /// Whether no question will be asked, so that a command can save the reads for it.
    pub(super) const fn is_given(self) -> bool {
        self.yes
    }

    /// Returns the target of a proposal once the operator has agreed. One that affects nothing needs no question.
    ///
    /// Warnings go to the standard error, because scripts read the output, and the record of the change must not quote a payload.
    pub(super) fn confirm<T>(self, question: &str, proposal: Proposal<T>) -> Result<T> {
        for warning in &proposal.warnings {
            eprintln!("warning: {}", printable(warning));
        }
        if !self.yes && proposal.count > 0 {
            ask(question)?;
        }
        Ok(proposal.confirmed())
    }

    /// For an action that cannot be limited to what was shown, such as a purge. `propose` returns the question, and the state that
    /// it describes. This fails if that state is another one after the answer.
    pub(super) async fn confirm_unchanged<T: PartialEq>(
        self,
        propose: impl AsyncFn() -> Result<(String, Proposal<T>)>,
    ) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        let (question, proposal) = propose().await?;
        let shown = self.confirm(&question, proposal)?;
        let (question, proposal) = propose().await?;
        if proposal.confirmed() == shown {
            return Ok(());
        }
        Err(format!(
            "nothing was changed, because the question is outdated. It is now: {question}. Repeat the command"
        )
        .into())
    }
}

/// Returns the beginning of a question, such as `cancel: 2 selected (a, b)`.
pub(super) fn counted<T>(verb: &str, proposal: &Proposal<T>) -> String {
    let Proposal { count, examples, .. } = proposal;
    let more = if *count > examples.len() as u64 { ", …" } else { "" };
    format!("{verb}: {count} selected ({}{more})", examples.join(", "))
}

fn ask(question: &str) -> Result<()> {
    if !io::stdin().is_terminal() {
        return Err(format!("{question}. Nothing was changed; add --yes to go ahead").into());
    }
    eprint!("{}. Go ahead? [y/N] ", printable(question));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let agrees = matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes");
    if agrees { Ok(()) } else { Err("nothing was changed".into()) }
}
