//! Operates `postrider console` in headless Chromium.

use std::{env, fs, path::Path, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::drills::{
    chromium::Chromium,
    nginx::{HOST, Nginx},
    process::Process,
    wait::{promptly, until, with_all},
};

/// The key of an element's ID, from the standard that `chromedriver` implements.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

pub(crate) const READ_TOKEN: &str = "a-token-for-reading";

pub(crate) struct Browser {
    window: Chromium,
    _console: Process,
    nginx: Nginx,
}

fn url(nginx: &Nginx, page: &str) -> String {
    format!("https://{HOST}:{}/postrider/{page}", nginx.address.port())
}

impl Browser {
    /// Starts the console behind nginx, and signs in with the token that it prints.
    pub(crate) fn open(mut tool: Command) -> Self {
        block_in_place(|| {
            tool.args([
                "console",
                "--bind",
                "127.0.0.1:0",
                "--base-path",
                "/postrider",
                "--allow-host",
                HOST,
            ]);
            tool.env("POSTRIDER_CONSOLE_READ_TOKEN", READ_TOKEN);
            let (_console, link) = Process::start(tool, "http://");
            let (console, query) =
                link.trim_start_matches("http://").split_once("/postrider/").expect("a link");
            let nginx = Nginx::start(console);
            let names = format!("MAP {HOST} {}, MAP * ~NOTFOUND", nginx.address.ip());
            Self { window: Chromium::open(&names, &url(&nginx, query)), _console, nginx }
        })
    }

    pub(crate) async fn follow_link_from_a_chat(&self, page: &str) {
        let chat =
            format!("data:text/html,<main><a href='{}'>Look</a></main>", url(&self.nginx, page));
        block_in_place(|| self.window.post("/url", &json!({ "url": chat }))).unwrap();
        self.click("Look").await;
    }

    fn text(&self) -> String {
        self.window.script("return document.querySelector('main').innerText")
    }

    /// Repeats the actions if the page is not ready, or replaces the element meanwhile.
    async fn act(&self, xpath: &str, actions: &[(&str, Value)]) {
        let attempt = || {
            let found =
                self.window.post("/element", &json!({ "using": "xpath", "value": xpath }))?;
            let element = found[ELEMENT].as_str().expect("an ID");
            let act = |(action, body): &(&str, Value)| {
                self.window.post(&format!("/element/{element}/{action}"), body).map(drop)
            };
            actions.iter().try_for_each(act)
        };
        until(async || block_in_place(attempt).map_err(|error| error + "\n" + &self.text())).await;
    }

    /// Clicks the first link or button whose text contains this one.
    pub(crate) async fn click(&self, text: &str) {
        let xpath =
            format!("//main//*[self::a or self::button or self::summary][contains(., '{text}')]");
        self.click_at(&xpath).await;
    }

    pub(crate) async fn click_at(&self, xpath: &str) {
        self.act(xpath, &[("click", json!({}))]).await;
    }

    pub(crate) async fn confirm(&self) {
        self.click_at("//*[contains(@class, 'prompt')]//button[contains(@class, 'danger')]").await;
    }

    pub(crate) async fn go_to_overview(&self) {
        self.click_at("//nav//a[contains(., 'Overview')]").await;
    }

    /// Replaces a text in the page's text area, by typing.
    pub(crate) async fn edit(&self, old: &str, new: &str) {
        let value = "return document.querySelector('textarea').value";
        let text =
            until(async || with_all(self.window.script(value), &[old])).await.replace(old, new);
        self.act("//textarea", &[("clear", json!({})), ("value", json!({ "text": text }))]).await;
    }

    /// Waits until the page's text area is visible, and has this text.
    pub(crate) async fn has_draft(&self, text: &str) {
        let value = "const area = document.querySelector('textarea'); return area?.checkVisibility() ? area.value : ''";
        until(async || with_all(self.window.script(value), &[text])).await;
    }

    /// Presses the browser's own button.
    pub(crate) fn go_back(&self) {
        block_in_place(|| self.window.post("/back", &json!({}))).unwrap();
    }

    /// Waits until the browser has held back a form with this message.
    pub(crate) async fn refuses_input(&self, text: &str) {
        let message =
            "return document.querySelector('main :is(input, textarea):invalid').validationMessage";
        until(async || with_all(self.window.script(message), &[text])).await;
    }

    pub(crate) fn offers(&self, button: &str) -> bool {
        let visible = "return [...document.querySelectorAll('main button')].filter((it) => it.checkVisibility()).map((it) => it.innerText).join('|')";
        self.window.script(visible).split('|').any(|it| it == button)
    }

    pub(crate) async fn fill(&self, field: &str, text: &str) {
        let actions = [("clear", json!({})), ("value", json!({ "text": text }))];
        self.act(&format!("//main//input[@name = '{field}']"), &actions).await;
    }

    /// Selects the option whose text contains this one.
    pub(crate) async fn choose(&self, text: &str) {
        self.click_at(&format!("//main//option[contains(., '{text}')]")).await;
    }

    pub(crate) async fn shows(&self, texts: &[&str]) -> String {
        until(async || with_all(self.text(), texts)).await
    }

    /// Waits until the page has `texts`, and no longer has `gone`.
    pub(crate) async fn shows_no(&self, gone: &str, texts: &[&str]) {
        until(async || {
            let seen = with_all(self.text(), texts)?;
            if seen.contains(gone) { Err(format!("{gone:?} in:\n{seen}")) } else { Ok(()) }
        })
        .await;
    }

    /// As [`shows`](Self::shows), and saves a screenshot if the environment names a folder.
    pub(crate) async fn shows_page(&self, name: &str, texts: &[&str]) -> String {
        let seen = self.shows(texts).await;
        if let Some(folder) = env::var_os("POSTRIDER_DRILL_SCREENSHOTS") {
            let url = format!("{}/screenshot", self.window.session);
            let mut response = block_in_place(|| self.window.agent.get(url).call()).unwrap();
            let answer: Value = serde_json::from_reader(response.body_mut().as_reader()).unwrap();
            let image = BASE64_STANDARD.decode(answer["value"].as_str().unwrap()).unwrap();
            fs::write(Path::new(&folder).join(format!("{name}.png")), image).unwrap();
        }
        seen
    }

    /// The overview must show it without a reload. The row of `part` must then have nothing green.
    pub(crate) async fn shows_problem(&self, part: &str, texts: &[&str]) {
        let script = format!(
            "const green = document.getElementById('part-billing/{part}').querySelectorAll('.ok').length;
            return `${{green}} green: ${{document.querySelector('#problems').innerText}}`"
        );
        let seen =
            promptly(&format!("{texts:?}"), async || with_all(self.window.script(&script), texts))
                .await;
        assert!(seen.starts_with("0 green"), "{seen}");
    }

    pub(crate) async fn shows_no_problem(&self) {
        let script =
            "return document.querySelector('#healthy') ? 'healthy' : document.body.innerText";
        promptly("no problem", async || {
            Some(self.window.script(script)).filter(|it| it != "healthy").map_or(Ok(()), Err)
        })
        .await;
    }
}
