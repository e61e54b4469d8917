//! Each method of the typed client of a saga, with the types of its parameters, its result and its error.

use std::{collections::HashSet, fmt};

use postrider::{
    Error,
    error::SagaError,
    prelude::*,
    saga::{Action, SagaClient, SagaInfo, SagaRef, StepId},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    derives::{Full, Plain},
    yields,
};

fn find(
    post: &Postrider,
    client: &SagaClient,
    id: SagaId<Full>,
    text: String,
) -> [SagaRef<Full>; 6] {
    let _: Result<&SagaClient, Error> = post.saga_client();
    [
        post.saga::<Full>("7"),
        post.saga(&text),
        post.saga(text),
        post.saga(&id),
        client.saga::<Full>(&id),
        post.saga(id),
    ]
}

fn start_and_await(saga: &SagaRef<Full>, input: &Full, reason: &str) {
    let _: &SagaId<Full> = saga.id();
    yields::<Result<SagaId<Full>, Error>>(saga.start(input));
    yields::<Result<Changes, Error>>(saga.start_on_commit(input));
    yields::<Result<Vec<u32>, SagaError>>(saga.run(input));
    yields::<Result<Vec<u32>, SagaError>>(saga.result());
    yields::<Result<Option<Vec<u32>>, SagaError>>(saga.try_result());
    yields::<Result<SagaInfo, Error>>(saga.status());
    yields::<Result<Option<String>, Error>>(saga.own_status::<String>());
    yields::<Result<(), Error>>(saga.cancel(reason));
}

fn signal(saga: SagaRef<Plain>, signal: &Full, key: impl fmt::Display) {
    let saga: SagaRef<Plain> = saga.or_start(&Plain).with_key(key);
    yields::<Result<(), Error>>(saga.signal(signal));
    yields::<Result<u8, SagaError>>(saga.ask(signal));
    yields::<Result<Changes, Error>>(saga.signal_on_commit(signal));
}

fn offer(client: &SagaClient, event: &Full, message_id: Option<&str>) {
    yields::<Result<(), Error>>(client.offer_event(event, message_id, Duration::ZERO));
}

fn info(info: &SagaInfo, step: StepId, action: &Action) {
    let _: Vec<(&str, &Value)> = info.unread_signals().collect();
    let _: Option<String> = info.missed_signals();
    let _: Option<&str> = info.parent_id();
    let _: Option<String> = info.started_id(step, action);
    let _: (&Option<Value>, u64) = (&info.own_status, info.earlier_runs);
    let _: Option<(&String, &Value, Option<u32>)> =
        action.payload().map(|it| (&it.name, &it.data, it.version));
}

fn refusal(error: SagaError) -> Option<HandlerError> {
    match error {
        SagaError::Refused(error) => Some(error),
        _ => None,
    }
}

fn ids(id: &SagaId<Full>) -> impl Serialize + DeserializeOwned + fmt::Debug + Send + Sync + use<> {
    HashSet::from([id.clone(), id.as_str().into(), id.to_string().into()])
}
