//! Runs the program of a step, and sends it the requests of its page.

use std::{
    env,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    thread::sleep,
    time::Duration,
};

use postrider::core::Env;

const TIMEOUT: Duration = Duration::from_secs(60);

const IS_CHILD: &str = "POSTRIDER_TUTORIAL_PROCESS";

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Returns a command that runs only the `main` of the step in `module`. `launcher` is put in front of it.
pub(crate) fn program(module: &str, launcher: &[&str]) -> Command {
    let (executable, test) = (env::current_exe().unwrap(), format!("{module}::answers_as_shown"));
    let words =
        [launcher, &[executable.to_str().unwrap(), "--nocapture", "--exact", &test]].concat();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).envs([(IS_CHILD, "yes"), ("ADDRESS", "127.0.0.1:0")]);
    command.env_remove("BROKER").env_remove("STORE").stdout(Stdio::piped());
    command
}

pub(crate) fn run_step(module: &str, main: fn() -> anyhow::Result<()>, page: &str) {
    if env::var_os(IS_CHILD).is_some() {
        return main().unwrap();
    }
    let (_crate, module) = module.split_once("::").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server(program(module, &[]).current_dir(&folder).spawn().unwrap());
    let mut printed = BufReader::new(server.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let address = printed.find_map(|line| Some(line.split_once("listening on ")?.1.to_owned()));
    assert!(printed.any(|line| line.contains("service started") && line.contains("shop")));
    for (command, expected) in page.lines().zip(page.lines().skip(1)) {
        if let Some(command) = command.strip_prefix("$ ") {
            let request = command.strip_prefix("curl localhost:3000").unwrap();
            check(&format!("http://{}{request}", address.as_ref().unwrap()), expected);
        }
    }
}

/// Repeats a GET, because a reader types more slowly than messages travel.
fn check(request: &str, expected: &str) {
    let options = ureq::config::Config::builder().http_status_as_error(false).proxy(None);
    let client = options.timeout_global(Some(TIMEOUT)).build().new_agent();
    if let Some((url, body)) = request.split_once(" --json ") {
        let sent = client.post(url).content_type("application/json").send(body.trim_matches('\''));
        return assert_eq!(sent.unwrap().body_mut().read_to_string().unwrap(), expected);
    }
    let deadline = Env::system().deadline(TIMEOUT);
    loop {
        let answer = client.get(request).call().unwrap().body_mut().read_to_string().unwrap();
        if answer == expected {
            return;
        }
        assert!(Env::system().now() < deadline, "{request}: {answer}");
        sleep(Duration::from_millis(20));
    }
}
