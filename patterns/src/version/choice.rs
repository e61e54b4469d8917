//! Chooses among the handlers of one name, by the [rules of this module](super).

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
};

use super::{Tolerance, Versions, versions::names};
use crate::{
    codec::{CodecError, Limits, Payload},
    store::Reach,
};

/// The data of a message, with what selects its handler.
#[derive(Clone, Copy)]
pub(crate) struct Labelled<'a> {
    pub(crate) name: &'a str,
    pub(crate) version: u32,
    pub(crate) data: Payload<'a>,
}

type Trial = Arc<dyn Fn(Payload<'_>) -> Option<CodecError> + Send + Sync>;

/// The [`Versions`] of a handler, without their type.
#[derive(Clone)]
pub(crate) struct Accepts {
    pub(crate) name: String,
    former_names: &'static [&'static str],
    pub(crate) version: u32,
    pub(crate) known: Vec<u32>,
    /// Set for a command with an [entity](crate::Request::ENTITY_TYPE).
    pub(crate) entity_type: Option<&'static str>,
    /// Whether the handler commits all its effects together with its reply.
    pub(crate) is_atomic: bool,
    /// Whether it is atomic, and a run that does not commit has no effect at all, so that a repeat may run it again.
    pub(crate) is_pure: bool,
    pub(crate) reach: Reach,
    trial: Trial,
    has_encoding: OnceLock<bool>,
}

/// The lowest is best: the fewest conversions, and then the current name.
type Rank = (u32, bool);

impl Accepts {
    pub(crate) fn of<T: 'static>(versions: Versions<T>) -> Self {
        Self::named(versions.name.to_owned(), versions)
    }

    pub(crate) fn named<T: 'static>(name: String, versions: Versions<T>) -> Self {
        let (former_names, version) = (versions.former_names, versions.current());
        // A panic happens again in the handler, which reports it.
        let trial: Trial = Arc::new(move |data| {
            catch_unwind(AssertUnwindSafe(|| versions.read(version, data))).ok()?.err()
        });
        let (known, has_encoding) = (versions.known(), OnceLock::new());
        Self {
            name,
            former_names,
            version,
            known,
            entity_type: None,
            is_atomic: false,
            is_pure: false,
            reach: Reach::default(),
            trial,
            has_encoding,
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        names(&self.name, self.former_names)
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.name == name || self.former_names.contains(&name)
    }

    /// Stored keys contain this name, so that they survive a rename.
    pub(crate) fn first_name(&self) -> &str {
        self.former_names.first().copied().unwrap_or(&self.name)
    }

    /// Whether its current version has an [`Encoding`](crate::codec::Encoding).
    pub(crate) fn has_encoding(&self) -> bool {
        *self.has_encoding.get_or_init(|| {
            let error = (self.trial)(Payload::alone(Some("?"), b"", Limits::default()));
            !matches!(error, Some(CodecError::UnknownContentType(_)))
        })
    }

    /// Whether it receives messages that `other` could read too.
    pub(crate) fn outranks(&self, other: &Self, name: &str) -> bool {
        self.rank(name, self.version) < other.rank(name, self.version)
    }

    pub(super) fn rank(&self, name: &str, version: u32) -> Option<Rank> {
        self.known.contains(&version).then(|| (self.version, self.name != name))
    }
}

/// Identifies the handlers of a message. Only an event can have several.
#[derive(Clone, Copy)]
pub(crate) struct Choice {
    /// The version as which the message is read.
    pub(crate) version: u32,
    rank: Option<Rank>,
}

