//! Values that only one entity of a type can hold.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    sync::Arc,
};

use postrider_core::{Error, ErrorKind, Result};
use serde::Serialize;
use serde_json::Value;

use super::{Aggregate, Entity, IndexValue, Repository};
#[cfg(feature = "sealed")]
use crate::sealed::{Keyring, Opened, Sealed};
use crate::{
    background::repeat_on_conflict,
    error::{RefusedEffect, codes},
    message::derived_id,
    store::{Changes, Reservation, Store, kinds::ERASURE},
};

/// A value of which each entity `A` can hold one, and no two the same, such as an e-mail address.
///
/// A decision reserves it with `on_commit().reserve`. If another entity holds the value, nothing is saved, and the command is rejected with
/// the code [`TAKEN`](codes::TAKEN). Values compare exactly, so normalize them first. Entities from before hold nothing until a
/// decision reserves their values.
///
/// The store keeps a hash of the value. For a `Sealed` one, that hash needs a root key to compute. [Erasing](Repository::erase) the
/// entity frees the value and deletes its hash, and so does erasing the subject of a sealed value. If the subjects are in another
/// store, the hash stays until the entity is erased, or another one takes the value.
pub struct Unique<A, V> {
    name: &'static str,
    code: &'static str,
    types: PhantomData<fn(A, V)>,
}

impl<A: Aggregate, V: UniqueValue> Unique<A, V> {
    /// Creates one. Its name is stored, so it must not change later.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, code: codes::TAKEN, types: PhantomData }
    }

    /// Sets the code of the rejection, so that callers can tell several unique values apart. Default: `TAKEN`.
    #[must_use]
    pub const fn with_code(mut self, code: &'static str) -> Self {
        self.code = code;
        self
    }

    /// Returns the name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }
}

/// The type of a [`Unique`] value: an [`IndexValue`], or a `Sealed` one.
pub trait UniqueValue: Clone + Send + Sync + 'static {
    /// The type without its seal.
    type Plain;

    #[doc(hidden)]
    const IS_SEALED: bool;

    #[doc(hidden)]
    fn claim(&self) -> Claim;
}

/// A value that a decision wants to hold.
#[doc(hidden)]
#[allow(
    unnameable_types,
    missing_debug_implementations,
    reason = "it seals `UniqueValue`, and may be personal data"
)]
pub struct Claim(Content);

enum Content {
    Plain(Value),
    #[cfg(feature = "sealed")]
    Sealed(Sealed<Value>),
}

impl<T: IndexValue + Serialize + Clone + Send + Sync + 'static> UniqueValue for T {
    type Plain = Self;
    const IS_SEALED: bool = false;

    fn claim(&self) -> Claim {
        Claim(Content::Plain(json(self)))
    }
}

#[cfg(feature = "sealed")]
impl<T: IndexValue + 'static> UniqueValue for Sealed<T> {
    type Plain = T;
    const IS_SEALED: bool = true;

    fn claim(&self) -> Claim {
        Claim(Content::Sealed(self.untyped()))
    }
}

/// Unlike the bytes of an index, it is the same for all types of integers.
fn json(value: &(impl IndexValue + Serialize + ?Sized)) -> Value {
    serde_json::to_value(value).expect("JSON represents each index value")
}

/// The last word of a decision about each name, with the code of its rejection. `None` releases the value.
pub(super) type Claims = BTreeMap<&'static str, (&'static str, Option<Claim>)>;

impl<A: Aggregate> Entity<A> {
    /// For `OnCommit::reserve` and `OnCommit::release`.
    #[doc(hidden)]
    pub fn claim<V: UniqueValue>(&mut self, unique: &Unique<A, V>, value: Option<&V>) {
        let effects = self.effects.get_or_insert_default();
        effects.claims.insert(unique.name, (unique.code, value.map(V::claim)));
        effects.note("unique", unique.name, Arc::new(value.cloned()));
    }
}

/// Where a value is stored.
struct Place {
    key: String,
    /// For a sealed value: its key from a release in which it was plain.
    plain_key: Option<String>,
    subject: Option<String>,
    fence: Changes,
}

impl<A: Aggregate> Repository<A> {
    /// Returns the ID of the entity that holds a value, or `None` if the value is free. Pass a sealed value as plain text.
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of the store. For a sealed value, those of unsealing.
    pub async fn holder<V, Q>(&self, unique: &Unique<A, V>, value: &Q) -> Result<Option<String>>
    where
        V: UniqueValue<Plain: Borrow<Q>>,
        Q: IndexValue + Serialize + Sync + ?Sized,
    {
        let plain_key = plain_key::<A>(unique.name, &json(value));
        #[cfg(feature = "sealed")]
        if V::IS_SEALED
            && let keyring = Keyring::for_unique_values(self.keyring.as_ref())?
            && keyring.has_secret().await?
            && let Some(holder) =
                self.holder_at(&keyring.secret_hash(plain_key.as_bytes()).await?).await?
        {
            return Ok(Some(holder));
        }
        self.holder_at(&plain_key).await
    }

    async fn holder_at(&self, key: &str) -> Result<Option<String>> {
        match Reservation::read(&*self.store, key).await? {
            Some(found) if !self.is_void(&found).await? => Ok(Some(found.holder)),
            _ => Ok(None),
        }
    }

