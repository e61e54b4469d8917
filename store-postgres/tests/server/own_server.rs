//! A PostgreSQL server in a temporary folder, for tests that stop, promote or configure it.
#![allow(dead_code)] // Each test binary uses only some of it.

use std::{
    env, fs,
    net::TcpListener,
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use postrider_testkit::wait::eventually_async;
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

pub(crate) struct OwnServer {
    folder: TempDir,
    pub(crate) port: u16,
    /// Stops the server when its input ends, so also if the test is killed.
    guard: Child,
}

impl OwnServer {
    /// Starts an empty server without TLS.
    pub(crate) fn primary() -> Self {
        let server = Self::new();
        let options =
            ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"];
        run(server.command("initdb").args(options));
        server.start()
    }

    /// Starts a standby of this server.
    pub(crate) fn standby(&self) -> Self {
        let standby = Self::new();
        let options = [
            "--pgdata=data",
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
            "--dbname",
        ];
        run(standby.command("pg_basebackup").args(options).arg(self.url()));
        standby.start()
    }

    /// Starts a standby without which this server confirms no commit.
    pub(crate) async fn synchronous_standby(&self) -> Self {
        let standby = self.standby();
        self.set("synchronous_standby_names", "*").await;
        self.wait_until("exists (select from pg_stat_replication where sync_state = 'sync')").await;
        standby
    }

    pub(crate) fn url(&self) -> String {
        url_of(&[self.port])
    }

    pub(crate) async fn connect(&self) -> Client {
        let (client, connection) = tokio_postgres::connect(&self.url(), NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }

    /// Changes a setting of all sessions.
    pub(crate) async fn set(&self, name: &str, value: &str) {
        let client = self.connect().await;
        client.batch_execute(&format!("alter system set {name} = '{value}'")).await.unwrap();
        client.batch_execute("select pg_reload_conf()").await.unwrap();
        self.wait_until(&format!("current_setting('{name}') = '{value}'")).await;
    }

    pub(crate) async fn wait_until(&self, condition: &str) {
        let (client, sql) = (self.connect().await, format!("select where {condition}"));
        let is_met = async || (condition, client.query_opt(&sql, &[]).await.unwrap().is_some());
        eventually_async(is_met, |(_, is_met)| *is_met).await;
    }

    /// Writes a file of the data folder.
    pub(crate) fn write(&self, name: &str, contents: &[u8]) {
        let path = self.folder.path().join("data").join(name);
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        give_to_server(&path);
    }

    /// Ends the server without a checkpoint, and without waiting for its standby.
    pub(crate) fn crash(&self) {
        run(self.command("pg_ctl").args(["stop", "--mode=immediate"]));
    }

    /// Starts the server again after a crash, with the same port.
    pub(crate) fn restart(&self) {
        run(self.command("pg_ctl").args(["restart", "--log=log"]));
    }

    pub(crate) fn promote(&self) {
        run(self.command("pg_ctl").arg("promote"));
    }

    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        give_to_server(folder.path());
        let mut guard = command(folder.path(), "/bin/sh");
        guard
            .args(["-c", r#"read -r _; "$0" stop --mode=immediate"#])
            .arg(programs().join("pg_ctl"));
        guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        Self { guard: guard.spawn().unwrap(), folder, port: 0 }
    }

    fn start(mut self) -> Self {
        // Another process may take the port first.
        for _ in 0..5 {
            self.port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            let options = format!(
                "-c listen_addresses=127.0.0.1 -c port={} -c unix_socket_directories= -c max_connections=200",
                self.port
            );
            let mut start = self.command("pg_ctl");
            if start.args(["start", "--log=log", "-o", &options]).output().unwrap().status.success()
            {
                return self;
            }
        }
        panic!(
            "PostgreSQL does not start: {:?}",
            fs::read_to_string(self.folder.path().join("log"))
        );
    }

    fn command(&self, program: &str) -> Command {
        command(self.folder.path(), programs().join(program))
    }
}

impl Drop for OwnServer {
    fn drop(&mut self) {
        // Waiting closes the input.
        let _stopped = self.guard.wait();
    }
}

fn command(folder: &Path, program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    command.current_dir(folder).env("PGDATA", folder.join("data"));
    if let Some((user, group)) = account() {
        command.uid(user).gid(group);
    }
    command
}

/// Returns a URL with a host for each port.
pub(crate) fn url_of(ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("postgres://postgres@{}/postgres", hosts.join(","))
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the folder with the programs of the newest version, as `scripts/brokers` chooses it.
fn programs() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut folders: Vec<_> = versions.map(|version| version.path().join("bin")).collect();
    folders.sort_by(|a, b| b.cmp(a));
    folders.splice(..0, env::var_os("POSTRIDER_POSTGRES_PROGRAMS").map(PathBuf::from));
    folders.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    let folder = folders.into_iter().find(|folder| folder.join("initdb").exists());
    folder
        .expect("PostgreSQL is not installed; as root on Debian, run scripts/brokers up --postgres")
}

/// Returns the user and the group of the server if this process runs as root, which PostgreSQL refuses.
fn account() -> Option<(u32, u32)> {
    let id = |arguments: &[&str]| run(Command::new("id").args(arguments)).trim().parse().unwrap();
    (id(&["-u"]) == 0).then(|| (id(&["-u", "postgres"]), id(&["-g", "postgres"])))
}

fn give_to_server(path: &Path) {
    if let Some((user, group)) = account() {
        chown(path, Some(user), Some(group)).unwrap();
    }
}
