//! Serves the web console.

use std::{env, fs, net::SocketAddr, path::PathBuf};

use clap::Args;
use postrider::{Defaults, Naming};
use postrider_console::Console;
use tracing_subscriber::util::SubscriberInitExt;

use super::{
    connection::{BrokerOption, StoreOption},
    liveness::Liveness,
    log,
    signals::interrupted,
};
use crate::Result;

const TOKEN_VARIABLE: &str = "POSTRIDER_CONSOLE_TOKEN";
const READ_TOKEN_VARIABLE: &str = "POSTRIDER_CONSOLE_READ_TOKEN";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    broker: BrokerOption,
    #[command(flatten)]
    store: StoreOption,
    /// Prefix of the names of queues and exchanges, if the services have one
    #[arg(long, default_value = "", env = "POSTRIDER_PREFIX")]
    prefix: String,
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT", default_value_t = Console::DEFAULT_ADDRESS)]
    bind: SocketAddr,
    #[arg(
        help = "File with the token that every page needs [default: POSTRIDER_CONSOLE_TOKEN, or else a new one]"
    )]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Host name by which browsers reach the console, besides localhost and IP addresses
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,
    #[arg(
        help = "File with a second token, which can only read [default: POSTRIDER_CONSOLE_READ_TOKEN, or else none]"
    )]
    #[arg(long, value_name = "FILE")]
    read_token_file: Option<PathBuf>,
    /// Refuse all changes, with any token
    #[arg(long)]
    read_only: bool,
    /// Path below which a proxy serves the console, such as /postrider
    #[arg(long, value_name = "PATH")]
    base_path: Option<String>,
    /// Header in which a proxy names its user, for the log of changes. Default: X-Forwarded-User
    #[arg(long, value_name = "NAME")]
    user_header: Option<String>,
}

pub(crate) async fn run(arguments: Arguments) -> Result<String> {
    let Arguments { broker, store, prefix, bind, token_file, allow_host, .. } = arguments;
    let mut console = Console::new().bind(bind).prefix(&prefix);
    console = allow_host.into_iter().fold(console, Console::allow_host);
    console = arguments.base_path.into_iter().fold(console, Console::base_path);
    console = arguments.user_header.into_iter().fold(console, Console::user_header);
    console = load_token(arguments.read_token_file, READ_TOKEN_VARIABLE)?
        .into_iter()
        .fold(console, Console::read_token);
    if arguments.read_only {
        console = console.read_only();
    }
    let liveness = Liveness::new();
    let has_store = store.is_set();
    if has_store {
        store.check()?;
        let liveness = liveness.clone();
        console = console.store_with(move || liveness.clone().open(store.clone()));
    }
    if broker.is_set() {
        let defaults = Defaults::new().naming(Naming::default().prefixed(&prefix));
        let liveness = liveness.clone();
        console = console.transport_with(move || {
            let (connecting, defaults) =
                (liveness.clone().connect(broker.clone()), defaults.clone());
            async move { connecting.await.map(|transport| defaults.on(&transport)) }
        });
    } else if !has_store {
        // Fails with the usual advice.
        broker.connect().await?;
    }
    console = console.live_while(move || liveness.is_live());
    let token = load_token(token_file, TOKEN_VARIABLE)?;
    let is_generated = token.is_none();

    log::to_stderr("postrider_console").init();
    let interrupted = interrupted()?;
    let console = token.into_iter().fold(console, Console::token).start().await?;
    // A token that the operator has chosen outlives this process, so it stays out of its output.
    let link = if is_generated { console.link() } else { console.url() };
    crate::print(&format!("The console runs until Ctrl-C at {link}\n"))?;
    if !console.address().ip().is_loopback() {
        eprintln!("warning: the console has no TLS; use a trusted network or a reverse proxy");
    }
    interrupted.await;
    tokio::select! {
        () = console.stop() => Ok(String::new()),
        () = self::interrupted()? => Err("interrupted while a change was running".into()),
    }
}

fn load_token(file: Option<PathBuf>, variable: &str) -> Result<Option<String>> {
    let Some(file) = file else {
        return Ok(env::var_os(variable).map(|it| it.to_string_lossy().trim().to_owned()));
    };
    let explain = |error| format!("cannot read the token from {}: {error}", file.display());
    Ok(Some(fs::read_to_string(&file).map_err(explain)?.trim().to_owned()))
}
