//! Helpers for tests with RabbitMQ and PostgreSQL.
#![allow(dead_code)] // Each test binary uses only some of them.

use std::{
    env,
    process::{Command, Stdio},
    time::Duration,
};

use postrider_testkit::{nats::Server, rabbitmq::Management};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command as AsyncCommand},
    task::spawn_blocking,
    time::{sleep, timeout},
};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Protocol {
    Amqp091,
    Amqp10,
    Nats,
    Postgres,
}

/// A virtual host for one test. Its name is also the user and password of the program under test.
///
/// On PostgreSQL, it is a database, and users are told apart by the names of their connections. On NATS, it is a server.
pub(crate) struct VirtualHost {
    name: String,
    protocol: Protocol,
    broker: &'static str,
    nats: Option<Server>,
}

impl VirtualHost {
    pub(crate) async fn new(protocol: Protocol) -> Self {
        Self::new_on(protocol, "").await
    }

    /// `broker` is the suffix of the broker's environment variables.
    pub(crate) async fn new_on(protocol: Protocol, broker: &'static str) -> Self {
        let name = format!("test-{}", postrider::core::Env::system().new_id());
        let host = Self { name, protocol, broker, nats: None };
        if matches!(protocol, Protocol::Nats) {
            return Self { nats: Some(Server::start("").await), ..host };
        }
        if matches!(protocol, Protocol::Postgres) {
            administer(&format!(r#"create database "{}""#, host.name)).await;
            return host;
        }
        let management = host.management();
        management.make_virtual_host(&host.name).await.expect("a virtual host");
        management.make_user(&host.name).await.expect("a user");
        for user in [&host.name, "guest"] {
            management.permit(user, &host.name, true).await.expect("permissions");
        }
        host
    }

    fn management(&self) -> Management {
        Management::new(&variable(&format!("POSTRIDER_AMQP_MANAGEMENT_URL{}", self.broker)))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the URL for a user with its name as password.
    pub(crate) fn url(&self, user: &str) -> String {
        self.url_for(self.protocol, user)
    }

    pub(crate) fn url_for(&self, protocol: Protocol, user: &str) -> String {
        let (scheme, name) = match protocol {
            Protocol::Amqp091 => ("amqp", "POSTRIDER_AMQP_URL"),
            Protocol::Amqp10 => ("amqp10", "POSTRIDER_AMQP10_URL"),
            Protocol::Nats => return self.nats.as_ref().expect("a server").url(),
            Protocol::Postgres => {
                return format!("{}?application_name={user}", database_url(&self.name));
            }
        };
        let url = variable(&format!("{name}{}", self.broker));
        let (_, host) = url.rsplit_once('@').expect("a URL with credentials");
        format!("{scheme}://{user}:{user}@{host}/{}", self.name)
    }

    pub(crate) fn program_url(&self) -> String {
        self.url(&self.name)
    }

    /// Closes the program's connections and returns their number.
    pub(crate) async fn close_connections(&self) -> usize {
        let closing = async {
            loop {
                match self.close_open_connections().await {
                    // The program is reconnecting.
                    0 => sleep(Duration::from_millis(20)).await,
                    count => return count,
                }
            }
        };
        timeout(TIMEOUT, closing).await.expect("the program reconnects")
    }

    async fn close_open_connections(&self) -> usize {
        let name = &self.name;
        if matches!(self.protocol, Protocol::Postgres) {
            let sql = format!(
                "select pg_terminate_backend(pid) from pg_stat_activity
                where datname = '{name}' and application_name = '{name}'"
            );
            return administer(&sql).await;
        }
        let count = self.management().connections(name).await.expect("the management API").len();
        if count > 0 {
            self.management().close_all(name).await.expect("the management API");
        }
        count
    }

    pub(crate) async fn remove(self) {
        if self.nats.is_some() {
            return;
        }
        if matches!(self.protocol, Protocol::Postgres) {
            administer(&format!(r#"drop database "{}" with (force)"#, self.name)).await;
            return;
        }
        self.management().remove_user(&self.name).await.expect("user removed");
        self.management().remove_virtual_host(&self.name).await.expect("virtual host removed");
    }
}

/// Starts a program that serves until it is killed, and waits until it is ready.
pub(crate) async fn serve(program: &str, arguments: &[&str]) -> Child {
    wait_until_ready(AsyncCommand::new(program).args(arguments)).await
}

/// As [`serve`], for any command.
pub(crate) async fn wait_until_ready(command: &mut AsyncCommand) -> Child {
    let mut service =
        command.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("the service starts");
    let output = service.stdout.as_mut().expect("its output");
    let ready = async { BufReader::new(output).lines().next_line().await.expect("a line of text") };
    let ready = timeout(TIMEOUT, ready).await.expect("the service is ready");
    assert_eq!(ready.as_deref(), Some("ready"));
    service
}

/// Returns the path of a program in `tests/systems`.
pub(crate) fn system(file: &str) -> String {
    format!("{}/tests/systems/{file}", env!("CARGO_MANIFEST_DIR"))
}

/// Runs a file of `tests/foreign`, which uses the broker at `url`.
pub(crate) async fn run_python(file: &str, url: String, tests: u32) {
    let file = format!("{}/tests/foreign/{file}", env!("CARGO_MANIFEST_DIR"));
    let mut python = Command::new(variable("POSTRIDER_PYTHON"));
    python.arg(file).env("AMQP_URL", url);
    let output = spawn_blocking(move || python.output().expect("Python runs"));
    let output = timeout(TIMEOUT, output).await.expect("the tests end").expect("their output");
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{report}");
    assert!(report.contains(&format!("Ran {tests} tests")), "{report}");
}

pub(crate) fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| {
        panic!("{name} is not set; start a broker with `eval \"$(scripts/brokers up)\"`")
    })
}

/// Creates a database in PostgreSQL, and deletes it after a successful test.
pub(crate) async fn with_database(test: impl AsyncFnOnce(String)) {
    let name = format!("test_{}", postrider::core::Env::system().new_id().simple());
    administer(&format!("create database {name}")).await;
    test(database_url(&name)).await;
    administer(&format!("drop database {name} with (force)")).await;
}

fn database_url(name: &str) -> String {
    let server = variable("POSTRIDER_POSTGRES_URL");
    let (address, _) = server.rsplit_once('/').expect("a URL with a database");
    format!("{address}/{name}")
}

/// Runs a statement outside the database of the test, and returns the number of its rows.
async fn administer(sql: &str) -> usize {
    let client = sql_client(&variable("POSTRIDER_POSTGRES_URL")).await;
    client.query(sql, &[]).await.expect("the command succeeds").len()
}

pub(crate) async fn sql_client(url: &str) -> tokio_postgres::Client {
    let (client, connection) =
        tokio_postgres::connect(url, tokio_postgres::NoTls).await.expect("a connection");
    tokio::spawn(connection);
    client
}
