//! `postrider console`.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    process::{Child, Stdio},
};

use crate::{fail, run};

pub(crate) struct Console {
    process: Child,
    pub(crate) link: String,
}

impl Console {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let mut tool = crate::tool_without_settings();
        tool.args(["console", "--bind", "127.0.0.1:0"]).args(arguments);
        let mut process = tool.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let link = line.split_whitespace().last().unwrap_or_default().to_owned();
        Self { process, link }
    }

    /// Returns the header `Authorization` with the token of its link.
    pub(crate) fn bearer(&self) -> String {
        format!("Bearer {}", self.link.split_once("?token=").unwrap().1)
    }

    fn log(mut self) -> String {
        self.process.kill().unwrap();
        let mut log = String::new();
        self.process.stderr.take().unwrap().read_to_string(&mut log).unwrap();
        log
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) fn agent() -> ureq::Agent {
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
    config.max_redirects(0).build().into()
}

#[test]
fn prints_a_link_with_a_new_token() {
    let folder = tempfile::tempdir().unwrap();
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    run(&["migrate", "--store", &store]);
    let console = Console::start(&["--store", &store]);
    let (url, token) = console.link.split_once("?token=").unwrap();
    assert_eq!(token.len(), 64);
    assert_eq!(agent().get(url).call().unwrap().status(), 401);
    let signed_in = agent().get(&console.link).call().unwrap();
    let (cookie, _) = signed_in.headers()["set-cookie"].to_str().unwrap().split_once(';').unwrap();
    let page = agent().get(url).header("Cookie", cookie).call().unwrap();
    let page = page.into_body().read_to_string().unwrap();
    assert!(page.contains("Start the console with --broker URL"), "{page}");
}

#[test]
fn logs_changes_and_refusals_but_never_a_given_token() {
    let (folder, token) = (tempfile::tempdir().unwrap(), "the-token-in-the-file");
    let file = folder.path().join("token");
    fs::write(&file, format!("{token}\n")).unwrap();
    // The console also starts with a store that it cannot open.
    let store = format!("sqlite:{}", folder.path().join("missing.db").display());
    let console = Console::start(&["--store", &store, "--token-file", file.to_str().unwrap()]);
    assert!(console.link.ends_with('/'), "{}", console.link);
    assert_eq!(agent().get(&console.link).call().unwrap().status(), 401);

    let resume = format!("{}services/resume?service=a%0A%1B&part=b&token={token}", console.link);
    assert_eq!(agent().post(&resume).send_empty().unwrap().status(), 403);
    let request = agent().post(&resume).header("Authorization", format!("Bearer {token}"));
    assert_eq!(request.send_empty().unwrap().status(), 501);
    let log = console.log();
    assert!(log.contains("request refused client=127.0.0.1 path=/services/resume "), "{log}");
    let change =
        r"change failed client=127.0.0.1 request=/services/resume?service=a\n\u{1b}&part=b ";
    assert!(log.contains(change) && !log.contains(token), "{log}");
}

#[test]
fn explains_wrong_options() {
    assert!(fail(2, &["console"]).contains("add --broker URL"));
    assert!(fail(2, &["console", "--store", "memory:"]).contains("use another store"));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    let options = ["--store", &store, "--token-file", file.to_str().unwrap()];
    let console = [&["console", "--bind", "127.0.0.1:0"], &options[..]].concat();
    assert!(fail(1, &console).contains("cannot read the token from"));
    fs::write(&file, "short").unwrap();
    assert!(fail(1, &console).contains("a token must have 16 to 512"));
}
