//! Random messages that all brokers can carry.

use std::{borrow::Cow, env, thread, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Capabilities, Env, HeaderValue, Message};

const SEED: &str = "POSTRIDER_COPIES_SEED";

/// Prints its seed if the test fails.
pub(super) struct Random {
    seed: u64,
    env: Env,
}

impl Random {
    pub(super) fn new() -> Self {
        let seed = match env::var(SEED).as_deref() {
            Ok("new") => Env::system().random(),
            Ok(seed) => seed.parse().expect("the seed is a number or 'new'"),
            Err(_) => 1,
        };
        Self { seed, env: Env::simulated(seed) }
    }

    pub(super) fn below(&self, limit: u32) -> u32 {
        u32::try_from(self.env.random() % u64::from(limit)).unwrap()
    }

    fn maybe<T>(&self, value: T) -> Option<T> {
        (self.below(3) > 0).then_some(value)
    }

    pub(super) fn text(&self, max_chars: u32) -> Cow<'static, str> {
        let pick = |_| ['a', 'Z', '7', '/', '%', ' ', 'é', '世'][self.below(8) as usize];
        (0..=self.below(max_chars)).map(pick).collect()
    }

    /// In the future, and in whole seconds for AMQP 0.9.1.
    fn time(&self) -> DateTime<Utc> {
        DateTime::from_timestamp(4_000_000_000 + i64::from(self.below(1_000_000)), 0).unwrap()
    }

    fn value(&self, levels: u32) -> HeaderValue {
        let items = 0..self.below(4);
        match self.below(if levels > 1 { 10 } else { 8 }) {
            0 | 1 => HeaderValue::Null,
            2 => (self.below(2) == 0).into(),
            3 => self.env.random().cast_signed().into(),
            4 => (f64::from(self.below(1_000_000)) / 64.0).into(),
            5 => HeaderValue::Text(self.text(200)),
            6 => Bytes::copy_from_slice(&self.env.random().to_be_bytes()).into(),
            7 => self.time().into(),
            8 => HeaderValue::List(items.map(|_| self.value(levels - 1)).collect()),
            _ => HeaderValue::Map(items.map(|n| (n.to_string(), self.value(levels - 1))).collect()),
        }
    }

    /// Returns a message with the ID `number`. Its body is both a task and an event without a type.
    pub(super) fn message(&self, number: usize, capabilities: &Capabilities) -> Message {
        let body = format!(r#"{{"type":"job","params":{{"number":{number}}},"data":[1]}}"#);
        let mut message = Message::new(body).with_message_id(number.to_string());
        message.correlation_id = self.maybe(self.text(40));
        message.causation_id = self.maybe(self.text(400));
        message.key = self.maybe(self.text(400));
        message.reply_to = self.maybe(self.text(10));
        message.app_id = self.maybe(self.text(40));
        message.content_type = self.maybe("application/json".into());
        message.content_encoding = self.maybe("utf-8".into());
        message.message_type = self.maybe("order.created".into());
        message.timestamp = self.maybe(self.time());
        message.deadline = self.maybe(self.time());
        message.priority = self.maybe(u8::try_from(self.below(10)).unwrap());
        message.ttl = self.maybe(Duration::from_secs(3_600));
        let levels = if capabilities.nested_headers { 3 } else { 1 };
        for n in 0..self.below(5) {
            message.headers.set(self.text(10), self.value(levels));
            message.headers.set(format!("x-{n}"), self.value(3));
        }
        message
    }
}

impl Drop for Random {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("to repeat this test, set {SEED}={}", self.seed);
        }
    }
}
