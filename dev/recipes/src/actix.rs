//! Serves HTTP with actix-web as a part of a service.

use std::{future::poll_fn, net::TcpListener};

use actix_web::{App, HttpServer, dev::Service as _, web};
use postrider::prelude::*;

pub fn with_http(
    service: ServiceBuilder,
    post: Postrider,
    listener: TcpListener,
    routes: fn(&mut web::ServiceConfig),
) -> ServiceBuilder {
    let runtime = tokio::runtime::Handle::current();
    let app = move || {
        let runtime = runtime.clone();
        let app = App::new().app_data(web::Data::new(post.clone())).configure(routes);
        // What a route starts must belong to the runtime of the service.
        app.wrap_fn(move |request, next| {
            let (runtime, mut response) = (runtime.clone(), Box::pin(next.call(request)));
            poll_fn(move |context| {
                let _entered = runtime.enter();
                response.as_mut().poll(context)
            })
        })
    };
    let serve = |shutdown| {
        // The service handles the signals, and gives the requests half of its 30 seconds.
        let server = HttpServer::new(app).shutdown_signal(shutdown).shutdown_timeout(14);
        let server = server.listen(listener).map(HttpServer::run);
        async move { Ok(server?.await?) }
    };
    service.configure(|service| service.background("http", serve))
}
