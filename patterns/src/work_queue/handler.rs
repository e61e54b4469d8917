//! The handlers of a worker, without their types.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};

use super::{limit::Permit, report, wire};
use crate::{
    codec::{Codec, CodecError, Limits},
    consumer::Context,
    error::HandlerError,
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
    /// Set if a decoder has read them. Otherwise they are in the message.
    pub(super) decoded: Option<Bytes>,
    pub(super) limits: Limits,
}

impl Params {
    /// Fails for an expired task. This is the last step before a handler, also in a batch.
    pub(super) fn decode<T: DeserializeOwned>(&self, context: &Context) -> Result<T, HandlerError> {
        context.check_expiry()?;
        let task = match &self.decoded {
            Some(params) => self.codec.read(params, self.limits),
            None => wire::decode_params(self.codec, self.limits, &context.message().body),
        };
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

pub(super) fn handler<T, R, F, Fut>(handler: F) -> Handler
where
    T: DeserializeOwned + Send + 'static,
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
