//! Applies the options of `connect_with` to NATS and PostgreSQL, which have their own.

use postrider_core::options::Options;
use postrider_core::{Error, ErrorKind, Result};
#[cfg(feature = "nats")]
use postrider_transport_nats::{self as nats, Nats};
#[cfg(feature = "postgres")]
use postrider_transport_postgres::{self as postgres, Postgres};

#[cfg(feature = "nats")]
pub(crate) async fn nats(url: &str, mut options: Options) -> Result<Nats> {
    let provisioned = std::mem::take(&mut options.provisioned);
    check(&options, "NATS", |option| match option {
        "tls" => "set its authorities as `ca_certificate` in the URL",
        "name" => "set `connection_name` in the URL",
        "max_message_size" => "change `max_payload` of the server",
        _ => "remove it",
    })?;
    let mut own = nats::Options::default()
        .with_env(options.env.clone())
        .with_operation_timeout(options.operation_timeout)
        .with_max_reconnect_pause(options.max_reconnect_pause)
        .with_wait_for_broker(options.wait_for_broker)
        .with_refusal_timeout(options.refusal_timeout);
    own.provisioned = provisioned;
    own.secrets = options.secret_sources();
    Nats::connect_with(url, own).await
}

#[cfg(feature = "postgres")]
pub(crate) async fn postgres(url: &str, options: Options) -> Result<Postgres> {
    Postgres::connect_with(url, convert(&options)?).await
}

#[cfg(feature = "postgres")]
pub(crate) fn convert(options: &Options) -> Result<postgres::Options> {
    check(options, "PostgreSQL", |option| match option {
        "tls" => "set its authorities as `sslrootcert` in the URL",
        "name" => "set `application_name` in the URL",
        "connect_timeout" => "set it in the URL, in seconds",
        "max_message_size" => "change that setting in the database",
        "provisioned" => "remove it; declaring a queue needs no permission to create tables",
        _ => "remove it",
    })?;
    let mut own = postgres::Options::default()
        .with_env(options.env.clone())
        .with_operation_timeout(options.operation_timeout)
        .with_max_reconnect_pause(options.max_reconnect_pause)
        .with_wait_for_broker(options.wait_for_broker)
        .with_refusal_timeout(options.refusal_timeout);
    own.secrets = options.secret_sources();
    Ok(own)
}

/// Fails for an option without an equivalent. Ignoring `tls`, for example, would skip the verification of the server.
fn check(options: &Options, broker: &str, advice: fn(&str) -> &'static str) -> Result<()> {
    let default = Options::default();
    let set = [
        ("tls", options.tls.authorities().is_some()),
        ("name", options.name.is_some()),
        ("connect_timeout", options.connect_timeout != default.connect_timeout),
        ("max_message_size", options.max_message_size.is_some()),
        ("provisioned", options.provisioned),
    ];
    let Some((name, _)) = set.into_iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
    let why = format!("{broker} does not support the option `{name}`; {}", advice(name));
    Err(Error::new(ErrorKind::Unsupported, "connect", why))
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use std::time::Duration;

    use postrider_core::options::Tls;

    use super::*;

    const TIME: Duration = Duration::from_millis(1_234);

    #[test]
    fn applies_the_common_options() {
        let options =
            Options::default().with_operation_timeout(TIME).with_max_reconnect_pause(2 * TIME);
        let options = options.with_wait_for_broker(3 * TIME).with_refusal_timeout(4 * TIME);
        let options = convert(&options).unwrap();
        assert_eq!((options.wait_for_broker, options.refusal_timeout), (3 * TIME, 4 * TIME));
        assert_eq!((options.operation_timeout, options.max_reconnect_pause), (TIME, 2 * TIME));
    }

    #[test]
    fn names_an_option_that_it_cannot_apply() {
        let default = Options::default;
        for (options, name) in [
            (default().with_tls(Tls::default().with_authorities("pem")), "`tls`"),
            (default().with_name("shop"), "`name`"),
            (default().with_connect_timeout(TIME), "`connect_timeout`"),
            (default().with_provisioned_topology(), "`provisioned`"),
        ] {
            let error = convert(&options).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.message().contains(name), "{error}");
        }
    }
}
