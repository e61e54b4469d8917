//! Replaces `metrics.rs` in builds without the feature `metrics`.

use postrider_core::{Env, Message};

use super::System;

#[derive(Debug)]
pub(crate) struct Timer;

impl Timer {
    pub(crate) const fn start(
        _env: &Env,
        _system: &System,
        _operation: &'static str,
        _destination: &str,
    ) -> Self {
        Self
    }
}

pub(crate) const fn sent(_timer: &Timer, _error_type: Option<&'static str>) {}

pub(crate) const fn processed(_timer: &Timer, _error_type: Option<&'static str>) {}

#[derive(Debug, Default)]
pub(crate) struct Queue;

impl Queue {
    pub(crate) const fn new(_system: &System, _name: &str) -> Self {
        Self
    }
}

pub(crate) const fn received(_queue: &Queue, _message: &Message, _env: &Env) {}

pub(crate) const fn consumed(_queue: &Queue, _outcome: &'static str) {}

pub(crate) const fn skipped(_queue: &Queue, _reason: &'static str) {}

pub(crate) const fn parked(_queue: &Queue, _tasks: u64) {}

pub(crate) const fn saga(_name: &str, _status: &'static str) {}
