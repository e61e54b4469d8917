//! Names for spans and labels, of which there must be few.

use std::borrow::Cow;

use postrider_core::Transport;
use uuid::Uuid;

/// The length of an ID in the name of a queue.
pub(super) const ID_BYTES: usize = 36;

/// The value of `messaging.system`.
#[derive(Debug, Clone)]
#[cfg_attr(not(any(feature = "metrics", feature = "opentelemetry")), allow(dead_code))]
pub(crate) struct System(pub(super) Cow<'static, str>);

impl System {
    pub(crate) fn of(transport: &dyn Transport) -> Self {
        Self(transport.messaging_system())
    }
}

/// For work that comes from a store, not from a broker.
impl Default for System {
    fn default() -> Self {
        Self("postrider".into())
    }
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
    fn replaces_ids_in_any_position() {
        let id = "01890a5d-ac96-774b-bcce-b302099a8057";
        for template in ["{id}", "rates.{id}", "{id}.rates", "ä{id}ö{id}", "ä", "", "a-b"] {
            assert_eq!(without_ids(&template.replace("{id}", id)), template);
        }
        let no_id = "äöüß-".repeat(9);
        assert_eq!(without_ids(&no_id), no_id);
    }
}
