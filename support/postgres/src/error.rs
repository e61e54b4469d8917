use std::error;

use postrider_core::{Error, ErrorKind};
use tokio_postgres::error::{DbError, Severity, SqlState};

/// The reason why a statement has failed.
#[derive(Debug, Clone)]
pub enum Failure {
    /// The statement was not sent, because no suitable server has answered.
    Unreachable(String),
    /// The statement was not sent for another reason.
    NotSent(ErrorKind, String),
    /// The server has rejected the statement, so that nothing was changed.
    Rejected(SqlState, String),
    /// The statement may have been executed.
    Lost(String),
}

impl Failure {
    pub(crate) fn cannot_connect(cause: &str) -> Self {
        Self::Unreachable(format!("cannot connect to PostgreSQL: {cause}"))
    }

    /// Whether a server has given the reason, such as its limit on connections.
    pub(crate) const fn is_from_server(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }

    /// Converts an error of a login, or of another step before the statement.
    pub(crate) fn before_statement(error: &tokio_postgres::Error) -> Self {
        let Some(error) = error.as_db_error() else {
            let cause = root_cause(error);
            return match rejects_certificate(&cause) {
                true => Self::NotSent(
                    ErrorKind::Unauthorized,
                    format!("PostgreSQL refuses the client certificate: {cause}"),
                ),
                false => Self::cannot_connect(&cause),
            };
        };
        let kind = match refusal_of_pooler(error).unwrap_or_else(|| kind_of(error.code())) {
            // For example a database that does not accept connections now.
            ErrorKind::Internal if !is_minor(error) => ErrorKind::Unavailable,
            kind => kind,
        };
        Self::NotSent(kind, error.message().to_owned())
    }

    /// Whether the server has rejected the statement with this code.
    pub fn is_rejection(&self, code: &SqlState) -> bool {
        matches!(self, Self::Rejected(actual, _) if actual == code)
    }

    /// Whether the user lacks a permission, also to prepare the statement.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self, Self::NotSent(ErrorKind::Unauthorized, _))
            || self.is_rejection(&SqlState::INSUFFICIENT_PRIVILEGE)
    }

    /// Converts it into an error of `operation`. The outcome of a lost `commit` or `reassign` is unknown.
    pub fn explain(&self, operation: &'static str) -> Error {
        let (kind, reason) = match self {
            Self::Rejected(code, _)
                if kind_of(code) == ErrorKind::Invalid && operation != "migrate" =>
            {
                return Error::new(ErrorKind::Invalid, operation, unstorable(code))
                    .with_outage_mark(false);
            }
            Self::NotSent(kind, reason) => (*kind, reason),
            Self::Rejected(code, reason) => (kind_of(code), reason),
            Self::Lost(reason) if matches!(operation, "commit" | "reassign") => {
                (ErrorKind::Unknown, reason)
            }
            // Other operations can be repeated. Items that were claimed in vain are due again after their lease.
            Self::Lost(reason) | Self::Unreachable(reason) => (ErrorKind::Unavailable, reason),
        };
        Error::new(kind, operation, reason.clone()).with_outage_mark(self.is_outage())
    }

    /// Whether the server would fail the statement for any values.
    fn is_outage(&self) -> bool {
        let Self::Rejected(code, _) = self else { return true };
        // Invalid data, a constraint, a limit of size, an exception of a trigger, and the refusals of our own functions.
        !matches!(code.code().get(..2), Some("22" | "23" | "54" | "P0" | "PR"))
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        match error.as_db_error().filter(|error| is_minor(error)) {
            Some(error) => Self::Rejected(error.code().clone(), error.message().to_owned()),
            None => {
                Self::Lost(format!("lost the connection to PostgreSQL: {}", root_cause(&error)))
            }
        }
    }
}

/// Describes a refused value in our own words, because callers and HTTP clients read them. The text of the server can quote
/// values and name tables. It is in the server's log.
fn unstorable(code: &SqlState) -> String {
    let why = match code.code() {
        "22021" | "22P05" => "a text contains a character that cannot be stored, such as NUL",
        other if other.starts_with("54") => "a value is too large to be stored",
        _ => "a value cannot be stored",
    };
    format!("{why} (code {})", code.code())
}

/// More severe errors end the connection, perhaps after the commit. So do those of the class 08, with which a pooler
/// reports that it has lost the server.
fn is_minor(error: &DbError) -> bool {
    error.parsed_severity() == Some(Severity::Error) && !error.code().code().starts_with("08")
}

/// `PgBouncer` has one code for all its errors, so only the text distinguishes a refused login from an outage.
fn refusal_of_pooler(error: &DbError) -> Option<ErrorKind> {
    match error.message() {
        _ if *error.code() != SqlState::PROTOCOL_VIOLATION => None,
        "no such user" | "SSL required" | "no authentication method is found" => {
            Some(ErrorKind::Unauthorized)
        }
        text if text.ends_with("authentication failed") || text.ends_with("login rejected") => {
            Some(ErrorKind::Unauthorized)
        }
        text => text.starts_with("no such database").then_some(ErrorKind::NotFound),
    }
}

/// rustls reports the alerts of the server only as text.
fn rejects_certificate(cause: &str) -> bool {
    let alert = cause.strip_prefix("received fatal alert: ");
    alert.is_some_and(|alert| alert.contains("Certificate") || alert == "UnknownCA")
}

pub(crate) fn root_cause(error: &dyn error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// The first two characters of a code are its class.
fn kind_of(code: &SqlState) -> ErrorKind {
    match (code.code(), code.code().get(..2).unwrap_or_default()) {
        ("PR409", _) => ErrorKind::Conflict,
        ("42501", _) | (_, "28") => ErrorKind::Unauthorized,
        ("3D000", _) => ErrorKind::NotFound,
        // Deadlocks and timeouts of locks, a full disk, a server that stops, starts or is read-only.
        ("25006" | "55P03", _) | (_, "08" | "40" | "53" | "57" | "58") => ErrorKind::Unavailable,
        (_, "22" | "54") => ErrorKind::Invalid,
        _ => ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_a_statement_are_no_outage() {
        for (what, code, kind, is_outage) in [
            ("no login", "28000", ErrorKind::Unauthorized, true),
            ("wrong password", "28P01", ErrorKind::Unauthorized, true),
            ("missing grant", "42501", ErrorKind::Unauthorized, true),
            ("missing database", "3D000", ErrorKind::NotFound, true),
            ("missing table", "42P01", ErrorKind::Internal, true),
            ("damaged page", "XX001", ErrorKind::Internal, true),
            ("read-only", "25006", ErrorKind::Unavailable, true),
            ("too many connections", "53300", ErrorKind::Unavailable, true),
            ("full disk", "53100", ErrorKind::Unavailable, true),
            ("conflict", "PR409", ErrorKind::Conflict, false),
            ("invalid text", "22021", ErrorKind::Invalid, false),
            ("too large", "54000", ErrorKind::Invalid, false),
            ("constraint", "23514", ErrorKind::Internal, false),
            ("trigger", "P0001", ErrorKind::Internal, false),
        ] {
            let failure = Failure::Rejected(SqlState::from_code(code), what.to_owned());
            let error = failure.explain("commit");
            assert_eq!((error.kind(), error.outage_mark()), (kind, Some(is_outage)), "{what}");
        }
    }
}
