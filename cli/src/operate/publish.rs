use clap::{Args, builder::NonEmptyStringValueParser};
use postrider::EventBus;

use super::{
    json_input,
    services::{Services, check_event_exchange},
};
use crate::Result;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    services: Services,
    /// Type of the event, such as order.created
    #[arg(value_name = "TYPE", value_parser = NonEmptyStringValueParser::new())]
    event_type: String,
    /// The data: JSON, @FILE, or - for the standard input
    #[arg(default_value = "null", allow_negative_numbers = true)]
    json: String,
    /// ID of the aggregate, which is the key of ordered subscriptions
    #[arg(long, value_name = "ID")]
    aggregate: Option<String>,
    /// Version of the event's schema
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    event_version: u32,
}

pub(crate) async fn run(arguments: Arguments) -> Result<String> {
    let Arguments { services, event_type, json, aggregate, event_version } = arguments;
    if event_type.split('.').any(|word| word == "*" || word == "#") {
        return Err(format!(
            "'{event_type}' is a pattern; publish one type, or watch it with `postrider tail`"
        )
        .into());
    }
    let data = json_input::read(&json)?;
    services
        .with(async |transport, naming| {
            check_event_exchange(&**transport, naming).await?;
            let bus = EventBus::builder(transport).source("postrider").connect().await?;
            let id = bus.publish_named(&event_type, event_version, aggregate.as_deref(), &data);
            Ok(format!("{}\n", id.await?))
        })
        .await
}
