//! The errors of handlers and patterns.
//!
//! The [`ErrorClass`] of a [`HandlerError`] decides whether a message is retried or dead-lettered.
//! Every error that converts into `Box<dyn Error + Send + Sync>` converts into it by `?`, for example `anyhow::Error`:
//!
//! | error | class and code |
//! |---|---|
//! | an error of Postrider, also as a source of another error or with `anyhow`'s `context` | unchanged |
//! | any other error, a `String`, a `&'static str` | [`ErrorClass::Internal`], which is retried |
//!
//! If the error says that a store or the broker has failed, it is an [outage](HandlerError::is_outage): the message waits,
//! and uses up no retry.
//!
//! An error with `#[error(transparent)]` of `thiserror` hides its source, so give it a text of its own.
//!
//! To decide yourself, return a `HandlerError`, for example [`HandlerError::rejected`].
//!
//! `?` converts a `HandlerError` into `Box<dyn Error>`. [`HandlerError::into_std`] prepares it for `anyhow` and
//! `Box<dyn Error + Send + Sync>`, and [`HandlerError::http_status`] for an HTTP response.
//!
//! # Example
//!
//! ```
//! use postrider::{ErrorClass, HandlerError};
//!
//! fn parse(text: &str) -> Result<u32, HandlerError> {
//!     if text.is_empty() {
//!         return Err(HandlerError::rejected("EMPTY_ORDER", "an order needs a line"));
//!     }
//!     Ok(text.parse()?)
//! }
//!
//! assert_eq!(parse("").unwrap_err().code(), "EMPTY_ORDER");
//! assert_eq!(parse("x").unwrap_err().class(), ErrorClass::Internal);
//! ```

mod answer;
mod class;
pub mod codes;
mod domain;
mod earlier_runs;
mod fault;
mod handler;
mod http;
mod publish;
mod refused;
mod rpc;
mod saga;
mod source;
mod stream;
pub mod stream_codes;
pub(crate) mod task;
mod text;

pub(crate) use self::{
    answer::is_answer,
    earlier_runs::EarlierRuns,
    fault::{CALL_NODE_DOWN, CALL_NOT_SENT, CALL_REJECTED, class_of},
    refused::RefusedEffect,
    saga::SagaEnded,
    text::{shorten, truncate},
};
pub use self::{
    class::{ErrorClass, UnknownClass},
    domain::{DomainError, RejectionDetail},
    handler::{HandlerError, StdHandlerError},
    publish::{PartlySent, PublishError},
    rpc::RpcError,
    saga::{SagaError, SagaProblem},
    stream::StreamError,
};
