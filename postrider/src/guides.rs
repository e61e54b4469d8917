//! The guides are compiled and run as documentation tests.

#[doc = include_str!("../../README.md")]
struct Readme;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/calls.md")]
struct CallsGuide;

#[cfg(feature = "amqp091")]
#[doc = include_str!("../../docs/rabbitmq.md")]
struct RabbitMqGuide;

#[cfg(feature = "amqp10")]
#[doc = include_str!("../../docs/amqp10.md")]
struct Amqp10Guide;

#[doc = include_str!("../../docs/streams.md")]
struct StreamsGuide;

#[doc = include_str!("../../docs/dead_letters.md")]
struct DeadLettersGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/events.md")]
struct EventsGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/work_queue.md")]
struct WorkQueueGuide;
#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/defaults.md")]
struct DefaultsGuide;

#[doc = include_str!("../../docs/middleware.md")]
struct MiddlewareGuide;

#[cfg(feature = "opentelemetry")]
#[doc = include_str!("../../docs/observability.md")]
struct ObservabilityGuide;

#[doc = include_str!("../../docs/routing.md")]
struct RoutingGuide;

#[cfg(all(feature = "inmemory", feature = "admin"))]
#[doc = include_str!("../../docs/service.md")]
struct ServiceGuide;

#[doc = include_str!("../../docs/discovery.md")]
struct DiscoveryGuide;

#[cfg(all(feature = "inmemory", feature = "sqlite", feature = "postgres"))]
#[doc = include_str!("../../docs/outbox.md")]
struct OutboxGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/sagas.md")]
struct SagasGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/saga_testing.md")]
struct SagaTestingGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/testing.md")]
struct TestingGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/event_sourcing.md")]
struct EventSourcingGuide;

#[cfg(feature = "inmemory")]
#[doc = include_str!("../../docs/cqrs.md")]
struct CqrsGuide;
