//! Turns the broker's refusal to declare something into advice.

use postrider_core::{Error, ErrorKind};
use uuid::Uuid;

use crate::delay::headers::PREFIX;

/// Adds the missing permission to a refusal, as a pattern that also covers other instances. Other errors are unchanged.
pub(crate) fn with_advice(error: Error, is_provisioned: bool) -> Error {
    let refusal = refusal(error.message()).filter(|_| error.kind() == ErrorKind::Unauthorized);
    let Some((permission, name)) = refusal else { return error };
    let (pattern, is_temporary) = pattern(name);
    let alternative = match permission {
        "configure" if name.starts_with(PREFIX) && is_provisioned => {
            ", or provision the queues for this delay with `postrider topology export --delay QUEUE=SECONDS`"
        }
        "configure" if name.starts_with(PREFIX) => {
            ", or provision the delay queues with `postrider topology export --delay` and \
             `topology=provisioned` in the URL"
        }
        "configure" if is_temporary && !is_provisioned => {
            ", because temporary queues cannot be provisioned. With `topology=provisioned` in the URL, workers and servers \
             start without theirs"
        }
        "configure" if is_temporary => ", because temporary queues cannot be provisioned",
        "configure" if !is_provisioned => {
            ", or provision the topology and add `topology=provisioned` to the URL"
        }
        _ => "",
    };
    let why = format!(
        "{}; the user needs the {permission} permission on `{pattern}`{alternative}",
        error.message()
    );
    let advised = Error::new(error.kind(), error.operation(), why);
    error.context().fold(advised, |advised, (name, value)| advised.with_context(name, value))
}

/// Parses a text such as `configure access to queue 'q' in vhost '/' refused for user 'anna'`.
fn refusal(text: &str) -> Option<(&str, &str)> {
    let (before, rest) = text.split_once(" access to ")?;
    let (_, name) = rest.split_once('\'')?;
    let permission = before.rsplit(' ').next()?;
    let (name, _) = name.split_once("' in vhost")?;
    ["configure", "write", "read"].contains(&permission).then_some((permission, name))
}

/// Returns a regular expression, and whether the name has a random ID.
fn pattern(name: &str) -> (String, bool) {
    let has_id_at = |start: &usize| {
        let is_id = |length| name.get(*start..start + length).map(Uuid::try_parse);
        [36, 32].into_iter().any(|length| matches!(is_id(length), Some(Ok(_))))
    };
    let id = (0..name.len()).find(has_id_at);
    // The names of the delay queues of a destination differ after the last dot.
    let level = name.rfind('.').filter(|_| name.starts_with(PREFIX)).map(|dot| dot + 1);
    let end = id.or(level);
    let mut pattern = "^".to_owned();
    for character in name[..end.unwrap_or(name.len())].chars() {
        if r"\.+*?()|[]{}^$".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern.extend(end.is_none().then_some('$'));
    (pattern, id.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_permission_for_all_instances() {
        for (name, advice) in [
            ("a.b", r"configure permission on `^a\.b$`, or provision the topology"),
            ("reply_é_67e55044-10b1-426f-9247-bb680e5fe0c8.2", "`^reply_é_`, because temporary"),
            (
                "postrider.delay.queue.q.due",
                r"`^postrider\.delay\.queue\.q\.`, or provision the delay",
            ),
        ] {
            let text =
                format!("ACCESS_REFUSED - configure access to queue '{name}' in vhost '/' refused");
            let error =
                Error::new(ErrorKind::Unauthorized, "declare", text).with_context("queue", name);
            let error = with_advice(error, false);
            assert!(error.message().contains(advice), "{error}");
            assert_eq!(error.context().count(), 1);
        }
    }
}
