//! Names for spans and labels, of which there must be few.

use std::{borrow::Cow, sync::Arc};

use postrider_core::Transport;
use uuid::Uuid;

/// The length of an ID in the name of a queue.
pub(super) const ID_BYTES: usize = 36;

/// The broker, as spans and metrics name it.
#[derive(Debug, Clone)]
#[cfg_attr(not(any(feature = "metrics", feature = "opentelemetry")), allow(dead_code))]
pub(crate) struct System {
    pub(super) name: Cow<'static, str>,
    /// The host and the port in its URL.
    pub(super) server: Option<(Arc<str>, Option<u16>)>,
}

impl System {
    pub(crate) fn of(transport: &dyn Transport) -> Self {
        let name = transport.messaging_system();
        let server = server(transport.url()).filter(|_| name != "memory");
        Self { name, server: server.map(|(host, port)| (host.into(), port)) }
    }
}

/// For work that comes from a store, not from a broker.
impl Default for System {
    fn default() -> Self {
        Self { name: "postrider".into(), server: None }
    }
}

/// Returns `None` unless the URL has exactly one host, because the node of a message is unknown otherwise.
fn server(url: &str) -> Option<(&str, Option<u16>)> {
    let authority = url.split_once("://")?.1.split(['/', '?']).next()?;
    let host = authority.rsplit('@').next().filter(|it| !it.contains(','))?;
    let with_port =
        host.rsplit_once(':').and_then(|(host, port)| Some((host, Some(port.parse().ok()?))));
    let (host, port) = with_port.unwrap_or((host, None));
    (!host.is_empty()).then(|| (host.trim_matches(['[', ']']), port))
}

/// Returns the `messaging.operation.type` of an operation.
#[cfg(any(feature = "metrics", feature = "opentelemetry"))]
pub(super) fn type_of(operation: &'static str) -> &'static str {
    if operation == "call" { "send" } else { operation }
}

/// Replaces each ID by `{id}`, so that restarts create no new names.
pub(crate) fn without_ids(name: &str) -> Cow<'_, str> {
    let is_id_at = |start: &usize| {
        // The first hyphen is a cheap test, and this runs for each message.
        name.as_bytes()[start + 8] == b'-'
            && name.get(*start..start + ID_BYTES).is_some_and(|id| Uuid::try_parse(id).is_ok())
    };
    match (0..(name.len() + 1).saturating_sub(ID_BYTES)).find(is_id_at) {
        Some(start) => {
            format!("{}{{id}}{}", &name[..start], without_ids(&name[start + ID_BYTES..])).into()
        }
        None => name.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_only_server_of_a_url() {
        for (url, expected) in [
            ("amqp://shop@rabbit:5672/orders", Some(("rabbit", Some(5672)))),
            ("postgres://db?schema=a:1", Some(("db", None))),
            ("amqp://[::1]:5672", Some(("::1", Some(5672)))),
            ("amqp://[::1]/a@b", Some(("::1", None))),
            ("amqp://a:5672,b:5672", None),
            ("postgres:///orders", None),
        ] {
            assert_eq!(server(url), expected, "{url}");
        }
    }

    #[test]
    fn replaces_ids_in_any_position() {
        let id = "01890a5d-ac96-774b-bcce-b302099a8057";
        for template in ["{id}", "rates.{id}", "{id}.rates", "ä{id}ö{id}", "ä", "", "a-b"] {
            assert_eq!(without_ids(&template.replace("{id}", id)), template);
        }
        let no_id = "äöüß-".repeat(9);
        assert_eq!(without_ids(&no_id), no_id);
    }
}
