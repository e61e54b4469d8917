//! A console on a free port, and a client that behaves like a browser.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_console::{Console, RunningConsole};
use postrider_core::Transport;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::sleep,
};

pub(crate) const TOKEN: &str = "a-token-for-the-tests";

/// Connects to a new in-memory broker.
pub(crate) fn transport() -> Arc<dyn Transport> {
    Arc::new(postrider::inmemory::InMemory::connect("memory://").unwrap())
}

pub(crate) struct Site {
    pub(crate) console: RunningConsole,
    cookie: String,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Site {
    pub(crate) async fn start(console: Console) -> Self {
        Self::start_as_given(console.token(TOKEN)).await
    }

    /// Starts it without a chosen token, unless `console` has one.
    pub(crate) async fn start_as_given(console: Console) -> Self {
        let console = console.bind(([127, 0, 0, 1], 0)).start().await.unwrap();
        let request = console.link().replace(&format!("http://{}", console.address()), "GET ");
        let cookie = send(console.address(), &request, &[], "").await.cookie();
        Self { console, cookie }
    }

    /// The header of a browser that has opened the link.
    pub(crate) fn cookie(&self) -> String {
        self.cookie.clone()
    }

    pub(crate) fn origin(&self) -> String {
        format!("Origin: http://{}", self.console.address())
    }

    /// Sends a request such as `GET /` with these headers, and with `Host` unless it is among them.
    pub(crate) async fn send(&self, request: &str, headers: &[&str], form: &str) -> Reply {
        send(self.console.address(), request, headers, form).await
    }

    /// Follows redirects.
    pub(crate) async fn get(&self, path: &str) -> Reply {
        let reply = self.send(&format!("GET {path}"), &[&self.cookie()], "").await;
        self.follow(reply).await
    }

    /// Submits a form, and follows the redirect.
    pub(crate) async fn post(&self, path: &str, fields: &[(&str, &str)]) -> Reply {
        let field = |(name, value): &(&str, &str)| {
            format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))
        };
        let form = fields.iter().map(field).collect::<Vec<_>>().join("&");
        let reply =
            self.send(&format!("POST {path}"), &[&self.cookie(), &self.origin()], &form).await;
        self.follow(reply).await
    }

    async fn follow(&self, reply: Reply) -> Reply {
        match reply.header("location") {
            Some(location) => Box::pin(self.get(location)).await,
            None => reply,
        }
    }

    /// Submits a form that must ask for a confirmation, and confirms it.
    pub(crate) async fn confirm(&self, path: &str, fields: &[(&str, &str)]) -> Reply {
        self.answer(path, fields, &self.post(path, fields).await).await
    }

    /// Confirms the question that a form has led to.
    pub(crate) async fn answer(
        &self,
        path: &str,
        fields: &[(&str, &str)],
        question: &Reply,
    ) -> Reply {
        assert!(question.body.contains(r#"name="confirmed""#), "{}", question.text());
        let mut fields = [fields, &[("confirmed", "yes")]].concat();
        if question.body.contains(r#"name="selection""#) {
            fields.push(("selection", question.field("selection")));
        }
        self.post(path, &fields).await
    }

    /// Loads a page until it has the text.
    pub(crate) async fn wait_for(&self, path: &str, text: &str) -> Reply {
        for _ in 0..1_200 {
            let page = self.get(path).await;
            if page.text().contains(text) {
                return page;
            }
            sleep(Duration::from_millis(50)).await;
        }
        panic!("{path} lacks {text:?}: {}", self.get(path).await.text());
    }
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Returns the header with which a browser sends the cookie back.
    pub(crate) fn cookie(&self) -> String {
        format!("Cookie: {}", self.header("set-cookie").unwrap().split(';').next().unwrap())
    }

    /// Returns the text of the page without its navigation, with one space for each run of tags and spaces.
    pub(crate) fn text(&self) -> String {
        let html = self.body.split_once(r#"<div class="content">"#).map_or(&*self.body, |it| it.1);
        let html = html.split("</main>").next().unwrap();
        let pieces = html.split('<').map(|it| it.split_once('>').map_or(it, |(_, text)| text));
        let text = pieces.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
        let entities =
            [("&#34;", "\""), ("&#39;", "'"), ("&#60;", "<"), ("&#62;", ">"), ("&#38;", "&")];
        entities.iter().fold(text, |text, (entity, plain)| text.replace(entity, plain))
    }

    /// Returns the value of the first input with this name.
    pub(crate) fn field(&self, name: &str) -> &str {
        let (_, rest) = self.body.split_once(&format!(r#"name="{name}" value=""#)).expect(name);
        rest.split('"').next().unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_has(&self, text: &str) {
        assert!(self.text().contains(text), "no {text:?} in {}: {}", self.status, self.text());
    }
}

pub(crate) async fn send(
    address: SocketAddr,
    request: &str,
    headers: &[&str],
    form: &str,
) -> Reply {
    let mut text = format!("{request} HTTP/1.1\r\nContent-Length: {}\r\n", form.len());
    text.push_str("Content-Type: application/x-www-form-urlencoded\r\n");
    if !headers.iter().any(|header| header.starts_with("Host:")) {
        text.push_str(&format!("Host: {address}\r\n"));
    }
    text.extend(headers.iter().map(|header| format!("{header}\r\n")));
    let mut stream = TcpStream::connect(address).await.unwrap();
    // A refusal may close the connection before the form is written, and reset it after the response.
    let _ = stream.write_all(format!("{text}\r\n{form}").as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").expect("no response");
    Reply { status: head[9..12].parse().unwrap(), head: head.into(), body: body.into() }
}
