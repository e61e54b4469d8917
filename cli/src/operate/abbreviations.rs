//! The option `--abbreviated` of the commands that change something.

use clap::{Args, builder::FalseyValueParser};

#[derive(Args, Clone, Copy)]
pub(crate) struct AbbreviationOption {
    /// Change what an abbreviation selects. After a typing error, or if the intended one is gone, that is something else
    #[arg(long, global = true, env = "POSTRIDER_ABBREVIATED", value_parser = FalseyValueParser::new())]
    pub(crate) abbreviated: bool,
}

/// Returns the end of a refusal, with the whole IDs that begin with the given one.
pub(crate) fn suggest(ids: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let ids: Vec<_> = ids.into_iter().map(|id| format!("'{}'", id.as_ref())).collect();
    format!("a change needs the whole ID. Did you mean {}?", ids.join(", "))
}
