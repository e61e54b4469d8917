use std::{env, process::ExitCode};

use postrider_testkit::world::{self, Test};

/// Runs tests in memory, and with `--include-ignored` or the feature `live-broker` also on RabbitMQ.
pub(crate) fn run(modules: &[&[Test]]) -> ExitCode {
    let is_live =
        cfg!(feature = "live-broker") || env::args().any(|word| word == "--include-ignored");
    world::run(modules, if is_live { rabbitmq::TRANSPORTS } else { &[] })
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
