//! The command `keys`.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use postrider::{
    operations::Proposal,
    sealed::{KeyCounts, KeyState, KeyStore, Keys},
};
use serde_json::json;

use super::{
    connection::{StoreOption, UsageError},
    consent::Consent,
    output::{self, printable, table},
    private_file, tenant_option,
};
use crate::Result;

/// The unknown subjects that a refusal lists.
const MAX_LISTED: usize = 20;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Print a line with a new root key, for the key file
    New {
        /// Write it to this new file instead, which only you can read
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Count the subjects under each root key
    Status {
        /// The key file. The command then fails unless its keys open those of all subjects
        #[arg(long, value_name = "FILE", env = "POSTRIDER_KEYS", hide_env_values = true)]
        keys: Option<PathBuf>,
        /// Show only whether this subject has a key, or when it was erased
        #[arg(long, allow_hyphen_values = true)]
        subject: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Wrap the keys of all subjects with the first root key. Fails if any is left
    Rewrap {
        /// The key file
        #[arg(long, value_name = "FILE", env = "POSTRIDER_KEYS", hide_env_values = true)]
        keys: PathBuf,
    },
    /// Destroy the keys of subjects, so that their sealed values can never be read
    Erase(Erase),
}

#[derive(Args)]
struct Erase {
    /// IDs, exactly as the program passes them to `subject`
    #[arg(value_name = "SUBJECT")]
    subjects: Vec<String>,
    /// A file with one ID on each line, or - for the standard input
    #[arg(long, value_name = "FILE")]
    list: Option<PathBuf>,
    /// Also mark subjects without a key, as after a restore. Otherwise they fail the command
    #[arg(long)]
    unknown_too: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(Arguments { store, command }: Arguments) -> Result<String> {
    let open = async || {
        let store = store.open().await?;
        tenant_option::check_broker(&store).await?;
        let keys = KeyStore::new(&store);
        // There, an erasure or a rotation would seem to have succeeded.
        if keys.is_empty().await? {
            return Err("this store has no subjects. If your program calls `Keys::in_store`, pass that store".into());
        }
        Result::Ok(keys)
    };
    match command {
        Command::New { out } => new(out.as_deref()),
        Command::Status { subject: Some(subject), json, .. } => {
            describe(&open().await?.state(&subject).await?, json)
        }
        Command::Status { keys, json, .. } => {
            let keys = keys.map(Keys::from_file).transpose()?;
            let ids = match &keys {
                Some(keys) => Some(keys.ids().await?),
                None => None,
            };
            status(&open().await?.count(keys.as_ref()).await?, ids.as_deref(), json)
        }
        Command::Rewrap { keys } => {
            let keys = Keys::from_file(keys)?;
            rewrap(&open().await?, &keys).await
        }
        Command::Erase(erase) => erase.run(&open().await?).await,
    }
}

fn new(out: Option<&Path>) -> Result<String> {
    let line = Keys::new_line()? + "\n";
    let Some(path) = out else { return Ok(line) };
    let name = printable(&path.display().to_string());
    match private_file::create(path, &line) {
        Ok(()) => Ok(format!("the key is in {name}\n")),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let advice = "to add a key, leave out --out, and append the line";
            Err(format!("'{name}' exists, and its keys may be in use; {advice}").into())
        }
        Err(error) => Err(format!("cannot write '{name}': {error}").into()),
    }
}

fn describe(state: &KeyState, json: bool) -> Result<String> {
    let (text, object) = match state {
        KeyState::Wrapped(root) => (
            format!("it has a key, under the root key {}", printable(root)),
            json!({ "state": "wrapped", "root_key": root }),
        ),
        KeyState::Erased(at) => (
            format!("it was erased at {} UTC", at.format("%F %T")),
            json!({ "state": "erased", "erased_at": at }),
        ),
        KeyState::Marked(at) => (
            format!(
                "it had no key in this store, and was marked as erased at {} UTC",
                at.format("%F %T")
            ),
            json!({ "state": "marked", "erased_at": at }),
        ),
        _ => (
            "it has no key in this store, and was not erased".to_owned(),
            json!({ "state": "unknown" }),
        ),
    };
    if json { output::json(&object) } else { Ok(text + "\n") }
}

fn status(counts: &KeyCounts, in_file: Option<&[String]>, json: bool) -> Result<String> {
    let KeyCounts { erased, unreadable, .. } = counts;
    let mut subjects = counts.by_root_key.clone();
    for id in in_file.unwrap_or_default() {
        subjects.entry(id.clone()).or_default();
    }
    let role = |id: &String| match in_file {
        None => "",
        Some(ids) if !ids.contains(id) => "missing",
        Some(_) if counts.unopened.contains_key(id) => "wrong key",
        Some(ids) if ids.first() == Some(id) => "first",
        Some(_) => "present",
    };
    let text = if json {
        let roots = subjects.iter().map(|(id, count)| {
            json!({ "id": id, "subjects": count, "in_file": in_file.map(|_| role(id)) })
        });
        output::json(
            &json!({ "root_keys": roots.collect::<Vec<_>>(), "erased": erased, "unreadable": unreadable }),
        )?
    } else {
        let rows =
            subjects.iter().map(|(id, count)| [id.clone(), count.to_string(), role(id).to_owned()]);
        table(["ROOT KEY", "SUBJECTS", "IN THE FILE"], rows)
            + &format!("erased subjects: {erased}\n")
    };
    let missing: u64 = counts.unopened.values().sum();
    let failure = match (missing, unreadable) {
        (0, 0) => return Ok(text),
        (0, _) => format!("subjects whose key is damaged, or of a newer release: {unreadable}"),
        _ => format!("subjects that need a root key which the file lacks: {missing}"),
    };
    crate::print(&text)?;
    Err(failure.into())
}

async fn rewrap(store: &KeyStore, keys: &Keys) -> Result<String> {
    let first = keys.ids().await?.swap_remove(0);
    let (changed, unopened) = store.rewrap(keys).await?;
    let mut counts = store.count(None).await?.by_root_key;
    let total = counts.remove(&first).unwrap_or_default();
    let others: u64 = counts.values().sum();
    let text = format!("{changed} rewrapped; subjects under {first}: {total}");
    match (unopened, others) {
        (0, 0) => Ok(text + "\n"),
        (0, _) => Err(format!(
            "{text}. {others} were added under another root key meanwhile. Give all instances this file, and repeat the command"
        )
        .into()),
        _ => Err(format!("{text}. {unopened} are left, because no key of the file opens them; see `postrider keys status`").into()),
    }
}

impl Erase {
    async fn run(self, store: &KeyStore) -> Result<String> {
        if self.subjects.is_empty() && self.list.is_none() {
            return Err(UsageError("give the IDs of subjects, or --list FILE").into());
        }
        let listed = self.list.as_deref().map(read_list).transpose()?.unwrap_or_default();
        let subjects: BTreeSet<_> = self.subjects.into_iter().chain(listed).collect();
        if subjects.is_empty() {
            return Err("the list has no ID, so nothing was erased".into());
        }
        let mut unknown = Vec::new();
        let mut unerased = Vec::new();
        for subject in &subjects {
            match store.state(subject).await? {
                KeyState::Erased(_) | KeyState::Marked(_) => continue,
                KeyState::Unknown => unknown.push(subject),
                _ => {}
            }
            unerased.push(subject);
        }
        // A mistyped ID or a wrong store would otherwise look like an erasure, and the mark would bar a later subject.
        if !unknown.is_empty() && !self.unknown_too {
            for subject in unknown.iter().take(MAX_LISTED) {
                crate::print(&format!("no key: {}\n", printable(subject)))?;
            }
            return Err(format!(
                "subjects without a key in this store: {}. Nothing was erased. Check the IDs and the store, or add --unknown-too",
                unknown.len()
            )
            .into());
        }
        let (new, erased) = (unerased.len(), subjects.len() - unerased.len());
        // The question names no subject, because a refusal is recorded.
        let question =
            format!("erase: {new} selected. Their sealed values can never be read again");
        let proposal = Proposal::listing(unerased).of(Vec::from_iter(&subjects));
        store.erase(&self.consent.confirm(&question, proposal)?).await?;
        Ok(format!(
            "{} erased, {} marked without a key, {erased} erased before. Running instances forget a key within a minute\n",
            new - unknown.len(),
            unknown.len()
        ))
    }
}

fn read_list(path: &Path) -> Result<Vec<String>> {
    let read = match path.to_str() {
        Some("-") => io::read_to_string(io::stdin()),
        _ => fs::read_to_string(path),
    };
    let text =
        read.map_err(|error| format!("cannot read the list '{}': {error}", path.display()))?;
    // UTF-16 without a byte order mark is valid UTF-8.
    if text.contains('\0') {
        return Err(format!("the list '{}' is not text in UTF-8", path.display()).into());
    }
    let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']).map(str::trim);
    Ok(lines.filter(|line| !line.is_empty()).map(str::to_owned).collect())
}
