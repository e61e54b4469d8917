//! The indexes of rows. A key is a hash of the group, followed by the order.

use std::{collections::BTreeSet, fmt};

use postrider_core::{Error, ErrorKind, Result};

use super::{
    ViewRow,
    index_value::{IndexValue, bytes_of},
};
use crate::{
    message::derived_id,
    store::{INDEXES, IndexKeys},
};

/// An index of the rows `R`, for [`Rows::find`](super::Rows::find). List it in [`ViewRow::INDEXES`].
///
/// A query names one *group* `G`, such as a customer. It returns the rows of that group by their *order* `O`, such as a time, and then
/// by their keys. Use `()` for either if you need none. Only the first 496 bytes of an order count for sorting.
pub struct Index<R, G, O = ()> {
    name: &'static str,
    key: fn(&R) -> Option<(G, O)>,
}

/// The type of [`ViewRow::INDEXES`].
pub type Indexes<R> = &'static [&'static dyn AnyIndex<R>];

/// An [`Index`] with any group and order.
pub trait AnyIndex<R>: Sync {
    /// The name and the types, as the definition of the projection records them.
    #[doc(hidden)]
    fn describe(&self) -> String;

    #[doc(hidden)]
    fn key_of(&self, row: &R) -> Option<Vec<u8>>;
}

impl<R, G: IndexValue, O: IndexValue> Index<R, G, O> {
    /// Creates an index. `key` returns the group and the order of a row, or `None` to leave the row out.
    ///
    /// The result must depend only on the row. Raise [`ViewRow::VERSION`] when you change the function.
    #[must_use]
    pub const fn new(name: &'static str, key: fn(&R) -> Option<(G, O)>) -> Self {
        Self { name, key }
    }
}

impl<R, G: IndexValue, O: IndexValue> AnyIndex<R> for Index<R, G, O> {
    fn describe(&self) -> String {
        format!("{}: {} by {}", self.name, G::type_name(), O::type_name())
    }

    fn key_of(&self, row: &R) -> Option<Vec<u8>> {
        let (group, order) = (self.key)(row)?;
        let mut key = group_key(&group);
        order.write(&mut key);
        Some(key)
    }
}

/// A hash, so that a long group leaves room for the order.
pub(super) fn group_key(group: &(impl IndexValue + ?Sized)) -> Vec<u8> {
    derived_id([&*bytes_of(group)]).as_bytes().to_vec()
}

pub(super) fn keys_of<R: ViewRow>(row: &R) -> IndexKeys {
    let keys = R::INDEXES.iter().enumerate();
    let keys = keys.filter_map(|(number, index)| Some((number, index.key_of(row)?)));
    keys.fold(IndexKeys::default(), |keys, (number, key)| keys.with(number, key))
}

pub(super) fn describe_all<R: ViewRow>() -> Result<Vec<String>> {
    const { assert!(R::INDEXES.len() <= INDEXES, "a row has at most five indexes") };
    let all: Vec<_> = R::INDEXES.iter().map(|index| index.describe()).collect();
    if BTreeSet::from_iter(&all).len() < all.len() {
        let error = Error::new(ErrorKind::Invalid, "project", "two indexes have the same name");
        return Err(error.with_context("rows", R::NAME));
    }
    Ok(all)
}

impl<R, G, O> fmt::Debug for Index<R, G, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Index").field(&self.name).finish()
    }
}
