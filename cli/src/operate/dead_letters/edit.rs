//! The command `redrive` with `--body` or `--merge`.

use std::{
    fs::File,
    io::{self, IsTerminal, Write},
};

use clap::Args;
use indicatif::ProgressBar;
use postrider::{
    DeadLetters, Error, ErrorKind,
    dead_letters::{DeadMessage, RedriveOptions},
    operations::shell_word,
};
use serde_json::value::RawValue;

use super::change::{Selection, describe_one};
use crate::{
    Result,
    operate::{
        json_input,
        output::{self, printable},
    },
};

#[derive(Args)]
pub(super) struct Options {
    /// Change these fields of one dead letter, and keep the others: JSON, @FILE, or - for the standard input
    #[arg(long, value_name = "JSON", conflicts_with_all = ["all", "body"])]
    merge: Option<String>,
    /// Replace the body or the payload of one dead letter: JSON, @FILE, or - for the standard input
    #[arg(long, value_name = "JSON", conflicts_with = "all", allow_negative_numbers = true)]
    body: Option<String>,
    /// Do not ask before an edit drops fields. Only a terminal is asked
    #[arg(long)]
    yes: bool,
}

pub(super) struct Edit {
    json: Box<RawValue>,
    is_merge: bool,
    may_ask: bool,
}

impl Edit {
    pub(super) fn read(Options { merge, body, yes }: &Options) -> Result<Option<Self>> {
        let Some(argument) = merge.as_ref().or(body.as_ref()) else { return Ok(None) };
        let is_terminal =
            io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
        let json = json_input::read_within(argument, 0)?;
        Ok(Some(Self { json, is_merge: merge.is_some(), may_ask: is_terminal && !yes }))
    }

    /// Warnings and notes go to the standard error, because scripts read the output.
    pub(super) async fn redrive(
        self,
        letters: &DeadLetters,
        selection: Selection,
        options: RedriveOptions,
        bar: &ProgressBar,
    ) -> Result<String> {
        let queue = selection.queue.clone();
        let (dead, json) = (selection.resolve_one(letters).await?, self.json.get());
        bar.finish_and_clear();
        let edited = match self.is_merge {
            true => dead.with_merged_fields(json)?,
            false => dead.with_json_body(json)?,
        };
        self.confirm(&dead.dropped_fields(&edited))?;
        let is_saved = match letters.declare_originals().await {
            Ok(()) => false,
            Err(error) if error.kind() == ErrorKind::Unauthorized => {
                save(&dead, &error)?;
                true
            }
            Err(error) => return Err(error.into()),
        };
        let report = match self.is_merge {
            true => letters.redrive_merged(&dead, json, options).await?,
            false => letters.redrive_edited(&dead, json, options).await?,
        };
        match &report.original_not_kept {
            Some(error) if !is_saved => save(&dead, error)?,
            None if report.done + report.draining > 0 => note_original(&queue, &dead.id()),
            _ => {}
        }
        describe_one(&report)
    }

    fn confirm(&self, dropped: &[String]) -> Result<()> {
        if dropped.is_empty() {
            return Ok(());
        }
        let advice = if self.is_merge { "" } else { ". To keep other fields, use --merge" };
        eprintln!("warning: the edit drops {}{advice}", printable(&dropped.join(", ")));
        if !self.may_ask {
            return Ok(());
        }
        eprint!("Send it without them? [y/N] ");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        match &*answer.trim().to_ascii_lowercase() {
            "y" | "yes" => Ok(()),
            _ => Err("not confirmed; nothing was changed".into()),
        }
    }
}

fn note_original(queue: &str, id: &str) {
    let end_of_options = if queue.starts_with('-') || id.starts_with('-') { "-- " } else { "" };
    let names = printable(&format!("{end_of_options}{} {}", shell_word(queue), shell_word(id)));
    eprintln!("the original is kept: postrider dead-letters show --originals {names}");
}

/// Keeps an original that the broker refuses in a file, or else in the log of the caller.
fn save(dead: &DeadMessage, refusal: &Error) -> Result<()> {
    let path = format!("postrider-original-{}.json", dead.fingerprint());
    let json = output::json(&dead.annotated())?;
    eprintln!("warning: the broker cannot keep the original: {}", printable(refusal.message()));
    match write_private(&path, &json) {
        Ok(()) => eprintln!("the original is kept in the file {path}"),
        Err(error) => eprint!("warning: cannot write {path}: {error}. The original is:\n{json}"),
    }
    Ok(())
}

fn write_private(path: &str, text: &str) -> io::Result<()> {
    let mut options = File::options();
    // Never follows a link that another user has put into a shared folder.
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
