//! Removes the texts of handlers from what the endpoint serves. They can quote payloads, and the endpoint has no authentication.

use crate::service::{Problem, ProblemKind, ServiceHealth, ServiceSnapshot, Severity};

/// Takes the place of a text.
const ELSEWHERE: &str = "see `postrider status`, or the log";

pub(super) fn health(mut health: ServiceHealth) -> ServiceHealth {
    for text in health.parts.iter_mut().flat_map(|part| &mut part.problem) {
        if !health.problems.iter().any(|it| it.message == *text && is_public(it)) {
            ELSEWHERE.clone_into(text);
        }
    }
    hide(&mut health.problems);
    health
}

pub(super) fn snapshot(mut snapshot: ServiceSnapshot) -> ServiceSnapshot {
    for part in &mut snapshot.parts {
        for error in part.last_error.iter_mut().chain(&mut part.last_dead_letter) {
            error.message = code(&error.message).unwrap_or(ELSEWHERE).to_owned();
        }
    }
    hide(&mut snapshot.problems);
    snapshot
}

fn hide(problems: &mut [Problem]) {
    for problem in problems.iter_mut().filter(|it| !is_public(it)) {
        ELSEWHERE.clone_into(&mut problem.message);
    }
}

/// Whether the text is only about a connection or a resource. During an outage, no tool can ask the instance for it.
fn is_public(problem: &Problem) -> bool {
    match problem.kind {
        ProblemKind::Broker | ProblemKind::Missing | ProblemKind::Paused => true,
        ProblemKind::Store => problem.severity == Severity::Down,
        _ => false,
    }
}

/// Returns the code with which the error of a handler begins. Other errors begin with lower-case words.
fn code(error: &str) -> Option<&str> {
    let is_in_code = |it: u8| it.is_ascii_uppercase() || it.is_ascii_digit() || it == b'_';
    error.split_once(": ").map(|(code, _)| code).filter(|code| code.bytes().all(is_in_code))
}
