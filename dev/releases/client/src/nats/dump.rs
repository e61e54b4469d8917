//! Copies the streams of a server to text and back, as a plain client.

use std::{collections::BTreeMap, fmt};

use async_nats::{Client, HeaderMap, Request};
use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, Utc};
use postrider::core::Env;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// All streams of a server. As text, it has a line of JSON for each entry.
#[derive(Debug)]
pub struct Dump(pub Vec<Line>);

/// A stream, or a part of the stream before it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// The configuration of a stream.
    Stream(Value),
    /// A stored message.
    Message {
        /// Its subject.
        subject: String,
        /// Its sequence number and its time in microseconds, which the subjects of other messages can contain.
        place: String,
        /// Its headers.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        headers: BTreeMap<String, String>,
        /// Its body, if that is JSON.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        json: Option<Value>,
        /// Any other body.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        base64: String,
    },
    /// The consumer of the stream.
    Consumer {
        /// Its configuration.
        config: Value,
        /// How many messages it has delivered without receiving an acknowledgement.
        unacknowledged: u64,
    },
}

impl Dump {
    /// Reads the text of a dump.
    ///
    /// # Panics
    ///
    /// If a line is invalid.
    pub fn parse(text: &str) -> Self {
        Self(text.lines().map(|line| serde_json::from_str(line).expect(line)).collect())
    }

    /// Reads a server.
    ///
    /// # Panics
    ///
    /// If a request fails.
    pub async fn of(url: &str) -> Self {
        let (client, mut lines) = (async_nats::connect(url).await.unwrap(), Vec::new());
        let mut streams = list(&client, "STREAM.LIST", "streams").await;
        // Its subjects name the messages of the other streams, so it must be loaded after them.
        streams.sort_by_key(|it| (name(it).ends_with("_returns"), name(it).to_owned()));
        for stream in &streams {
            lines.push(Line::Stream(settings(stream)));
            let mut from = 1;
            while let Some(message) = message_from(&client, name(stream), from).await {
                from = message["seq"].as_u64().unwrap() + 1;
                lines.push(line_of(&message));
            }
            let consumers = format!("CONSUMER.LIST.{}", name(stream));
            lines.extend(list(&client, &consumers, "consumers").await.iter().map(|it| {
                let unacknowledged = it["num_ack_pending"].as_u64().unwrap();
                Line::Consumer { config: settings(it), unacknowledged }
            }));
        }
        Self(lines)
    }

    /// Fills an empty server. All delayed messages become due.
    ///
    /// # Panics
    ///
    /// If a request fails.
    pub async fn load(&self, url: &str) {
        let client = async_nats::connect(url).await.unwrap();
        let (mut stream, mut places) = ("", BTreeMap::new());
        for line in &self.0 {
            match line {
                Line::Stream(config) => {
                    stream = config["name"].as_str().unwrap();
                    succeeded(api(&client, &format!("STREAM.CREATE.{stream}"), config).await);
                }
                Line::Message { subject, place, headers, json, base64 } => {
                    let subject = match subject.rsplit_once('.') {
                        Some((start, end)) if places.contains_key(end) => {
                            format!("{start}.{}", places[end])
                        }
                        _ => subject.clone(),
                    };
                    let other = || BASE64_STANDARD.decode(base64).unwrap();
                    let body = json.as_ref().map_or_else(other, |it| it.to_string().into_bytes());
                    let sequence = publish(&client, subject, headers, body).await;
                    // The server may already have replaced a delayed message.
                    if let Some(stored) = message_from(&client, stream, sequence).await {
                        places.insert(&**place, place_of(&stored));
                    }
                }
                Line::Consumer { config, unacknowledged } => {
                    let path = format!("{stream}.{}", config["name"].as_str().unwrap());
                    let request = json!({ "stream_name": stream, "config": config });
                    succeeded(api(&client, &format!("CONSUMER.CREATE.{path}"), &request).await);
                    deliver_and_return(&client, &path, *unacknowledged).await;
                }
            }
        }
    }
}

