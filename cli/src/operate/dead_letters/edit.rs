//! The command `redrive` with `--body` or `--merge`.

use clap::Args;
use indicatif::ProgressBar;
use postrider::{
    DeadLetters, Error, ErrorKind,
    dead_letters::{DeadMessage, RedriveOptions},
    operations::{Proposal, shell_word},
};
use serde_json::value::RawValue;

use super::change::{Selection, describe_one};
use crate::{
    Result,
    operate::{
        json_input,
        output::{self, printable},
        private_file,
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
}

pub(super) struct Edit {
    json: Box<RawValue>,
    is_merge: bool,
}

impl Edit {
    pub(super) fn read(Options { merge, body }: &Options) -> Result<Option<Self>> {
        let Some(argument) = merge.as_ref().or(body.as_ref()) else { return Ok(None) };

        let json = json_input::read_within(argument, 0)?;
        Ok(Some(Self { json, is_merge: merge.is_some() }))
    }

    /// Warnings and notes go to the standard error, because scripts read the output.
    pub(super) async fn redrive(
        self,
        letters: &DeadLetters,
        selection: Selection,
        options: RedriveOptions,
        bar: &ProgressBar,
    ) -> Result<String> {
        let (queue, consent) = (selection.queue.clone(), selection.consent);
        let (dead, json) = (selection.resolve_one(letters).await?, self.json.get());
        bar.finish_and_clear();
        let edited = match self.is_merge {
            true => dead.with_merged_fields(json)?,
            false => dead.with_json_body(json)?,
        };
        let question = format!("redrive the dead letter '{}' with an edited body", dead.id());
        let warning = self.warning(&dead.dropped_fields(&edited));
        let proposal = Proposal::listing([dead.id()]).of(dead).with_warnings(warning);
        let dead = consent.confirm(&question, proposal)?;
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

    fn warning(&self, dropped: &[String]) -> Option<String> {
        let advice = if self.is_merge { "" } else { ". To keep other fields, use --merge" };
        (!dropped.is_empty()).then(|| format!("the edit drops {}{advice}", dropped.join(", ")))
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
    match private_file::create(&path, &json) {
        Ok(()) => eprintln!("the original is kept in the file {path}"),
        Err(error) => eprint!("warning: cannot write {path}: {error}. The original is:\n{json}"),
    }
    Ok(())
}
