use std::{collections::HashMap, sync::Arc, time::Duration};

use super::method::Method;
use crate::{
    consumer::Context,
    error::{ErrorClass, HandlerError},
    idempotency::{IdempotencyStore, withdraw},
    rpc::{
        bus::Bus,
        withdraw::{Withdraw, command_key, request_key},
    },
    version::{HandlerTable, Versions},
};

/// Returns the method that withdraws requests to a service.
///
/// `store` is the store that all servers of the service share, if any. Without one, this server does not know whether
/// another one has handled the request.
pub(super) fn method(
    service: String,
    bus: Option<Bus>,
    store: Option<Arc<dyn IdempotencyStore>>,
    methods: &HandlerTable<Method>,
) -> Method {
    let first_name =
        |name: &str| Some((name.to_owned(), methods.named(name).next()?.0.first_name().to_owned()));
    let first_names: HashMap<_, _> = methods.names().filter_map(first_name).collect();
    Method::unary(Versions::of_request(), move |request: Withdraw, context: Context| {
        let method = first_names.get(&request.method).unwrap_or(&request.method);
        let key = match bus {
            None => request_key(&service, method, &request.caller, &request.key),
            Some(_) => command_key(&service, method, &request.key),
        };
        let store = store.clone();
        async move {
            let store = store.ok_or_else(|| {
                let why = "the servers of this service share no idempotency keys, so they cannot \
                           withdraw requests; set RpcServer::idempotent_with";
                HandlerError::unsupported(why)
            })?;
            let withdrawing = context.cancellation().run_until_cancelled(withdraw(&*store, key));
            let was_handled = withdrawing.await.unwrap_or_else(|| {
                let why = "the request to withdraw is still being handled";
                Err(HandlerError::new(ErrorClass::Cancelled, why))
            })?;
            // Half, because the withdrawal may have waited in its queue.
            let is_forgotten =
                |(age, kept): (u64, Duration)| Duration::from_millis(age) >= kept / 2;
            Ok(was_handled || request.age_ms.zip(store.retention()).is_some_and(is_forgotten))
        }
    })
}
