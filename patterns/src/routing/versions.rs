//! The version of a message that is made of others.

use postrider_core::Message;

use super::{Value, inbound::Inbound};
use crate::{
    error::{HandlerError, codes},
    message::headers::VERSION,
    middleware::Defaults,
    version::header,
};

/// Gives `made` the version of its sources if it `is_verbatim`. Only a function knows what it has converted, so that must
/// state the version.
pub(super) fn pass_on<'a>(
    sources: impl IntoIterator<Item = &'a Inbound>,
    made: &mut Message,
    is_verbatim: bool,
    defaults: &Defaults,
) -> Result<(), HandlerError> {
    if made.headers.get(VERSION).is_some() {
        return Ok(());
    }
    let is_strict = !defaults.is_lenient;
    let mut versions =
        sources.into_iter().map(|it| version_of(it, is_strict)).collect::<Result<Vec<_>, _>>()?;
    versions.sort_unstable();
    versions.dedup();
    match versions[..] {
        [version] if is_verbatim || version == 1 => {
            header::write(&mut made.headers, version);
            Ok(())
        }
        _ => {
            let why = format!(
                "the input has the versions {versions:?}; create the output with a function that sets the header '{VERSION}'"
            );
            Err(HandlerError::unsupported(why).with_code(codes::UNKNOWN_VERSION))
        }
    }
}

/// Without strict versions, the field `version` of an event may have another meaning.
fn version_of(source: &Inbound, is_strict: bool) -> Result<u32, HandlerError> {
    let in_envelope = || {
        let body =
            source.body().ok().filter(|it| it.at(["event_type"]).and(it.at(["data"])).is_some())?;
        let Value::Int(version) = body.at(["version"])? else { return None };
        u32::try_from(*version).ok()
    };
    let stated = header::read(&source.message().headers)?;
    Ok(stated.or_else(|| is_strict.then(in_envelope)?).unwrap_or(1))
}
