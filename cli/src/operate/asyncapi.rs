use clap::Args;
use serde_json::Value;

use super::{admin, output};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Address of the service's admin endpoint, such as 127.0.0.1:8080
    address: String,
}

pub(crate) fn run(Arguments { address }: &Arguments) -> Result<String> {
    let document = serde_json::from_str::<Value>(&admin::read(address, "asyncapi")?).ok();
    match document.filter(|document| document["asyncapi"].is_string()) {
        Some(document) => output::json(&document),
        None => Err(format!("{address} has not sent an AsyncAPI document").into()),
    }
}
