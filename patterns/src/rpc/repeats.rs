//! The idempotency key of a request that repeats a refused one.
//!
//! A server replays a refusal for each request with the same key, so the repeat needs another one. But its handler may have
//! had an effect before it failed, so the key that it passes to external systems must stay.

const MARK: &str = "/postrider.held.";

/// Returns the key after this number of refusals.
pub(crate) fn repeated_key(first: String, refusals: u32) -> String {
    if refusals == 0 { first } else { format!("{first}{MARK}{refusals}") }
}

/// The reverse of [`repeated_key`]. Returns `None` for a first key.
pub(super) fn first_key(key: &str) -> Option<&str> {
    key.rsplit_once(MARK).map(|(first, _)| first)
}
