//! Runs sagas that are started from Python, over RabbitMQ.

use postrider::{Context, HandlerError, RpcServer, Sagas, saga::steps::StepSaga};

use crate::common::{Protocol, TIMEOUT, VirtualHost, run_python};

async fn release(_order: u32, _context: Context) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_sagas_of_a_python_client() {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    let transport = postrider::connect(&host.program_url()).await.expect("a connection");
    let store = postrider::store("memory:").await.expect("a store");
    let inventory = RpcServer::new("inventory")
        .method_named("reserve", |order: u32, _| async move { Ok(format!("shelf {order}")) })
        .method_named("release", release)
        .idempotent_with(&store)
        .start(&transport);
    let _inventory = inventory.await.expect("a service");
    let handlers = RpcServer::new(StepSaga::SERVICE)
        .method_named("charge", |order: u32, _| async move {
            let refused = HandlerError::rejected("NO_MONEY", "the card was declined");
            if order == 8 { Err(refused) } else { Ok(()) }
        })
        .method_named("refund", release)
        .idempotent_with(&store)
        .start(&transport);
    let _handlers = handlers.await.expect("a service");
    let sagas = Sagas::new(&transport, &store).accept_requests(true).start().await;
    let sagas = sagas.expect("sagas");

    run_python("step_saga.py", host.program_url(), 3).await;
    sagas.stop(TIMEOUT).await;
    transport.close(TIMEOUT).await.expect("closing");
    host.remove().await;
}
