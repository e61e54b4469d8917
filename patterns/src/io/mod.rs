//! Shared parts of the patterns that publish and receive messages.

mod adopt;
mod background_publisher;
mod broadcast_listener;
mod declare;
mod exchange_watch;
mod need;
mod outbox;
mod publisher_middleware;
mod rebinding;
mod recent_ids;
mod sent_routes;
pub(crate) mod standby;

pub use self::publisher_middleware::PublisherMiddleware;
pub(crate) use self::{
    adopt::is_limited,
    background_publisher::{BackgroundPublisher, ignore_unroutable},
    broadcast_listener::{BroadcastEvent, BroadcastListener},
    declare::{Declared, declare, declare_if_permitted, declare_or, declare_quietly},
    exchange_watch::ExchangeWatch,
    need::{Need, naming_transport},
    outbox::{from_outbox, shorten_ttl, to_outbox},
    rebinding::keep_bound,
    recent_ids::RecentIds,
    sent_routes::SentRoutes,
};
