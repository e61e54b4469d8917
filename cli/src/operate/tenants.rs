use clap::{Args, Subcommand};
use postrider::store::{Tenant, TenantInfo, Tenants};

use super::{
    connection::StoreOption,
    output::{self, printable, table},
};
use crate::Result;

/// Stands for the work without a tenant, whose name is empty.
const NONE: &str = "(none)";

#[derive(Args)]
pub(crate) struct TenantOption {
    /// Only this tenant: a virtual host, such as /, followed by : and the prefix if there is one
    #[arg(long, global = true)]
    tenant: Option<String>,
}

impl TenantOption {
    pub(crate) fn get(&self) -> Option<Tenant> {
        self.tenant.as_deref().map(parse)
    }
}

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    store: StoreOption,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the virtual hosts and prefixes that use the store, with their waiting work
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Give the sagas, messages, schedules, tasks and idempotency keys of a tenant to another one
    Reassign {
        /// The tenant as `list` prints it, or '(none)'
        from: String,
        /// The virtual host, such as /, followed by : and the prefix if there is one
        to: String,
        /// Also if the first tenant has run within the last minute
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn run(Arguments { store, command }: Arguments) -> Result<String> {
    let tenants = Tenants::new(&store.open().await?);
    let listed = tenants.list().await?;
    match command {
        Command::List { json: true } => output::json(&listed),
        Command::List { json: false } => {
            Ok(table(["TENANT", "STATE", "MESSAGES", "SAGAS", "LAST SEEN"], listed.iter().map(row)))
        }
        Command::Reassign { from, to, force } => {
            let [old, new] = [&from, &to].map(|name| parse(name));
            let find = |tenant: &Tenant| listed.iter().find(|info| info.tenant == *tenant);
            if !force && find(&old).is_some_and(|info| info.is_running) {
                let advice = "stop its programs and wait, or add --force";
                return Err(format!("'{from}' has run within the last minute; {advice}").into());
            }
            let moved = tenants.reassign(&old, &new).await?;
            let mut text = format!("{moved} sagas and messages reassigned\n");
            if find(&old).is_none() && moved == 0 {
                text += &format!("No work of '{}' is listed. Check the name.\n", printable(&from));
            }
            if !find(&new).is_some_and(|info| info.is_running) {
                text += &format!("They wait until a program of '{}' runs.\n", printable(&to));
            }
            Ok(text)
        }
    }
}

fn parse(name: &str) -> Tenant {
    if name == NONE { Tenant::default() } else { Tenant::named(name) }
}

fn row(info: &TenantInfo) -> [String; 5] {
    let (name, state) = match (info.tenant.as_str(), info.is_running) {
        ("", _) => (NONE, ""),
        (name, true) => (name, "running"),
        (name, false) => (name, "absent"),
    };
    let last_seen = info.last_seen.map(|time| time.format("%F %T UTC").to_string());
    let (messages, sagas) = (info.messages.to_string(), info.sagas.to_string());
    [name.to_owned(), state.to_owned(), messages, sagas, last_seen.unwrap_or_default()]
}
