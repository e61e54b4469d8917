use std::sync::Arc;

use futures_util::{Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    codec::Body,
    consumer::Context,
    error::{HandlerError, codes},
    rpc::bus::Format,
    version::Versions,
};

/// The encoded items of a streamed reply.
pub(super) type Items = BoxStream<'static, Result<Body, HandlerError>>;

/// Decodes the parameters, calls the handler, and encodes its reply.
pub(super) type Handler<T> =
    Arc<dyn Fn(Format, Context) -> BoxFuture<'static, Result<T, HandlerError>> + Send + Sync>;

#[derive(Clone)]
pub(super) enum Method {
    Unary(Handler<Body>),
    Streaming(Handler<Items>),
}

impl Method {
    pub(super) const fn streams(&self) -> bool {
        matches!(self, Self::Streaming(_))
    }

    pub(super) fn unary<P, R, F, Fut>(versions: Versions<P>, handler: F) -> Self
    where
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Fn(P, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
    {
        Self::Unary(erase(versions, handler, |format, context, reply: R| {
            encode(format, &context, &reply)
        }))
    }

    pub(super) fn streaming<P, R, S, F, Fut>(versions: Versions<P>, handler: F) -> Self
    where
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        S: Stream<Item = Result<R, HandlerError>> + Send + 'static,
        F: Fn(P, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, HandlerError>> + Send + 'static,
    {
        Self::Streaming(erase(versions, handler, |format, context, items: S| {
            Ok(items.map(move |item| encode(format, &context, &item?)).boxed())
        }))
    }
}

fn erase<P, R, T, F, Fut>(
    versions: Versions<P>,
    handler: F,
    encode: fn(Format, Context, R) -> Result<T, HandlerError>,
) -> Handler<T>
where
    P: DeserializeOwned + Send + 'static,
    R: Send + 'static,
    T: 'static,
    F: Fn(P, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, HandlerError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |format: Format, context: Context| {
        let handler = Arc::clone(&handler);
        Box::pin(async move {
            let params = versions.read(format.version, format.params(context.message())).map_err(
                |error| HandlerError::undecodable(&error).with_code(codes::INVALID_PARAMS),
            )?;
            let reply = handler(params, context.clone()).await?;
            encode(format, context, reply)
        })
    })
}

pub(super) fn encode<R: Serialize>(
    format: Format,
    context: &Context,
    reply: &R,
) -> Result<Body, HandlerError> {
    let encoded = format.encode_success(context, reply);
    encoded.map_err(|error| HandlerError::internal(error.to_string()))
}
