mod change;
mod edit;
mod filter;
mod inspect;

use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use postrider::{
    DeadLetters, core::Address, dead_letters::RedriveOptions, operations::ChangedSubjects,
};

use self::{change::Selection, edit::Edit, filter::Filter};
use super::connection::{BrokerOption, UsageError};
use crate::Result;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    broker: BrokerOption,
    /// Work on the dead letters as they were before their edits. Only `discard` removes these
    #[arg(long, global = true)]
    originals: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the dead letters of a queue
    List {
        /// Queue in which the messages failed
        queue: String,
        #[command(flatten)]
        filter: Filter,
        /// Maximum number to print. On RabbitMQ and NATS, the whole queue is searched anyway
        #[arg(long, value_name = "NUMBER", default_value_t = 1_000)]
        max: usize,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Count the dead letters of a queue by their error
    Groups {
        /// Queue in which the messages failed
        queue: String,
        #[command(flatten)]
        filter: Filter,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print a dead letter with its body and headers
    Show {
        /// Queue in which the message failed
        queue: String,
        /// ID of the message, or a unique prefix
        id: String,
        /// Print only the body, for example to edit it
        #[arg(long, conflicts_with = "json")]
        body: bool,
        /// Print JSON that a test can read. This is the default unless the output is a terminal
        #[arg(long)]
        json: bool,
    },
    /// Send dead letters to their queue again
    Redrive {
        #[command(flatten)]
        selection: Selection,
        /// Send them to another queue
        #[arg(long, value_name = "QUEUE")]
        to: Option<String>,
        /// Maximum number of messages a second
        #[arg(long, value_name = "NUMBER")]
        rate: Option<u32>,
        #[command(flatten)]
        edit: edit::Options,
    },
    /// Delete dead letters
    Discard {
        #[command(flatten)]
        selection: Selection,
    },
}

/// What a command has found, and the reason if that is incomplete.
type Output = (String, Option<String>);

pub(crate) async fn run(
    Arguments { broker, originals, command }: Arguments,
    changed: &ChangedSubjects,
) -> Result<String> {
    let edit = match &command {
        Command::Redrive { selection, .. } if originals && selection.only_id().is_none() => {
            let why =
                "an original has run already in its edited form; redrive it by exactly one ID";
            return Err(UsageError(why).into());
        }
        Command::Redrive { edit, .. } => Edit::read(edit)?,
        _ => None,
    };
    let transport = broker.connect().await?;
    // It is drawn only if the standard error is a terminal.
    let style =
        ProgressStyle::with_template("reading dead letters {wide_bar} {human_pos}/{human_len}")?;
    let bar = ProgressBar::no_length().with_style(style);
    let of = |queue: &str| {
        let bar = bar.clone();
        let letters = changed.watch(DeadLetters::of(&transport, queue));
        let letters = if originals { letters.originals() } else { letters };
        letters.with_progress(move |read, total| {
            bar.set_length(total);
            bar.set_position(read);
        })
    };
    let complete = |text| (text, None);
    let output = match command {
        Command::List { queue, filter, max, json } => {
            inspect::list(&of(&queue), filter, max, json).await
        }
        Command::Groups { queue, filter, json } => {
            inspect::groups(&of(&queue), &filter.build(), json).await
        }
        Command::Show { queue, id, body, json } => {
            inspect::show(&of(&queue), &id, body, json).await.map(complete)
        }
        Command::Redrive { selection, to, rate, .. } => {
            let mut options = RedriveOptions::default();
            options.address = to.map(Address::queue);
            options.per_second = rate;
            let letters = of(&selection.queue);
            match edit {
                Some(edit) => edit.redrive(&letters, selection, options, &bar).await,
                None if originals => change::redrive_one(&letters, selection, options).await,
                None => change::redrive(&letters, selection, options).await,
            }
            .map(complete)
        }
        Command::Discard { selection } => {
            change::discard(&of(&selection.queue), selection, &bar).await.map(complete)
        }
    };
    bar.finish_and_clear();
    // Sends the last acknowledgements.
    let closed = transport.close(CLOSE_TIMEOUT).await;
    let (text, problem) = output?;
    if let Some(problem) = problem {
        crate::print(&text)?;
        return Err(problem.into());
    }
    Ok(closed.map(|()| text)?)
}
