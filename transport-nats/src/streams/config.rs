//! The settings of new streams, and those that existing ones need.

use postrider_core::{Overflow, Queue};
use serde_json::{Value, json};

use crate::{
    link::count,
    names::{CLIENTS, DELAYED, LEASES, Names, RETURNS, TOPOLOGY},
    record::Arguments,
};

pub(super) const SECOND: u64 = 1_000_000_000;

/// The limit of a stream with records, if it needs one.
const RECORD_BYTES: u64 = 8 << 20;

pub(crate) fn shared_config(names: &Names, purpose: &str) -> Value {
    let mut config = match purpose {
        TOPOLOGY | CLIENTS => json!({
            "max_msgs_per_subject": 1,
            "discard": "new",
            "allow_msg_ttl": true,
            "republish": { "src": names.subject(format!("{purpose}.>")), "dest": names.subject(format!("changed.{purpose}.>")) },
        }),
        LEASES => json!({ "max_msgs_per_subject": 1, "max_age": 600 * SECOND }),
        RETURNS => {
            json!({ "max_msgs_per_subject": 1, "max_msgs": 250_000, "max_age": 30 * 86_400 * SECOND })
        }
        DELAYED => json!({ "retention": "workqueue", "allow_msg_schedules": true }),
        _ => json!({ "retention": "workqueue", "discard": "new" }),
    };
    config["subjects"] = json!([names.subject(format!("{purpose}.>"))]);
    config
}

pub(crate) fn drops_head(queue: &Queue) -> bool {
    queue.overflow == Overflow::DropHead && queue.max_length.or(queue.max_length_bytes).is_some()
}

/// Returns a limit in bytes that is set only when the queue grows. NATS reserves it at once, and each dead-letter queue has 1 GiB.
pub(crate) fn large_limit(queue: &Queue) -> Option<u64> {
    queue.max_length_bytes.filter(|it| *it >= 256 << 20 && !queue.exclusive)
}

pub(crate) fn queue_config(names: &Names, queue: &Queue) -> Value {
    let limit = |limit: Option<u64>| limit.and_then(|it| i64::try_from(it).ok()).unwrap_or(-1);
    json!({
        "subjects": [names.queue_subject(&queue.name)],
        "retention": "workqueue",
        // Also without a limit, in case an operator adds one.
        "discard": if drops_head(queue) { "old" } else { "new" },
        "max_msgs": limit(queue.max_length),
        "max_bytes": limit(queue.max_length_bytes.filter(|_| large_limit(queue).is_none())),
        "metadata": { "postrider.queue": json!(Arguments::of(queue)).to_string() },
    })
}

/// Limits a new stream to `bytes`, unless it has a lower limit.
pub(crate) fn limit(config: &mut Value, bytes: u64) {
    let own = if config["retention"] == "workqueue" {
        config["max_bytes"].as_u64()
    } else {
        Some(RECORD_BYTES)
    };
    config["max_bytes"] = json!(own.map_or(bytes, |own| own.min(bytes)));
    // At its limit, a stream with schedules can only drop its oldest messages.
    if config["allow_msg_schedules"] == true {
        (config["allow_msg_schedules"], config["discard"]) = (json!(false), json!("new"));
    }
}

/// Whether a stream can drop messages to keep a limit.
pub(crate) fn drops_at_limit(config: &Value) -> bool {
    config["discard"] == "old" && count(&config["max_msgs"]) + count(&config["max_bytes"]) > 0
}

/// Returns a setting that an existing stream must get to work like `wanted`.
pub(crate) fn missing_setting(found: &Value, wanted: &Value) -> Option<String> {
    let is_catalog = wanted["republish"].is_object();
    let mut needed = vec![
        ("/retention", wanted.get("retention").cloned().unwrap_or_else(|| json!("limits"))),
        ("/no_ack", json!(false)),
        ("/sealed", json!(false)),
    ];
    for path in ["/max_msgs_per_subject", "/allow_msg_ttl", "/republish/src", "/republish/dest"] {
        needed.extend(wanted.pointer(path).map(|it| (path, it.clone())));
    }
    if is_catalog {
        needed.extend([("/max_age", json!(0)), ("/republish/headers_only", json!(false))]);
        needed.extend(drops_at_limit(found).then(|| ("/discard", json!("new"))));
    }
    if wanted["max_msgs_per_subject"] == 1 {
        needed.push(("/discard_new_per_subject", json!(false)));
    }
    if !found["subjects"].as_array().is_some_and(|it| it.contains(&wanted["subjects"][0])) {
        return Some(format!("`subjects: {}`", wanted["subjects"]));
    }
    let differs =
        |(path, value): &(&str, Value)| found.pointer(path).unwrap_or(&json!(false)) != value;
    needed
        .into_iter()
        .find(differs)
        .map(|(path, value)| format!("`{}: {value}`", path[1..].replace('/', ".")))
}
