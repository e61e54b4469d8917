//! Checks the stored sagas, repairs them, and finishes them.

use postrider::{
    ErrorClass,
    error::SagaError,
    prelude::*,
    saga::{SagaFilter, SagaInput, SagaQuery, SagaStatus},
};

use super::{
    functions::{Add, Deploy, Order, Tab, service},
    write::HELD,
};
use crate::support::soon;

pub(crate) async fn resume(post: &Postrider) {
    let sagas = post.saga_client().unwrap();
    assert_stored(post).await;
    let restart = sagas.details("restarted").await.unwrap().unwrap().restarted_as.expect("a mark");
    assert_eq!(sagas.restart("restarted").await.unwrap(), restart);
    for id in ["held-call", "held-function", "held-result", "held-step", "held-unsent"] {
        sagas.retry(id).await.expect(id);
    }
    sagas.rerun("held-task").await.unwrap();
    sagas.resume("paused").await.unwrap();
    sagas.cancel("sender", "too late").await.unwrap();
    // A repeat must be recognized.
    post.saga("shared").or_start_again(&Tab).with_key("once").signal(&Add(20)).await.unwrap();

    let shop = service(post, Deploy::Fixed);
    assert_eq!(shop.saga_functions().unwrap().verify().await.unwrap(), []);
    let running = shop.start().await.unwrap();
    // Only the stored result of a step is 7.
    for id in ["held-function", "held-result", "paused", "committed"] {
        assert_eq!(result::<Order>(post, id).await, Ok(7), "{id}");
    }
    let repeated = ["held-call", "held-step", "held-task", "held-unsent", "rerun", "retried"];
    for id in repeated.into_iter().chain(["failing", &restart]) {
        assert_eq!(result::<Order>(post, id).await, Ok(1), "{id}");
    }
    assert_eq!(result::<Order>(post, "undo-committed").await, Err(ErrorClass::Rejected));
    for id in ["sender", "recalling"] {
        assert_eq!(result::<Order>(post, id).await, Err(ErrorClass::Cancelled), "{id}");
    }
    assert_eq!(result::<Tab>(post, "tab-of-recalling").await, Err(ErrorClass::Cancelled));

    post.saga::<Tab>("tab-of-parent").signal(&Add(4)).await.unwrap();
    for (id, sum) in [("shared", 321), ("reopened", 3), ("tab-of-parent", 4)] {
        post.saga(id).or_start_again(&Tab).signal(&Add(0)).await.unwrap();
        assert_eq!(result::<Tab>(post, id).await, Ok(sum), "{id}");
    }
    assert_eq!(result::<Order>(post, "parent").await, Ok(4));
    running.stop().await;
}

async fn assert_stored(post: &Postrider) {
    // An index finds these by the bytes of their states.
    let list = async |filter| {
        let query = SagaQuery::new(filter, 100).with_newest_first();
        let sagas = post.saga_client().unwrap().page(&query).await.unwrap().sagas;
        let mut ids: Vec<_> = sagas.into_iter().map(|it| it.id).collect();
        ids.sort();
        ids
    };
    let held: Vec<_> = HELD.into_iter().filter(|id| *id != "rerun").collect();
    assert_eq!(list(SagaFilter::Held).await, held);
    assert_eq!(list(SagaFilter::Paused).await, ["paused"]);
    assert_eq!(list(SagaFilter::Failing).await, ["failing"]);
    assert_eq!(list(SagaFilter::Status(SagaStatus::Compensated)).await, ["restarted"]);

    let held = post.saga::<Order>("held-step").status().await.unwrap();
    assert_eq!((held.held_until().unwrap() - held.stuck_since.unwrap()).num_days(), 6);
    // The stored text of its problem decides whether a caller waits for a held saga.
    let outcome = async |id| post.saga::<Order>(id).try_result().await;
    assert!(matches!(outcome("held-step").await, Err(SagaError::Stuck(_))));
    assert!(matches!(outcome("retried").await, Ok(None)));
    assert_eq!(post.saga::<Tab>("shared").declared_status().await.unwrap(), Some(500));
}

async fn result<I: SagaInput<Output = i32>>(post: &Postrider, id: &str) -> Result<i32, ErrorClass> {
    soon(id, post.saga::<I>(id).result()).await.map_err(|error| match error {
        SagaError::Failed(error) => error.class(),
        other => panic!("{id}: {other}"),
    })
}
