use postrider_core::{Result, Topology};
use serde_json::{Value, json};

use crate::{
    export::Export,
    names::Names,
    streams::{SHARED, limit, queue_config, shared_config},
    url::Url,
};

/// Returns the streams that a topology needs, as a JSON list of their configurations. It includes the shared streams.
///
/// It does not connect. The URL gives the namespace, `max_bytes`, and `replicas`, which is 3 by default. `nats stream add --config`
/// takes each configuration, and Terraform and NACK have the same settings.
///
/// # Errors
///
/// `Invalid` if the URL is.
pub fn definitions(topology: &Topology, url: &str) -> Result<String> {
    let url = Url::parse(url)?;
    let names = Names::new(&url.namespace);
    let exports =
        topology.exchanges.iter().filter_map(|it| Some(Export::of_exchange(&it.name)?.queue()));
    let mut queues: Vec<_> =
        topology.queues.iter().filter(|it| !it.exclusive).cloned().chain(exports).collect();
    queues.sort_by(|a, b| a.name.cmp(&b.name));
    queues.dedup_by(|a, b| a.name == b.name);
    let shared = SHARED.map(|it| (names.stream(it), shared_config(&names, it)));
    let queues = queues.iter().map(|it| (names.queue_stream(&it.name), queue_config(&names, it)));
    let complete = |(name, mut own): (String, Value)| {
        url.max_bytes.into_iter().for_each(|bytes| limit(&mut own, bytes));
        let mut config = json!({
            "name": name, "num_replicas": url.replicas.unwrap_or(3), "storage": "file", "retention": "limits", "discard": "old",
            "max_age": 0, "max_bytes": -1, "max_consumers": -1, "max_msgs": -1,
        });
        for (setting, value) in
            own.as_object().into_iter().flatten().filter(|it| it.0 != "metadata")
        {
            config[setting] = value.clone();
        }
        // The server adds this itself, except for tools that ask it to be pedantic.
        if config["allow_msg_schedules"] == true {
            config["allow_rollup_hdrs"] = json!(true);
        }
        config
    };
    Ok(format!("{:#}\n", shared.into_iter().chain(queues).map(complete).collect::<Value>()))
}
