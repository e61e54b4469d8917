use clap::{Args, CommandFactory};
use clap_complete::Shell;

use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// The shell that will load the script
    shell: Shell,
}

pub(crate) fn run(Arguments { shell }: &Arguments) -> Result<String> {
    let mut script = Vec::new();
    clap_complete::generate(*shell, &mut crate::Arguments::command(), "postrider", &mut script);
    Ok(String::from_utf8(script)?)
}
