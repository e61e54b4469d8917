use std::{collections::HashMap, sync::Arc, time::Duration};

use super::method::Method;
use crate::{
    consumer::{Context, check_entity_type},
    error::{EarlierRuns, ErrorClass, HandlerError},
    idempotency::{IdempotencyStore, StepHandler, Withdrawal, withdraw},
    rpc::{
        bus::Bus,
        owners::Owners,
        repeats::first_key,
        withdraw::{Withdraw, WithdrawReply, command_key, request_key},
    },
    store::Aftermath,
    version::{Accepts, HandlerTable, Versions},
};

pub(super) fn step_handler(service: &str, bus: Option<Bus>, accepts: &Accepts) -> StepHandler {
    let kind = if bus.is_some() { "command" } else { "request" };
    StepHandler::new(accepts.reach, [kind, service, accepts.first_name()], accepts.version)
}

/// Returns the method that withdraws requests to a service.
///
/// `is_shared` is whether all servers of the service have this store. Otherwise this server does not know whether another
/// one has handled the request. It still withdraws the request here, so that an undo does not overtake its own handler.
pub(super) fn method(
    service: &str,
    bus: Option<Bus>,
    (store, is_shared): (Arc<dyn IdempotencyStore>, bool),
    owners: &Arc<Owners>,
    methods: &HandlerTable<Method>,
) -> Method {
    let owners = Arc::clone(owners);
    let describe = |name: &str| {
        let (accepts, _) = methods.named(name).next()?;
        let handlers: Vec<_> =
            methods.named(name).map(|(it, _)| step_handler(service, bus, it)).collect();
        Some((name.to_owned(), (accepts.first_name().to_owned(), handlers, accepts.entity_type)))
    };
    let known: HashMap<_, _> = methods.names().filter_map(describe).collect();
    Method::unary(Versions::of_request(), move |request: Withdraw, context: Context| {
        let known = known.get(&request.method);
        let method = known.map_or(&request.method, |(first_name, ..)| first_name).clone();
        let handlers = known.map(|(_, handlers, _)| handlers.clone()).unwrap_or_default();
        let entity_type = known.and_then(|(.., entity_type)| *entity_type);
        let (store, owners) = (Arc::clone(&store), Arc::clone(&owners));
        async move {
            check_entity_type(context.message(), &request.method, entity_type)?;
            let service = owners.first_service(&method).await?;
            let key = match bus {
                None => request_key(service, &method, &request.caller, &request.key),
                Some(_) => command_key(service, &method, &request.key),
            };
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
            let aftermath = aftermath(&*store, &request, withdrawal, &handlers).await?;
            Ok(WithdrawReply::new(aftermath, request.ending.is_some()))
        }
    })
}

async fn aftermath(
    keys: &dyn IdempotencyStore,
    request: &Withdraw,
    withdrawal: Withdrawal,
    handlers: &[StepHandler],
) -> Result<Aftermath, HandlerError> {
    // Half, because the withdrawal may have waited in its queue.
    let is_old = |(age, kept): (u64, Duration)| Duration::from_millis(age) >= kept / 2;
    let may_be_forgotten = request.age_ms.zip(keys.retention()).is_some_and(is_old);
    Ok(match (withdrawal, request.ending, keys.backing_store()) {
        (Withdrawal::Unhandled, ..) if may_be_forgotten => Aftermath::Unknown,
        (Withdrawal::Unhandled, ..) => Aftermath::Nothing,
        (Withdrawal::Failed | Withdrawal::Refused, Some(mut ending), Some(store)) => {
            if withdrawal == Withdrawal::Failed {
                ending = ending.after(EarlierRuns::Failed);
            }
            let step_key = first_key(&request.key).unwrap_or(&request.key);
            Aftermath::of_failure(&*store, step_key, handlers, ending).await?
        }
        _ => Aftermath::Done,
    })
}
