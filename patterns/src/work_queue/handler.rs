//! The handlers of a worker, without their types.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use postrider_core::Message;
use serde::Serialize;

use super::{Task, limit::Permit, report, wire};
use crate::{
    codec::{Body, Codec, CodecError, Limits, Payload},
    consumer::Context,
    error::HandlerError,
    version::Versions,
};

#[derive(Debug)]
pub(super) struct HandlerOptions {
    pub(super) params: Params,
    pub(super) is_tracked: bool,
    /// Set if the task has a limit.
    pub(super) permit: Option<Permit>,
}

/// The encoded parameters of a task.
#[derive(Debug)]
pub(super) struct Params {
    pub(super) codec: Codec,
    pub(super) version: u32,
    /// Set if a decoder has read them. Otherwise they are in the message.
    pub(super) decoded: Option<Body>,
    pub(super) limits: Limits,
}

impl Params {
    pub(super) fn data<'a>(&'a self, message: &'a Message) -> Payload<'a> {
        match &self.decoded {
            Some(params) => Payload::decoded(params, self.limits),
            None => wire::params(message, self.limits),
        }
    }

    /// Fails for an expired task. This is the last step before a handler, also in a batch.
    pub(super) fn decode<T: Task>(&self, context: &Context) -> Result<T, HandlerError> {
        context.check_expiry()?;
        let task = Versions::of_task().read(self.version, self.data(context.message()));
        task.map_err(|error| HandlerError::undecodable(&error))
    }
}

/// The final report, if the task is tracked.
pub(super) type EncodedResult = Option<Result<Bytes, CodecError>>;

pub(super) type Handler = Arc<
    dyn Fn(HandlerOptions, Context) -> BoxFuture<'static, Result<EncodedResult, HandlerError>>
        + Send
        + Sync,
>;

pub(super) struct Registered {
    pub(super) handler: Handler,
    pub(super) is_batched: bool,
}

pub(super) fn handler<T, R, F, Fut>(handler: F) -> Handler
where
    T: Task,
    R: Serialize + Send + Sync + 'static,
    F: Fn(T, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
{
    undecoded_handler(move |params, context| {
        let handling = params.decode(&context).map(|task| handler(task, context));
        async { handling?.await }
    })
}

pub(super) fn undecoded_handler<R, F, Fut>(handler: F) -> Handler
where
    R: Serialize + Send + Sync + 'static,
    F: Fn(Params, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |HandlerOptions { params, is_tracked, .. }, context: Context| {
        let handler = Arc::clone(&handler);
        Box::pin(async move {
            let (attempt, codec, limits) = (context.attempt(), params.codec, params.limits);
            let result = handler(params, context).await?;
            Ok(is_tracked.then(|| report::encode_done(codec, limits, attempt, Some(&result))))
        })
    })
}

/// Makes a handler use the permit of its task. That happens only here, because middleware can delay or skip the handler.
pub(super) fn with_permit(handler: Handler) -> Handler {
    Arc::new(move |mut options: HandlerOptions, context: Context| match options.permit.take() {
        Some(permit) => Box::pin(permit.run(context.clone(), handler(options, context))),
        None => handler(options, context),
    })
}
