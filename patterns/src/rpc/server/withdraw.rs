use std::{collections::HashMap, sync::Arc, time::Duration};

use super::method::Method;
use crate::{
    consumer::Context,
    error::{ErrorClass, HandlerError},
    idempotency::{IdempotencyStore, Withdrawal, withdraw},
    rpc::{
        bus::Bus,
        repeats::first_key,
        withdraw::{Withdraw, WithdrawReply, command_key, request_key},
    },
    store::{Aftermath, HandlerReach, Reach},
    version::{HandlerTable, Versions},
};

/// Returns the method that withdraws requests to a service.
///
/// `is_shared` is whether all servers of the service have this store. Otherwise this server does not know whether another
/// one has handled the request. It still withdraws the request here, so that an undo does not overtake its own handler.
pub(super) fn method(
    service: String,
    bus: Option<Bus>,
    (store, is_shared): (Arc<dyn IdempotencyStore>, bool),
    methods: &HandlerTable<Method>,
) -> Method {
    let describe = |name: &str| {
        let (accepts, _) = methods.named(name).next()?;
        let reaches: Vec<_> = methods.named(name).map(|(it, _)| it.reach.clone()).collect();
        Some((name.to_owned(), (accepts.first_name().to_owned(), reaches)))
    };
    let known: HashMap<_, _> = methods.names().filter_map(describe).collect();
    Method::unary(Versions::of_request(), move |request: Withdraw, context: Context| {
        let known = known.get(&request.method);
        let method = known.map_or(&request.method, |(first_name, _)| first_name);
        let key = match bus {
            None => request_key(&service, method, &request.caller, &request.key),
            Some(_) => command_key(&service, method, &request.key),
        };
        // The handlers of several versions may differ.
        let reaches = known.into_iter().flat_map(|(_, all)| all).map(HandlerReach::get);
        let reach = reaches.reduce(|a, b| if a == b { a } else { Reach::Unknown });
        let store = Arc::clone(&store);
        async move {
            let withdrawing = context.cancellation().run_until_cancelled(withdraw(&*store, key));
            let withdrawal = withdrawing.await.unwrap_or_else(|| {
                let why = "the request to withdraw is still being handled";
                Err(HandlerError::new(ErrorClass::Cancelled, why))
            })?;
            if !is_shared {
                let why = "the servers of this service share no idempotency keys, so they cannot \
                           withdraw requests; set RpcServer::idempotent_with";
                return Err(HandlerError::unsupported(why));
            }
            let aftermath =
                aftermath(&*store, &request, withdrawal, reach.unwrap_or_default()).await?;
            Ok(WithdrawReply::new(aftermath, request.was_refused.is_some()))
        }
    })
}

async fn aftermath(
    keys: &dyn IdempotencyStore,
    request: &Withdraw,
    withdrawal: Withdrawal,
    reach: Reach,
) -> Result<Aftermath, HandlerError> {
    // Half, because the withdrawal may have waited in its queue.
    let is_old = |(age, kept): (u64, Duration)| Duration::from_millis(age) >= kept / 2;
    let may_be_forgotten = request.age_ms.zip(keys.retention()).is_some_and(is_old);
    Ok(match (withdrawal, request.was_refused, keys.backing_store()) {
        (Withdrawal::Unhandled, ..) if may_be_forgotten => Aftermath::Unknown,
        (Withdrawal::Unhandled, ..) => Aftermath::Nothing,
        (Withdrawal::Failed, Some(was_refused), Some(store)) => {
            let step_key = first_key(&request.key).unwrap_or(&request.key);
            Aftermath::of_failure(&*store, step_key, reach, was_refused).await?
        }
        _ => Aftermath::Done,
    })
}
