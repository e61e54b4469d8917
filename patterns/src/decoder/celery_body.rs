//! Reads the body of a Celery task: arguments by position, arguments by name, and the tasks that follow.

use std::{borrow::Cow, fmt, io::Read};

use flate2::bufread::ZlibDecoder;
use serde::{
    Deserialize,
    de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};

use super::{DecodeError, Received, kombu, transcode::Transcoder};
use crate::codec::{Codec, CodecError, Outline};

/// Returns all arguments as one JSON object. `names` are those of the positional ones.
pub(super) fn arguments(received: &Received<'_>, names: &[String]) -> Result<Vec<u8>, DecodeError> {
    let body = inflate(received)?;
    let codec = Codec::of(received.message().content_type.as_deref(), &body)?;
    let body = codec.unpack(&body, received.limits())?;
    let body =
        if codec == Codec::Json { kombu::replace_numbers(&body) } else { Cow::Borrowed(&*body) };
    let output = Transcoder::new(codec, received.limits());
    let mut arguments = Arguments { output, names, positional: 0 };
    let read = codec.parse_seed(&body, Body(&mut arguments));
    if let Ok(Some(part)) = read {
        return Err(
            format!("the task has Celery's '{part}', which only Celery can continue").into()
        );
    }
    let (found, known) = (arguments.positional, names.len());
    if found > known {
        let why = format!(
            "the task has {found} positional arguments, but Celery::parameters names {known}"
        );
        return Err(why.into());
    }
    arguments.output.finish(read.map(drop))
}

fn inflate<'a>(received: &Received<'a>) -> Result<Cow<'a, [u8]>, DecodeError> {
    let (body, limit) = (&received.message().body[..], received.limits().max_body_bytes);
    match received.header("compression") {
        None => Ok(body.into()),
        // Despite its name, this is zlib.
        Some("application/x-gzip") => {
            let mut inflated = Vec::new();
            ZlibDecoder::new(body)
                .take((limit as u64).saturating_add(1))
                .read_to_end(&mut inflated)
                .map_err(|error| format!("invalid zlib: {error}"))?;
            if inflated.len() > limit {
                return Err(CodecError::InflatedTooLarge { limit }.into());
            }
            Ok(inflated.into())
        }
        Some(other) => Err(format!("unsupported compression '{other}'; use gzip or none").into()),
    }
}

/// Writes the arguments, and returns the name of a part of a workflow that is set.
struct Body<'a, 'b>(&'a mut Arguments<'b>);

impl<'de> DeserializeSeed<'de> for Body<'_, '_> {
    type Value = Option<&'static str>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Body<'_, '_> {
    type Value = Option<&'static str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the list [args, kwargs, embed] of Celery's protocol 2")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Self::Value, A::Error> {
        self.0.output.open(b'{');
        parts
            .next_element_seed(Part::Positional(self.0))?
            .ok_or_else(|| Error::invalid_length(0, &self))?;
        parts
            .next_element_seed(Part::Named(self.0))?
            .ok_or_else(|| Error::invalid_length(1, &self))?;
        self.0.output.close(b'}');
        let workflow: Option<Workflow> =
            parts.next_element()?.ok_or_else(|| Error::invalid_length(2, &self))?;
        let Workflow { chain, chord, callbacks, errbacks } = workflow.unwrap_or_default();
        let parts =
            [("chain", chain), ("chord", chord), ("callbacks", callbacks), ("errbacks", errbacks)];
        Ok(parts.into_iter().find_map(|(name, part)| (!part.is_empty()).then_some(name)))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Workflow {
    chain: Outline,
    chord: Outline,
    callbacks: Outline,
    errbacks: Outline,
}

enum Part<'a, 'b> {
    Positional(&'a mut Arguments<'b>),
    Named(&'a mut Arguments<'b>),
}

impl<'de> DeserializeSeed<'de> for Part<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match self {
            Self::Positional(arguments) => from.deserialize_seq(arguments),
            Self::Named(arguments) => from.deserialize_map(arguments),
        }
    }
}

struct Arguments<'a> {
    output: Transcoder,
    names: &'a [String],
    positional: usize,
}

impl<'de> Visitor<'de> for &mut Arguments<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of arguments, followed by a map of arguments")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        for name in self.names {
            if self.output.field(name, |output| items.next_element_seed(output))?.is_none() {
                return Ok(());
            }
            self.positional += 1;
        }
        while let Some(IgnoredAny) = items.next_element()? {
            self.positional += 1;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if self.names.iter().take(self.positional).any(|taken| *taken == name) {
                let why = format!("the argument '{name}' is passed by position and name");
                return Err(Error::custom(why));
            }
            self.output.field(&name, |output| map.next_value_seed(output).map(Some))?;
        }
        Ok(())
    }
}
