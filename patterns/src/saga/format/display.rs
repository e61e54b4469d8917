//! Describes steps: with their values for operators who inspect a saga, and without them for problems, logs and events.

use std::fmt;

use serde_json::Value;

use super::journal::{Action, Call};
use crate::error::truncate;

const MAX_DISPLAYED_BYTES: usize = 300;

/// Returns the beginning of a value.
pub(super) fn short(value: &Value) -> String {
    truncate(&value.to_string(), MAX_DISPLAYED_BYTES).into_owned()
}

fn shown(value: &Value) -> String {
    format!(" {}", short(value))
}

impl Call {
    /// Describes it without its parameters.
    pub(crate) fn name(&self) -> String {
        self.describe(|_| String::new())
    }

    fn describe(&self, show: fn(&Value) -> String) -> String {
        let Self { service, method, params, .. } = self;
        if let Some(id) = self.signalled_saga() {
            return format!("signal {method}{} to '{id}'", show(params));
        }
        let version = self.version.map(|it| format!(" (version {it})")).unwrap_or_default();
        match self.as_command() {
            Some((id, data)) => format!("command {method}{} to '{id}'{version}", show(data)),
            None => format!("{service}.{method}{}{version}", show(params)),
        }
    }
}

impl Action {
    /// Describes it without its value.
    pub(crate) fn name(&self) -> String {
        self.describe(|_| String::new())
    }

    pub(crate) fn value(&self) -> Option<&Value> {
        match self {
            Self::Call(call) => Some(&call.params),
            other => other.payload().map(|it| &it.data),
        }
    }

    fn describe(&self, show: fn(&Value) -> String) -> String {
        match self {
            Self::Call(call) => call.describe(show),
            Self::Run(name) => format!("run '{name}'"),
            Self::Sleep(until) => format!("sleep until {until}"),
            Self::Signal(name) => format!("signal '{name}'"),
            Self::Child(it) => format!("child {}{}", it.name, show(&it.data)),
            Self::Task(it) => format!("task {}{}", it.name, show(&it.data)),
            Self::Publish(it) => format!("publish {}{}", it.name, show(&it.data)),
            Self::Event { name, key } => format!("event {name} of '{key}'"),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(shown))
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(shown))
    }
}