impl Choice {
    /// `handlers` are those with the name of the message. The error is [`CodecError::UnknownVersion`].
    pub(crate) fn among<'a>(
        mut handlers: impl Iterator<Item = &'a Accepts> + Clone,
        Labelled { name, version, data }: Labelled<'_>,
        tolerance: &Tolerance,
    ) -> Result<Self, CodecError> {
        let all = handlers.clone();
        let best = |version| Self {
            version,
            rank: all.clone().filter_map(|it| it.rank(name, version)).min(),
        };
        let exact = best(version);
        if exact.rank.is_some() {
            return Ok(exact);
        }
        let mut known: Vec<_> = all.clone().flat_map(|it| &it.known).copied().collect();
        known.sort_unstable();
        known.dedup();
        match known[..] {
            [] => Ok(exact),
            [only] if handlers.all(|it| (it.trial)(data).is_none()) => {
                tolerance.admit(name, version, only).map(|()| best(only))
            }
            _ => Err(CodecError::UnknownVersion { message_type: name.to_owned(), version, known }),
        }
    }

    pub(crate) fn includes(self, handler: &Accepts, name: &str) -> bool {
        handler.rank(name, self.version) == self.rank
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::Earlier;

    const V1: Versions<u8> = Versions::new("old", &[], 1, Earlier::none);
    const RENAMED: Versions<u8> = Versions::new("new", &["old"], 1, Earlier::none);
    const V2_ALONE: Versions<u8> = Versions::new("old", &[], 2, Earlier::none);
    const V2: Versions<u8> = Versions::new("old", &[], 2, || Earlier::new(V1, |it| it + 1));
    const V3: Versions<u8> = Versions::new("new", &["old"], 3, || Earlier::new(V2, |it| it * 10));

    /// Returns the index of each handler that runs with its value, or the error; and whether there is a notice.
    fn outcome(handlers: &[Versions<u8>], version: u32, body: &str, is_strict: bool) -> String {
        let all: Vec<_> = handlers.iter().copied().map(Accepts::of).collect();
        let (data, tolerance) =
            (Payload::alone(None, body.as_bytes(), Limits::default()), Tolerance::new(is_strict));
        let choice =
            match Choice::among(all.iter(), Labelled { name: "old", version, data }, &tolerance) {
                Ok(choice) => choice,
                Err(error) => return error.to_string(),
            };
        let chosen = (0..all.len()).filter(|index| choice.includes(&all[*index], "old"));
        let runs = chosen.map(|index| {
            format!("{index}={}", handlers[index].read(choice.version, data).unwrap())
        });
        runs.chain(tolerance.notices().iter().map(|_| "notice".to_owned()))
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn only_a_conversion_or_a_former_name_is_outranked() {
        let others = [V1, V2_ALONE, V2, RENAMED].map(Accepts::of);
        assert_eq!(
            others.map(|it| Accepts::of(V1).outranks(&it, "old")),
            [false, false, true, true]
        );
    }

    #[test]
    fn selects_the_handler_with_the_fewest_conversions() {
        for (handlers, version, expected) in [
            (&[V1, V2_ALONE][..], 1, "0=4"),
            (&[V1, V2_ALONE], 2, "1=4"),
            (&[V1, V2, V1], 1, "0=4 2=4"),
            (&[RENAMED, V1], 1, "1=4"),
            (&[RENAMED], 1, "0=4"),
            (&[V3, V2], 1, "1=5"),
            (&[V3], 1, "0=50"),
            (&[V3], 2, "0=40"),
            (&[V2], 3, "no handler for version 3 of 'old', only for version 1 and 2"),
            (&[V2_ALONE, V1], 0, "no handler for version 0 of 'old', only for version 1 and 2"),
        ] {
            for is_strict in [false, true] {
                assert_eq!(outcome(handlers, version, "4", is_strict), expected, "{handlers:?}");
            }
        }
    }

    #[test]
    fn a_lone_version_gets_what_it_can_decode_unless_it_is_strict() {
        assert_eq!(outcome(&[V1, V1], 2, "4", false), "0=4 1=4 notice");
        assert_eq!(outcome(&[V2_ALONE], 1, "4", false), "0=4 notice");
        let refusal = "no handler for version 2 of 'old', only for version 1";
        assert_eq!(outcome(&[V1], 2, "[]", false), refusal);
        assert_eq!(outcome(&[V1], 2, "4", true), refusal);
    }
}