    /// Whether an erasure has left it behind: an interrupted one, or that of a subject in another store.
    async fn is_void(&self, reservation: &Reservation) -> Result<bool> {
        #[cfg(feature = "sealed")]
        if let Some((keyring, subject)) = self.keyring.as_ref().zip(reservation.subject.as_ref())
            && keyring.is_erased(subject).await?
        {
            return Ok(true);
        }
        reservation.is_entity_erased(&*self.store).await
    }

    #[cfg_attr(not(feature = "sealed"), allow(clippy::unused_async))]
    async fn place(&self, name: &str, Claim(content): &Claim) -> Result<Place> {
        match content {
            Content::Plain(value) => {
                let key = plain_key::<A>(name, value);
                Ok(Place { key, plain_key: None, subject: None, fence: Changes::new() })
            }
            #[cfg(feature = "sealed")]
            Content::Sealed(sealed) => {
                let keyring = Keyring::for_unique_values(self.keyring.as_ref())?;
                let Opened { value, subject, fence } = keyring.open_to_reserve(sealed).await?;
                let plain_key = plain_key::<A>(name, &value);
                let key = keyring.secret_hash(plain_key.as_bytes()).await?;
                Ok(Place { key, plain_key: Some(plain_key), subject: Some(subject), fence })
            }
        }
    }

    /// For `decide_in`: returns whether saving an entity would first make a commit of its own.
    #[doc(hidden)]
    #[cfg(feature = "sealed")]
    pub async fn lacks_secret(&self, entity: &Entity<A>) -> Result<bool> {
        let mut claims = entity.effects.iter().flat_map(|effects| effects.claims.values());
        let is_sealed = claims.any(|(_, claim)| matches!(claim, Some(Claim(Content::Sealed(_)))));
        match self.keyring.as_ref().filter(|_| is_sealed) {
            Some(keyring) => Ok(!keyring.has_secret().await?),
            None => Ok(false),
        }
    }

    /// Returns the changes that reserve and release the values of an entity. The commit conflicts if another entity comes first.
    pub(super) async fn reserve(&self, entity: &Entity<A>, claims: &Claims) -> Result<Changes> {
        let (store, stream) = (&*self.store, A::stream(entity.id()));
        let held = Reservation::of_stream(store, &stream).await?;
        let mut changes = Changes::new();
        for (&name, (code, claim)) in claims {
            let place = match claim {
                Some(claim) => Some(self.place(name, claim).await?),
                None => None,
            };
            let is_kept = |old: &Reservation| place.as_ref().is_some_and(|new| new.key == old.key);
            let replaced = held.iter().filter(|old| old.name == name && !is_kept(old));
            changes = replaced.map(Reservation::release).fold(changes, Changes::and);
            let Some(Place { key, plain_key, subject, fence }) = place else { continue };
            let Some(event) = entity.newest_event() else {
                let why = "an entity without events cannot hold a value; record an event first";
                return Err(
                    Error::new(ErrorKind::Invalid, "reserve", why).with_context("name", name)
                );
            };
            let former = Reservation::read(store, &key).await?;
            let plain = match plain_key {
                Some(key) => Reservation::read(store, &key).await?,
                None => None,
            };
            for other in former.iter().chain(&plain).filter(|it| it.stream != stream) {
                if !self.is_void(other).await? {
                    return Err(RefusedEffect::error(code, format!("this {name} is taken")));
                }
            }
            let (name, stream, holder) = (name.to_owned(), stream.clone(), entity.id().to_owned());
            let new =
                Reservation { key, name, stream, holder, event, subject, guard: self.env.new_id() };
            changes = changes.and(new.put(former.as_ref())?).and(fence);
        }
        // Several values of one subject change the same guard.
        let mut seen = BTreeSet::new();
        changes.items.retain(|item| seen.insert((item.kind.clone(), item.key.clone())));
        Ok(changes)
    }

    /// Frees the values of an erased entity. It spares those of a new entity with the same ID.
    pub(super) async fn free_values(&self, stream: &str) -> Result<()> {
        let store = &*self.store;
        repeat_on_conflict(|| async {
            let mut changes = Changes::new();
            for reservation in Reservation::of_stream(store, stream).await? {
                if reservation.is_entity_erased(store).await? {
                    changes = changes.and(reservation.release());
                }
            }
            // No stream has this name. SQLite then overwrites the deleted items, and empties its log.
            if changes.is_empty() {
                Ok(())
            } else {
                store.commit(changes.erase_stream(ERASURE)).await
            }
        })
        .await
    }
}

fn plain_key<A: Aggregate>(name: &str, value: &Value) -> String {
    derived_id([A::TYPE, name, &value.to_string()].map(str::as_bytes)).simple().to_string()
}

/// For the command line and the console: returns the names of the unique values that the entity of a stream holds.
#[doc(hidden)]
pub async fn unique_names(store: &dyn Store, stream: &str) -> Result<Vec<String>> {
    let held = Reservation::of_stream(store, stream).await?;
    let mut names: Vec<_> = held.into_iter().map(|it| it.name).collect();
    names.sort_unstable();
    Ok(names)
}

impl<A, V> fmt::Debug for Unique<A, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Unique").field(&self.name).finish()
    }
}
