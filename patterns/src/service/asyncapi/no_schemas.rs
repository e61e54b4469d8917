//! Replaces `schemas.rs` in builds without the feature `schemars`.
#![allow(clippy::unused_self, clippy::needless_pass_by_ref_mut)] // The signatures are those of that file.

use std::marker::PhantomData;

use serde_json::Value;

use super::{Contract, Direction};
use crate::message::{Naming, Route};

pub(super) struct Schemas<'a>(PhantomData<&'a Contract>);

impl<'a> Schemas<'a> {
    pub(super) const fn new(_contract: &'a Contract, _naming: &'a Naming) -> Self {
        Self(PhantomData)
    }

    pub(super) const fn payload(&mut self, _route: &Route, _direction: Direction) -> Option<Value> {
        None
    }

    pub(super) const fn result(&mut self, _route: &Route, _direction: Direction) -> Option<Value> {
        None
    }

    pub(super) const fn add_definitions(self, _document: &mut Value) {}
}
