//! The command-line tool `postrider`.
//!
//! Each command returns its output as text, which `main` prints.

mod new;
#[cfg(feature = "operate")]
mod operate;
#[cfg(all(test, feature = "operate"))]
mod reference;

use std::{
    error::Error,
    io::{self, ErrorKind, Write},
    process::ExitCode,
};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Create, observe and repair services that use Postrider
#[derive(Parser)]
#[command(version)]
#[cfg_attr(feature = "operate", command(mut_subcommands = operate::with_recording))]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one value")]
enum Command {
    /// Create a service with a handler, a test and a Dockerfile
    New(new::Arguments),
    #[cfg(feature = "operate")]
    #[command(flatten)]
    Operate(operate::Command),
}

#[tokio::main]
async fn main() -> ExitCode {
    let matches = Arguments::command().get_matches();
    let output = match Arguments::from_arg_matches(&matches).unwrap_or_else(|it| it.exit()).command
    {
        Command::New(arguments) => new::run(&arguments),
        #[cfg(feature = "operate")]
        Command::Operate(command) => operate::run_recorded(command, &matches).await,
    };
    let Err(error) = output.and_then(|text| print(&text)) else { return ExitCode::SUCCESS };
    #[cfg(feature = "operate")]
    if error.is::<operate::FoundProblems>() {
        return ExitCode::from(3);
    }
    #[cfg(feature = "operate")]
    let error = error.downcast_ref().map(postrider::operations::explain).map_or(error, Into::into);
    // Errors can contain text of messages, which could manipulate the terminal.
    eprintln!("error: {}", error.to_string().replace(is_unprintable, " "));
    #[cfg(feature = "operate")]
    if error.is::<operate::UsageError>() {
        return ExitCode::from(2);
    }
    ExitCode::FAILURE
}

/// Control characters, Unicode's own line breaks, and the marks that reorder text.
fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn print(text: &str) -> Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        // The reader has seen enough, for example `head`.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => Ok(result?),
    }
}
