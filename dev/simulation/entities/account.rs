//! The events, states and rows of both releases. Each lists the numbers of its commands, so a lost or repeated event shows.

use postrider::{
    Aggregate,
    codec::CodecError,
    prelude::*,
    pubsub::{EventSet, EventVariant, RawEvent},
    store::StoredEvent,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(super) const INLINE_VIEW: &str = "accounts";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Deposit,
    Withdrawal,
    Refund,
}

/// The data of a command and of its event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Booking {
    pub(super) number: usize,
    pub(super) account: usize,
    pub(super) kind: Kind,
    /// The field that the release with refunds adds to some deposits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_fee: bool,
}

impl Booking {
    pub(super) const fn new(number: usize, account: usize, kind: Kind) -> Self {
        Self { number, account, kind, has_fee: false }
    }

    /// Returns `None` for Postrider's own events.
    pub(super) fn of(event: &StoredEvent) -> Option<Self> {
        let is_booking = event.stream.starts_with("account/");
        is_booking.then(|| serde_json::from_slice(&event.data).expect("a booking"))
    }
}

#[derive(Serialize, Deserialize, Event)]
#[event("account.deposited")]
struct Deposited(Booking);

/// A deposit as the release without refunds reads it.
#[derive(Serialize, Deserialize, Event)]
#[event("account.deposited")]
struct WithoutFee {
    number: usize,
    account: usize,
    kind: Kind,
}

#[derive(Serialize, Deserialize, Event)]
#[event("account.withdrawn")]
struct Withdrawn(Booking);

#[derive(Serialize, Deserialize, Event)]
#[event("account.refunded")]
struct Refunded(Booking);

#[derive(EventSet)]
enum AnyEvent {
    Deposited(Deposited),
    Withdrawn(Withdrawn),
    Refunded(Refunded),
}

/// The events that an entity or a handler knows.
pub(super) struct Known<const WITHDRAWALS: bool, const REFUNDS: bool>(AnyEvent);

impl<const WITHDRAWALS: bool, const REFUNDS: bool> Known<WITHDRAWALS, REFUNDS> {
    pub(super) const fn new(booking: Booking) -> Self {
        Self(match booking.kind {
            Kind::Deposit => AnyEvent::Deposited(Deposited(booking)),
            Kind::Withdrawal => AnyEvent::Withdrawn(Withdrawn(booking)),
            Kind::Refund => AnyEvent::Refunded(Refunded(booking)),
        })
    }

    pub(super) const fn booking(&self) -> Booking {
        match self.0 {
            AnyEvent::Deposited(Deposited(booking))
            | AnyEvent::Withdrawn(Withdrawn(booking))
            | AnyEvent::Refunded(Refunded(booking)) => booking,
        }
    }
}

impl<const WITHDRAWALS: bool, const REFUNDS: bool> EventSet for Known<WITHDRAWALS, REFUNDS> {
    const TYPES: &'static [&'static str] = match (WITHDRAWALS, REFUNDS) {
        (false, false) => &[Deposited::TYPE],
        (true, false) => &[Deposited::TYPE, Withdrawn::TYPE],
        (false, true) => &[Deposited::TYPE, Refunded::TYPE],
        (true, true) => &[Deposited::TYPE, Withdrawn::TYPE, Refunded::TYPE],
    };

    fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
        if !Self::TYPES.contains(&event.event_type()) {
            return Ok(None);
        }
        if !REFUNDS && event.event_type() == WithoutFee::TYPE {
            return Ok(WithoutFee::decode(event)?
                .map(|it| Self::new(Booking::new(it.number, it.account, it.kind))));
        }
        Ok(AnyEvent::decode(event)?.map(Self))
    }

    fn variant(&self) -> EventVariant<'_> {
        self.0.variant()
    }
}

/// A row of any view, and the answer to each query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) bookings: Vec<usize>,
    /// The field that a new release may add. A release without it drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) count: Option<usize>,
}

impl Row {
    pub(super) fn has_right_count(&self) -> bool {
        self.count.unwrap_or(0) == self.bookings.len()
    }
}

/// The state of an account in one release.
pub(super) trait Fields:
    Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
    fn add(&mut self, number: usize);

    fn row(&self) -> Row;
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct OldFields {
    bookings: Vec<usize>,
}

impl Fields for OldFields {
    fn add(&mut self, number: usize) {
        self.bookings.push(number);
    }

    fn row(&self) -> Row {
        Row { bookings: self.bookings.clone(), count: None }
    }
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct NewFields {
    bookings: Vec<usize>,
    #[serde(default)]
    count: usize,
}

impl Fields for NewFields {
    fn add(&mut self, number: usize) {
        self.bookings.push(number);
        self.count += 1;
    }

    fn row(&self) -> Row {
        Row { bookings: self.bookings.clone(), count: Some(self.count) }
    }
}

/// All releases have the same `SNAPSHOT_VERSION`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Account<F, const REFUNDS: bool>(pub(super) F);

impl<F: Fields, const REFUNDS: bool> Aggregate for Account<F, REFUNDS> {
    const TYPE: &'static str = "account";
    type Event = Known<true, REFUNDS>;

    fn apply(&mut self, event: &Self::Event) {
        self.0.add(event.booking().number);
    }
}
