use std::{env, process::ExitCode, sync::Arc};

use postrider_testkit::{
    nats,
    world::{Suite, Test},
};
use postrider_transport_nats::Nats;

/// Runs tests in memory, and with `--include-ignored` or the feature `live-broker` also on RabbitMQ, PostgreSQL and NATS.
pub(crate) fn run(modules: &[&[Test]]) -> ExitCode {
    let is_live =
        cfg!(feature = "live-broker") || env::args().any(|word| word == "--include-ignored");
    let mut suite = Suite::new(modules).in_memory();
    if is_live {
        suite = suite.on_rabbitmq(rabbitmq::TRANSPORTS);
        if env::var_os(postgres::URL).is_some() {
            suite = suite.on(&postgres::harness(), include_str!("not_on_postgres.txt"));
        } else {
            eprintln!("skipping postgres: {} is not set", postgres::URL);
        }
        if env::var_os(nats::PROGRAM).is_some() {
            let harness = nats::harness(|url| {
                Box::pin(async move { Ok(Arc::new(Nats::connect(&url).await?) as _) })
            });
            suite = suite.on(&harness, include_str!("not_on_nats.txt"));
        } else {
            eprintln!("skipping nats: {} is not set", nats::PROGRAM);
        }
    }
    suite.run()
}

mod postgres {
    use std::{sync::Arc, time::Duration};

    use postrider_core::{Result, Transport};
    use postrider_testkit::harness::BrokerHarness;
    use postrider_transport_postgres::{Options, Postgres};

    pub(super) const URL: &str = "POSTRIDER_POSTGRES_URL";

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
