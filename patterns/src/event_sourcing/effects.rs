//! What a decision wants to commit beside its events. The crate `postrider` has the methods that add it, because sending needs its client.

use std::{any::Any, collections::BTreeSet, sync::Arc};

use futures_util::future::BoxFuture;
use postrider_core::{Error, ErrorKind, Result};

use super::{Aggregate, Entity, Repository, unique::Claims};
use crate::{
    error::{RefusedEffect, codes},
    store::{Changes, Expected},
};

type Shared = Arc<dyn Any + Send + Sync>;

/// Receives the client, and returns the changes that send one message. `None` if it is no client.
type Sender = Box<dyn Fn(&dyn Any) -> Option<BoxFuture<'static, Result<Changes>>> + Send + Sync>;

#[derive(Default)]
pub(super) struct Effects {
    senders: Vec<Sender>,
    pub(super) claims: Claims,
    /// For tests: the kind, the target and the value of each.
    notes: Vec<(&'static str, String, Shared)>,
}

impl Effects {
    pub(super) fn note(&mut self, kind: &'static str, target: &str, value: Shared) {
        self.notes.push((kind, target.to_owned(), value));
    }
}

impl<A: Aggregate> Entity<A> {
    /// For `OnCommit`: adds a message. `send` receives the client of the repository, and runs at each attempt to save.
    #[doc(hidden)]
    pub fn add_effect<C: Clone + 'static, T: Send + Sync + 'static>(
        &mut self,
        (kind, target): (&'static str, &str),
        value: T,
        send: impl Fn(C, Arc<T>) -> BoxFuture<'static, Result<Changes>> + Send + Sync + 'static,
    ) {
        let (effects, value) = (self.effects.get_or_insert_default(), Arc::new(value));
        effects.note(kind, target, Arc::clone(&value) as Shared);
        effects.senders.push(Box::new(move |client| {
            Some(send(client.downcast_ref::<C>()?.clone(), Arc::clone(&value)))
        }));
    }

    /// For the testkit: returns the kind, the target and the value of each effect, in their order.
    #[doc(hidden)]
    pub fn noted_effects(&self) -> impl Iterator<Item = (&'static str, &str, &dyn Any)> {
        let notes = self.effects.iter().flat_map(|effects| &effects.notes);
        notes.map(|(kind, target, value)| (*kind, &**target, &**value as &dyn Any))
    }
}

impl<A: Aggregate> Repository<A> {
    /// For `Postrider::entities`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_client(mut self, client: impl Any + Send + Sync) -> Self {
        self.client = Some(Arc::new(client));
        self
    }

    /// For `Postrider::entities`.
    #[doc(hidden)]
    #[cfg(feature = "sealed")]
    #[must_use]
    pub fn with_keyring(mut self, keyring: Option<crate::sealed::Keyring>) -> Self {
        self.keyring = keyring;
        self
    }

    pub(super) async fn effect_changes(
        &self,
        entity: &Entity<A>,
        effects: &Effects,
    ) -> Result<Changes> {
        let mut changes = Changes::new();
        if !effects.claims.is_empty() {
            changes = self.reserve(entity, &effects.claims).await?;
        }
        let mut new_items = BTreeSet::new();
        for send in &effects.senders {
            let Some(sending) = self.client.as_deref().and_then(|client| send(client)) else {
                let why = "this repository cannot send the messages of a decision; use `Postrider::entities`";
                return Err(Error::new(ErrorKind::Invalid, "save", why));
            };
            // Nothing was committed yet, so a conflict is no race.
            let sent = sending.await.map_err(|error| match error.kind() {
                ErrorKind::Conflict => {
                    RefusedEffect::error(codes::ID_IN_USE, error.message().to_owned())
                }
                _ => error,
            })?;
            for item in sent.items.iter().filter(|it| it.expected == Expected::Absent) {
                if !new_items.insert((item.kind.clone(), item.key.clone())) {
                    let why = format!("the decision uses the ID '{}' twice", item.key);
                    return Err(RefusedEffect::error(codes::ID_IN_USE, why));
                }
            }
            changes = changes.and(sent);
        }
        Ok(changes)
    }
}
