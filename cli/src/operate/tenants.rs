use clap::{Args, Subcommand};
use postrider::{
    operations::Proposal,
    store::{Tenant, TenantInfo, Tenants},
};

use super::{
    connection::StoreOption,
    consent::Consent,
    output::{self, printable, table},
    services::Services,
    tenant_option::{NONE, parse},
};
use crate::Result;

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
    /// Let another tenant use the store. It shares all entities, views and keys with the others
    Add {
        /// The virtual host, such as /, followed by : and the prefix if there is one
        name: String,
    },
    /// Make the broker that of its tenant. Programs on the earlier broker no longer start
    SwitchBroker {
        /// The tenant, if its programs set `Defaults::tenant`. Default: that of --broker and --prefix
        name: Option<String>,
        #[command(flatten)]
        services: Services,
        /// Also if the tenant has run within the last minute
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Replace a tenant by another one, which gets its sagas, messages, schedules, tasks and idempotency keys
    Reassign {
        /// The tenant as `list` prints it, or '(none)'
        from: String,
        /// The virtual host, such as /, followed by : and the prefix if there is one
        to: String,
        /// Also if the first tenant has run within the last minute
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(crate) async fn run(Arguments { store, command }: Arguments) -> Result<String> {
    let tenants = Tenants::new(&store.open_any().await?);
    // A list counts all waiting work.
    let listed =
        if matches!(command, Command::Add { .. }) { Vec::new() } else { tenants.list().await? };
    let find = |tenant: &Tenant| listed.iter().find(|info| info.tenant == *tenant);
    let check_stopped = |tenant: &Tenant, force: bool| -> Result<()> {
        if !force && find(tenant).is_some_and(|info| info.is_running) {
            return Err(format!("'{tenant}' has run within the last minute; stop its programs and wait, or add --force").into());
        }
        Ok(())
    };
    match command {
        Command::List { json: true } => output::json(&listed),
        Command::List { json: false } => {
            Ok(table(["TENANT", "STATE", "MESSAGES", "SAGAS", "LAST SEEN"], listed.iter().map(row)))
        }
        Command::Add { name } => {
            tenants.add(&parse(&name)).await?;
            Ok(format!("'{}' may use the store\n", printable(&name)))
        }
        Command::SwitchBroker { name, services, force, consent } => {
            let switching = services.with(async |broker, _| {
                let tenant = name.as_deref().map_or_else(|| Tenant::of(broker), parse);
                check_stopped(&tenant, force)?;
                let (name, messages) = (printable(tenant.as_str()), find(&tenant).map_or(0, |it| it.messages));
                let question = format!(
                    "switch the tenant '{name}' to {}. Its outbox then goes there, with {messages} waiting messages. What waits on the \
                     earlier broker stays there, also the messages of stored tasks",
                    broker.url()
                );
                let tenant = consent.confirm(&question, Proposal::listing([&name]).of(&tenant))?;
                tenants.switch_broker(tenant, broker).await?;
                Ok(format!("'{name}' now uses this broker\nOn a new broker, events wait until you have started all services and run `postrider messages release`.\nIf tasks waited on the earlier one, run `postrider restore declare broker`, start the services, and run `postrider restore repair`.\n"))
            });
            switching.await
        }
        Command::Reassign { from, to, force, consent } => {
            let [old, new] = [&from, &to].map(|name| parse(name));
            check_stopped(&old, force)?;
            let (sagas, messages) = find(&old).map_or((0, 0), |it| (it.sagas, it.messages));
            let question = format!(
                "replace the tenant '{from}' by '{to}', which gets all its work, now with {sagas} sagas and {messages} messages. Programs of \
                 '{from}' no longer start, and its schedules are deleted if '{to}' has their names. The events of a new tenant wait for \
                 `postrider messages release`"
            );
            consent.confirm(&question, Proposal::listing([&from]).of(()))?;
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
