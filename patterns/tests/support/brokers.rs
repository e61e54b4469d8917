#[path = "../../../transport-sqlite/tests/support/harness.rs"]
pub(crate) mod sqlite;

use std::{env, process::ExitCode, sync::Arc};

use postrider_testkit::{
    nats,
    rabbitmq::Release,
    world::{Suite, Test},
};
use postrider_transport_nats::Nats;

/// Runs tests in memory. Those on RabbitMQ, PostgreSQL, NATS and SQLite are ignored, unless the feature `live-broker` is enabled.
pub(crate) fn run(modules: &[&[Test]]) -> ExitCode {
    let mut suite = Suite::new(modules);
    if cfg!(feature = "live-broker") {
        suite = on_servers(suite);
    } else if env::args().any(|word| word == "--ignored" || word == "--include-ignored") {
        // Otherwise they are left out, because thousands of lines would report them as ignored.
        suite = on_servers(suite).ignored();
    }
    suite.in_memory().run()
}

fn on_servers(suite: Suite) -> Suite {
    let nats =
        nats::harness(|url| Box::pin(async move { Ok(Arc::new(Nats::connect(&url).await?) as _) }));
    suite
        .on_releases(Release::ALL, rabbitmq::TRANSPORTS)
        .on(&postgres::harness(), include_str!("not_on_postgres.txt"))
        .on(&nats, include_str!("not_on_nats.txt"))
        .on(&sqlite::harness(), "")
}

mod postgres {
    use std::{sync::Arc, time::Duration};

    use postrider_core::{Result, Transport};
    use postrider_testkit::harness::BrokerHarness;
    use postrider_transport_postgres::{Options, Postgres};

    pub(super) fn harness() -> Arc<dyn BrokerHarness> {
        postrider_testkit::postgres::harness(|url, _heartbeat| Box::pin(connect(url)))
    }

    async fn connect(url: String) -> Result<Arc<dyn Transport>> {
        let options = Options::default().with_max_reconnect_pause(Duration::from_secs(1));
        Ok(Arc::new(Postgres::connect_with(&url, options).await?))
    }
}

mod rabbitmq {
    use std::{sync::Arc, time::Duration};

    use postrider_core::{Result, Transport};
    use postrider_testkit::rabbitmq::{Connect, Login};
    use postrider_transport_amqp10::Amqp10;
    use postrider_transport_amqp091::Amqp091;

    const MAX_RECONNECT_PAUSE: Duration = Duration::from_secs(1);

    pub(super) const TRANSPORTS: &[(&str, Connect)] = &[
        ("amqp091", |login| Box::pin(amqp091(login))),
        ("amqp10", |login| Box::pin(amqp10(login))),
    ];

    fn url(scheme: &str, login: &Login) -> String {
        let Login { address, user, password, .. } = login;
        let virtual_host = login.virtual_host.replace('/', "%2f");
        format!("{scheme}://{user}:{password}@{address}/{virtual_host}")
    }

    async fn amqp091(login: Login) -> Result<Arc<dyn Transport>> {
        let url = url("amqp", &login);
        let options = postrider_transport_amqp091::Options::default();
        let options = options.with_name(login.user).with_max_reconnect_pause(MAX_RECONNECT_PAUSE);
        Ok(Arc::new(Amqp091::connect_with(&url, options).await?))
    }

    async fn amqp10(login: Login) -> Result<Arc<dyn Transport>> {
        let url = url("amqp10", &login);
        let options = postrider_transport_amqp10::Options::default();
        let options = options.with_name(login.user).with_max_reconnect_pause(MAX_RECONNECT_PAUSE);
        Ok(Arc::new(Amqp10::connect_with(&url, options).await?))
    }
}
