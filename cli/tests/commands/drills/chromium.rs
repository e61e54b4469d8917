//! A window of headless Chromium, through `chromedriver`.

use std::process::Command;

use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::process::Process;

pub(crate) struct Chromium {
    pub(crate) agent: ureq::Agent,
    pub(crate) session: String,
    _driver: Process,
}

impl Chromium {
    /// `names` are its rules for resolving hosts.
    pub(crate) fn open(names: &str, url: &str) -> Self {
        let names = format!("--host-resolver-rules={names}");
        let mut driver = Command::new("chromedriver");
        driver.arg("--port=0");
        let (_driver, port) = Process::start(driver, "started successfully");
        let session = format!("http://127.0.0.1:{}/session", port.trim_end_matches('.'));
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let mut window = Self { agent: config.build().into(), session, _driver };
        let arguments = "--headless --disable-gpu --disable-dev-shm-usage --no-proxy-server \
                         --disable-background-networking --window-size=1280,900";
        // The sandbox does not start as root.
        let as_root = Command::new("id")
            .arg("-u")
            .output()
            .is_ok_and(|id| id.stdout == b"0\n")
            .then_some("--no-sandbox");
        let arguments: Vec<_> =
            arguments.split_whitespace().chain([&*names]).chain(as_root).collect();
        let wanted =
            json!({ "acceptInsecureCerts": true, "goog:chromeOptions": { "args": arguments } });
        let created =
            window.post("", &json!({ "capabilities": { "alwaysMatch": wanted } })).unwrap();
        window.session += &format!("/{}", created["sessionId"].as_str().unwrap());
        window.post("/url", &json!({ "url": url })).unwrap();
        window
    }

    pub(crate) fn post(&self, path: &str, body: &Value) -> Result<Value, String> {
        let request = self.agent.post(format!("{}{path}", self.session));
        let mut response = request.content_type("application/json").send(body.to_string()).unwrap();
        let mut answer: Value = serde_json::from_reader(response.body_mut().as_reader()).unwrap();
        if response.status().is_success() {
            Ok(answer["value"].take())
        } else {
            Err(answer.to_string())
        }
    }

    pub(crate) fn script(&self, script: &str) -> String {
        let body = json!({ "script": script, "args": [] });
        let result = block_in_place(|| self.post("/execute/sync", &body));
        result.map_or_else(|error| error, |text| text.as_str().unwrap_or_default().to_owned())
    }
}

impl Drop for Chromium {
    /// Chromium would outlive its driver.
    fn drop(&mut self) {
        let _ended = self.agent.delete(&self.session).call();
    }
}
