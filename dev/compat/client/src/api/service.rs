//! Each method of the builder of services, and each form of a handler.

use std::io;

use axum::{Router, extract, routing::get};
use postrider::{
    Error, OutboxRelay, RpcServer, RunningService, Sagas, Service, Subscription, Worker,
    prelude::*, service::ServiceReport,
};
use tokio::net::TcpListener;

use super::derives::{Any, Count, Full, Order, Plain};

type Handled<T = ()> = Result<T, HandlerError>;

fn tasks(service: ServiceBuilder, limits: fn() -> BatchLimits) -> ServiceBuilder<u32> {
    service
        .state(7_u32)
        .task(async |_: Plain| Handled::Ok(()))
        .task(async |_: Plain| anyhow::Ok(()))
        .task(async |_: Plain| io::Result::Ok(()))
        .task(async |State(number): State<u32>, _: Full| Handled::Ok(number))
        .task(async |_: Full, number: extract::State<u32>| Handled::Ok(*number))
        .task(async |_: Postrider, _: Context, _: Plain| Handled::Ok(()))
        .task(async |_: Postrider, _: Plain, _: Context| Handled::Ok(()))
        .task(async |_: Plain, _: Postrider, _: Context| Handled::Ok(()))
        .task(async |_: State<u32>, _: Postrider, _: Context, _: Plain| Handled::Ok(()))
        .task(async |_: State<u32>, _: Postrider, _: Plain, _: Context| Handled::Ok(()))
        .task(async |_: State<u32>, _: Plain, _: Postrider, _: Context| Handled::Ok(()))
        .task(async |_: Plain, _: State<u32>, _: Postrider, _: Context| Handled::Ok(()))
        .batch(limits(), async |_: Postrider, _: Batch<Plain>| Handled::Ok(()))
        .batch(limits(), async |_: Batch<Plain>| Handled::Ok(vec![Handled::Ok(())]))
        .batch(limits(), async |_: Batch<Full>| Handled::Ok(vec![Handled::Ok(7_u32)]))
}

fn other_handlers(service: ServiceBuilder, limits: BatchLimits) -> ServiceBuilder {
    service
        .ephemeral("live")
        .event(async |_: Plain| Handled::Ok(()))
        .event_in("live", async |_: Any, _: Context| Handled::Ok(()))
        .event_batch("batches", limits, async |_: Batch<Plain>| Handled::Ok(()))
        .method(async |_: Full| Handled::Ok(vec![7_u32]))
        .command(async |_: Order| Handled::Ok(7_u32))
        .query(async |_: Count| Handled::Ok(7_u32))
        .saga("order", async |_: Saga, _: Postrider, input: u32| Handled::Ok(input))
}

fn options(post: &Postrider, name: String, schedule: Schedule) -> ServiceBuilder {
    let _: Result<&Sagas, Error> = post.service(name).saga_functions();
    post.service("shop")
        .worker("work", |it: Worker| it)
        .subscription("events", |it: Subscription| it)
        .server("shop", |it: RpcServer| it)
        .command_server(|it: RpcServer| it)
        .query_server(|it: RpcServer| it)
        .sagas(|it: Sagas| it)
        .outbox(|it: OutboxRelay| it)
        .without_outbox()
        .schedule(schedule)
        .run_time_schedules()
        .configure(|it: Service| it)
}

fn http(post: &Postrider, listener: TcpListener) -> ServiceBuilder {
    let route = async |_: Postrider, _: State<Postrider>| Handled::Ok("done");
    post.service("shop")
        .http(listener, Router::new().route("/", get(route)).with_state(post.clone()))
}

fn run(service: fn() -> ServiceBuilder<u32>) -> impl Future + Send + 'static {
    let (built, started, run) =
        (service().build(), service().start(), service().run_until_signal());
    async {
        let _: Result<Service, Error> = built.await;
        let _: Result<RunningService, Error> = started.await;
        let _: Result<ServiceReport, Error> = run.await;
    }
}