impl fmt::Display for Dump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|line| writeln!(f, "{}", serde_json::to_string(line).unwrap()))
    }
}

async fn api(client: &Client, path: &str, request: &Value) -> Value {
    let answer = client.request(format!("$JS.API.{path}"), request.to_string().into()).await;
    serde_json::from_slice(&answer.expect(path).payload).unwrap()
}

#[track_caller]
fn succeeded(answer: Value) -> Value {
    assert!(answer["error"].is_null(), "{answer}");
    answer
}

async fn list(client: &Client, path: &str, key: &str) -> Vec<Value> {
    succeeded(api(client, path, &json!({})).await)[key].as_array().cloned().unwrap_or_default()
}

fn name(info: &Value) -> &str {
    info["config"]["name"].as_str().unwrap()
}

/// Returns a configuration without the settings that are off, and without the notes of the server.
fn settings(info: &Value) -> Value {
    let mut config = info["config"].clone();
    if let Some(metadata) = config["metadata"].as_object_mut() {
        metadata.retain(|name, _| !name.starts_with("_nats."));
    }
    let off = [Value::Null, json!(false), json!(0), json!({})];
    config.as_object_mut().unwrap().retain(|_, value| !off.contains(value));
    config
}

async fn message_from(client: &Client, stream: &str, sequence: u64) -> Option<Value> {
    let request = json!({ "seq": sequence, "next_by_subj": ">" });
    let answer = api(client, &format!("STREAM.MSG.GET.{stream}"), &request).await;
    (answer["error"]["code"] != 404).then(|| succeeded(answer)["message"].take())
}

fn place_of(message: &Value) -> String {
    let time: DateTime<Utc> = message["time"].as_str().unwrap().parse().unwrap();
    format!("{}-{}", message["seq"], time.timestamp_micros())
}

fn line_of(message: &Value) -> Line {
    let text = |key: &str| message[key].as_str().unwrap_or_default();
    let headers = String::from_utf8(BASE64_STANDARD.decode(text("hdrs")).unwrap()).unwrap();
    let headers = headers
        .lines()
        .filter_map(|line| line.split_once(": "))
        // These were conditions of the write.
        .filter(|(name, _)| !name.starts_with("Nats-Expected-"))
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let json = serde_json::from_slice(&BASE64_STANDARD.decode(text("data")).unwrap()).ok();
    Line::Message {
        subject: text("subject").to_owned(),
        place: place_of(message),
        headers: headers.collect(),
        base64: if json.is_some() { "" } else { text("data") }.to_owned(),
        json,
    }
}

/// Returns the sequence number.
async fn publish(
    client: &Client,
    subject: String,
    stored: &BTreeMap<String, String>,
    body: Vec<u8>,
) -> u64 {
    // This time has passed, whatever the clocks of the test and the server show.
    let due = Env::simulated(1).timestamp().to_rfc3339();
    let mut headers = HeaderMap::new();
    for (name, value) in stored {
        let value = match &**name {
            "Nats-Schedule" => format!("@at {due}"),
            "Postrider-Due" => due.clone(),
            _ => value.clone(),
        };
        headers.insert(&**name, value);
    }
    let answer = client.request_with_headers(subject, headers, body.into()).await.unwrap();
    succeeded(serde_json::from_slice(&answer.payload).unwrap())["seq"].as_u64().unwrap()
}

/// Lets the consumer count a delivery of its first messages.
async fn deliver_and_return(client: &Client, consumer: &str, count: u64) {
    let mut replies = Vec::new();
    for _ in 0..count {
        // A message keeps its subject, so only an inbox of its own receives it.
        let request = Request::new().inbox(client.new_inbox()).payload("1".into());
        let next = client.send_request(format!("$JS.API.CONSUMER.MSG.NEXT.{consumer}"), request);
        replies.push(next.await.expect(consumer).reply.expect("a message"));
    }
    for reply in replies {
        client.request(reply, "-NAK".into()).await.unwrap();
    }
}
