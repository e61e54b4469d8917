//! Each method of the client, with the types of its parameters, its result and its error.

use std::{collections::HashSet, sync::Arc};

use postrider::{
    CancelOutcome, CommandBus, Error, EventBus, PublishError, QueryBus, RpcClient, RpcError,
    Schedules, Store, TaskInfo, Tasks, Transport, WorkQueue,
    error::{SagaError, StdHandlerError},
    message::MessageId,
    nats::{self, Nats},
    prelude::*,
    saga::RunningSagas,
    work_queue::Submitted,
};
use serde::{Serialize, de::DeserializeOwned};

use super::derives::{Any, Count, Full, Order, Plain};

/// Users spawn these futures.
fn yields<T>(_: impl Future<Output = T> + Send) {}

fn connect(url: &str, transport: &Arc<dyn Transport>, store: &Arc<dyn Store>) -> Postrider {
    yields::<Result<Postrider, Error>>(Postrider::connect(url));
    yields::<Result<Postrider, Error>>(Postrider::connect_with_store(url, url));
    yields::<Result<Nats, Error>>(Nats::connect(url));
    let options = nats::Options::default()
        .with_env(transport.env().clone())
        .with_max_reconnect_pause(Duration::ZERO)
        .with_operation_timeout(Duration::ZERO);
    yields::<Result<Nats, Error>>(Nats::connect_with(url, options));
    Postrider::new(transport).with_store(store)
}

fn replace_parts(post: Postrider, queue: WorkQueue, bus: EventBus, client: RpcClient) -> Postrider {
    post.with_work_queue(queue).with_event_bus(bus).with_rpc_client(client)
}

fn parts(post: &Postrider, context: &Context) {
    let _: Postrider = post.within(context);
    let _: &Arc<dyn Transport> = post.transport();
    let _: Result<&Arc<dyn Store>, Error> = post.store();
    let _: Result<Schedules, Error> = post.schedules();
    yields::<Result<&WorkQueue, Error>>(post.work_queue());
    yields::<Result<&EventBus, Error>>(post.event_bus());
    yields::<Result<&RpcClient, Error>>(post.rpc_client());
    yields::<Result<&CommandBus, Error>>(post.command_bus());
    yields::<Result<&QueryBus, Error>>(post.query_bus());
    yields::<Result<&Tasks, Error>>(post.tasks());
    yields::<Result<RunningSagas, Error>>(post.sagas("order"));
}

fn messages(post: &Postrider, request: &Full, event: &Any, options: fn() -> CallOptions) {
    yields::<Result<MessageId, PublishError>>(post.publish(&Plain));
    yields::<Result<MessageId, PublishError>>(post.publish(event));
    yields::<Result<Changes, PublishError>>(post.publish_on_commit(&Plain));
    yields::<Result<Vec<u32>, RpcError>>(post.call(request));
    yields::<Result<Vec<u32>, RpcError>>(post.call_with(request, options()));
    yields::<Result<u32, RpcError>>(post.send("7", &Order));
    yields::<Result<u32, RpcError>>(post.send_with("7", &Order, options()));
    yields::<Result<u32, RpcError>>(post.ask(&Count));
    yields::<Result<u32, RpcError>>(post.ask_with(&Count, options()));
    yields::<Result<(), Error>>(post.start_saga("order", "7", &Plain));
    yields::<Result<Changes, Error>>(post.start_saga_on_commit("order", "7", &Plain));
    yields::<Result<u32, SagaError>>(post.run_saga::<u32>("order", "7", &Plain));
    yields::<Result<(), Error>>(post.commit(Changes::new()));
    yields::<Result<u32, HandlerError>>(post.commit_reply(Changes::new(), 7));
}

fn tasks(post: &Postrider, task: &Full, id: &TaskId<Full>, schedule: fn() -> Schedule) {
    type Id = TaskId<Full>;
    let options = SubmitOptions::default;
    yields::<Result<Id, PublishError>>(post.submit(task));
    yields::<Result<Id, PublishError>>(post.submit_with(task, options()));
    yields::<Result<Submitted<Id>, PublishError>>(post.submit_unique(task, options()));
    yields::<Result<(Id, Changes), PublishError>>(post.submit_on_commit(task, options()));
    yields::<Result<TaskInfo, Error>>(post.status(id));
    yields::<Result<TaskInfo, Error>>(post.wait(id));
    yields::<Result<u32, StdHandlerError>>(post.result(id));
    yields::<Result<Option<u32>, StdHandlerError>>(post.try_result(id));
    yields::<Result<CancelOutcome, Error>>(post.cancel(id));
    yields::<Result<(), Error>>(post.set_schedule(schedule(), task));
    yields::<Result<(), Error>>(post.set_schedule_with(schedule(), task, options()));
}

fn ids(id: &TaskId<Full>) -> impl Serialize + DeserializeOwned + use<> {
    let untyped: &MessageId = id;
    HashSet::from([id.clone(), untyped.clone().into(), id.to_string().into(), "7".into()])
}
