//! Messages that change their version, name or encoding.

mod calls;
mod deploy;
mod encodings;
mod handlers;
mod stored;

use std::{
    borrow::Cow,
    future::{Ready, ready},
    sync::Arc,
};

use postrider_core::Transport;
use postrider_patterns::{
    Context, Defaults, Earlier, Event, HandlerError, Request, Store, Task, store::InMemoryStore,
};
use serde::{Deserialize, Serialize};

use crate::support::{Log, Test, World};

pub(crate) const MODULES: &[&[Test]] =
    &[calls::TESTS, deploy::TESTS, encodings::TESTS, handlers::TESTS, stored::TESTS];

/// Makes a type an event, a task and a request.
macro_rules! message {
    ($type:ty, $name:literal, $former:expr, $version:literal $(, $convert:expr)?) => {
        impl Event for $type {
            const TYPE: &'static str = $name;
            const VERSION: u32 = $version;
            const FORMER_NAMES: &'static [&'static str] = &$former;
            $(fn earlier() -> Earlier<Self> { Earlier::event($convert) })?

            fn aggregate_id(&self) -> Option<Cow<'_, str>> {
                Some((self.cents() % 3).to_string().into())
            }
        }

        impl Task for $type {
            const TYPE: &'static str = $name;
            const PARAMS_VERSION: u32 = $version;
            const FORMER_NAMES: &'static [&'static str] = &$former;
            $(fn earlier() -> Earlier<Self> { Earlier::task($convert) })?
        }

        impl Request for $type {
            const METHOD: &'static str = $name;
            const PARAMS_VERSION: u32 = $version;
            const FORMER_NAMES: &'static [&'static str] = &$former;
            type Reply = u64;
            $(fn earlier() -> Earlier<Self> { Earlier::request($convert) })?
        }
    };
}

trait Money: Event + Task + Request<Reply = u64> {
    fn cents(&self) -> u64;
}

macro_rules! money {
    ($type:ident.$field:ident * $unit:literal, $($rest:tt)*) => {
        #[derive(Debug, Serialize, Deserialize)]
        struct $type { $field: u64 }

        impl Money for $type {
            fn cents(&self) -> u64 {
                self.$field * $unit
            }
        }

        message!($type, $($rest)*);
    };
}

money!(Euros.amount * 100, "price", [], 1);
// It decodes as `Euros`, and has no conversion.
money!(Cents.amount * 1, "price", [], 2);
money!(Price.cents * 1, "price", [], 2, |old: Euros| Self { cents: old.amount * 100 });
money!(Renamed.amount * 100, "cost", ["price"], 1);

fn lenient(transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
    Defaults::of(transport).strict_versions(false).on(transport)
}

async fn store(world: &World) -> Arc<dyn Store> {
    Arc::new(InMemoryStore::new(world.transport().await.env().clone()))
}

fn record<T: Money>(
    log: &Log<u64>,
) -> impl Fn(T, Context) -> Ready<Result<(), HandlerError>> + use<T> {
    let log = log.clone();
    move |message, _| {
        log.push(message.cents());
        ready(Ok(()))
    }
}

async fn answer<T: Money>(request: T, _: Context) -> Result<u64, HandlerError> {
    Ok(request.cents())
}
