//! Infinity and NaN, which the JSON of a journal cannot store.

use std::collections::BTreeMap;

use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    Codec, HandlerError,
    saga::{Execution, Saga, SagaFunction},
};
use serde::Serialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{World, connect};
use crate::{
    saga::{NOW, ask, run},
    support::{declare_queue, publish, take},
};

const INFINITY: Option<f64> = Some(f64::INFINITY);

/// Uses the numbers in a call, an undo, a call after the pivot, and its result: one in each turn.
fn using(numbers: [Option<f64>; 4]) -> SagaFunction {
    SagaFunction::new(move |saga: Saga, _: u64| async move {
        // It is created one turn before it starts.
        let second = saga.call_named::<u64>("shop", "ask", &1).undo_named("undo", &numbers[1]);
        ask(&saga, numbers[0]).await?;
        second.await?;
        saga.pivot().call_named::<u64>("shop", "ship", &numbers[2]).await;
        Ok(numbers[3])
    })
}

#[test]
fn a_new_turn_with_such_a_number_is_not_stored() {
    for (turn, place) in ["shop.ask", "shop.undo", "shop.ship", "result"].into_iter().enumerate() {
        let mut numbers = [Some(1.0); 4];
        numbers[turn] = Some(f64::NAN);
        let (journal, end) = run(&using(numbers));
        let problem = end.unwrap_err().to_string();
        assert!(problem.contains(place) && problem.contains("NaN"), "{problem}");
        assert_eq!(journal.len(), turn);
    }
}

#[test]
fn turns_that_were_stored_with_null_replay() {
    // Stored journals can have infinity in the form of `None`.
    let (journal, _) = run(&using([None; 4]));
    let function = using([INFINITY; 4]);
    assert!(Execution::replay(&function, "saga", &journal).unwrap().progress().is_finished());
    let mut saga = Execution::resume(&function, "saga", &journal[..1]).unwrap();
    saga.reply(0, Ok(json!(0)));
    assert!(saga.turn(NOW).unwrap_err().to_string().contains("shop.undo"));
}

#[tokio::test(start_paused = true)]
async fn inputs_signals_and_results_of_steps_are_refused() {
    async fn divide(saga: Saga, _: Option<f64>) -> Result<(), HandlerError> {
        saga.run("divide", async |_| Ok([INFINITY])).await.map(drop)
    }
    let world = World::new().await;
    let sagas = world.sagas().on("divide", divide).start().await.unwrap();
    let input = sagas.start_saga("divide", "1", &INFINITY).await;
    let signal = sagas.signal("1", "limit", &INFINITY).await;
    let work = sagas.run::<()>("divide", "1", &1.0).await;
    for result in [format!("{input:?}"), format!("{signal:?}"), format!("{work:?}")] {
        assert!(result.contains("JSON has no number inf"), "{result}");
    }
}

/// Returns what a step receives from a service that always replies in MessagePack.
async fn receive(data: impl Serialize) -> Result<Value, String> {
    #[derive(Serialize)]
    struct Reply<T> {
        status: &'static str,
        data: T,
    }
    async fn measure(saga: Saga, (): ()) -> Result<Value, HandlerError> {
        saga.call_named("meter", "read", &()).await
    }
    let world = World::new().await;
    let transport = connect(&world.broker);
    declare_queue(&*transport, Queue::classic("rpc_meter")).await;
    let sagas = world.sagas().on("measure", measure).start().await.unwrap();
    let meter = async {
        let request = take(&*transport, "rpc_meter").await;
        let body = Codec::MessagePack.encode(&Reply { status: "success", data }).unwrap();
        let reply = Message::new(body).with_correlation_id(request.correlation_id.unwrap());
        publish(&*transport, Address::queue(request.reply_to.unwrap()), reply).await;
    };
    let ((), result) = tokio::join!(meter, sagas.run("measure", "1", &()));
    result.map_err(|error| format!("{error:?}"))
}

#[tokio::test(start_paused = true)]
async fn replies_in_messagepack_arrive_whole_or_fail() {
    let plain = json!({"all": [null, true, -1, u64::MAX, 0.5, "a", {}]});
    let compact = (BTreeMap::from([(Uuid::nil(), Uuid::max())]), BTreeMap::from([(-1, 0.5_f32)]));
    assert_eq!(receive(&plain).await.as_ref(), Ok(&plain));
    assert_eq!(receive(&compact).await, Ok(json!(compact)));
    let error = receive([INFINITY]).await.unwrap_err();
    assert!(error.contains("JSON has no number inf"), "{error}");
}
