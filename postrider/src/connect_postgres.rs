//! Connects to PostgreSQL with the options of `connect_with`.

use std::time::Duration;

use postrider_amqp::Options;
use postrider_core::{Error, ErrorKind, Result};
use postrider_transport_postgres::{self as postgres, Postgres};
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_millis(250);

pub(crate) async fn connect(url: &str, options: Options) -> Result<Postgres> {
    let deadline = options.env.deadline(options.wait_for_broker);
    let options = convert(options)?;
    loop {
        match Postgres::connect_with(url, options.clone()).await {
            Err(error)
                if error.kind() == ErrorKind::Unavailable && options.env.now() < deadline =>
            {
                sleep(PAUSE).await;
            }
            result => return result,
        }
    }
}

/// Fails for an option without an equivalent. Ignoring `tls`, for example, would skip the verification of the server.
fn convert(options: Options) -> Result<postgres::Options> {
    if let Some((name, advice)) = unsupported(&options) {
        let why = format!("PostgreSQL does not support the option `{name}`; {advice}");
        return Err(Error::new(ErrorKind::Unsupported, "connect", why));
    }
    Ok(postgres::Options::default()
        .with_env(options.env)
        .with_operation_timeout(options.operation_timeout)
        .with_max_reconnect_pause(options.max_reconnect_pause))
}

fn unsupported(options: &Options) -> Option<(&'static str, &'static str)> {
    let default = Options::default();
    Some(if !options.tls.is_empty() {
        ("tls", "set `sslrootcert`, `sslcert` and `sslkey` in the URL")
    } else if options.has_credentials() {
        ("credentials", "put the user and the password into the URL")
    } else if options.name.is_some() {
        ("name", "set `application_name` in the URL")
    } else if options.connect_timeout != default.connect_timeout {
        ("connect_timeout", "set it in the URL, in seconds")
    } else if options.max_message_size.is_some() {
        ("max_message_size", "change that setting in the database")
    } else if options.refusal_timeout != default.refusal_timeout {
        ("refusal_timeout", "remove it")
    } else if options.provisioned {
        ("provisioned", "remove it; declaring a queue needs no permission to create tables")
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use postrider_amqp::Tls;

    use super::*;

    const TIME: Duration = Duration::from_millis(1_234);

    #[test]
    fn applies_the_common_options() {
        let options =
            Options::default().with_operation_timeout(TIME).with_max_reconnect_pause(2 * TIME);
        let options = convert(options).unwrap();
        assert_eq!((options.operation_timeout, options.max_reconnect_pause), (TIME, 2 * TIME));
    }

    #[test]
    fn names_an_option_that_it_cannot_apply() {
        let default = Options::default;
        for (options, name) in [
            (default().with_tls(Tls::default().with_authorities("pem")), "`tls`"),
            (default().with_tls(Tls::default().with_identity_files("pem", "key")), "`tls`"),
            (default().with_password_file("password"), "`credentials`"),
            (default().with_name("shop"), "`name`"),
            (default().with_connect_timeout(TIME), "`connect_timeout`"),
            (default().with_refusal_timeout(TIME), "`refusal_timeout`"),
            (default().with_provisioned_topology(), "`provisioned`"),
        ] {
            let error = convert(options).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.message().contains(name), "{error}");
        }
    }
}
