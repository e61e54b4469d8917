use std::sync::Arc;

use postrider_core::{Error, ErrorKind, Result, Transport, options::Options};
use postrider_patterns::service::connect_until_signal;

/// The URL schemes that this build supports.
const SCHEMES: &[&str] = &[
    #[cfg(feature = "inmemory")]
    "memory",
    #[cfg(feature = "amqp091")]
    "amqp",
    #[cfg(all(feature = "amqp091", feature = "tls"))]
    "amqps",
    #[cfg(feature = "amqp10")]
    "amqp10",
    #[cfg(all(feature = "amqp10", feature = "tls"))]
    "amqp10s",
    #[cfg(feature = "postgres")]
    "postgres",
    #[cfg(feature = "postgres")]
    "postgresql",
    #[cfg(feature = "nats")]
    "nats",
    #[cfg(feature = "sqlite")]
    "sqlite",
];

/// Connects to the broker at `url`. Cancellation safe.
///
/// An AMQP URL can list the nodes of a cluster: `amqp://user:password@a:5672,b:5672/vhost`.
///
/// `postgres://user:password@host/database`, or `postgresql://`, uses PostgreSQL as the broker. The same URL can serve as
/// the [`store`](crate::store()). The tables are created if they are missing.
///
/// `nats://user:password@a:4222,b:4222` uses NATS JetStream, and so does `tls://`. `nats::Nats::connect` lists its parameters.
///
/// `sqlite:shop.db` uses a file, which the processes of one machine can share. It is created if it is missing, and can also be
/// the store.
///
/// `memory://name` is a broker inside this process, shared by all connections with this name.
/// `memory://` creates a new one. With `?strict=amqp` or `?strict=amqp10`, the connection refuses what RabbitMQ refuses
/// over that protocol, such as a delay together with a time to live.
///
/// Every URL takes `?wait_for_broker=60`: the first connection is then retried for so many seconds while the broker is
/// unavailable.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] for an invalid URL, [`ErrorKind::Unsupported`] for a scheme that this build
/// does not support, and the errors of the transport. [`ErrorKind::Closed`] if the program is process 1, as in a container,
/// and receives SIGTERM or SIGINT while it connects. Linux does not end that process at these signals.
///
/// # Example
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let _transport = postrider::connect("MEMORY://loft").await.unwrap();
/// let error = postrider::connect("carrier-pigeon://loft").await.unwrap_err();
/// assert!(error.to_string().contains("memory://"));
/// # }
/// ```
pub async fn connect(url: &str) -> Result<Arc<dyn Transport>> {
    connect_until_signal(open(url, Options::default())).await
}

/// Connects with options, of which [those in the URL](connect) take precedence. The in-memory broker uses only
/// [`Options::env`] and [`Options::wait_for_broker`], and SQLite only the former and [`Options::operation_timeout`].
///
/// NATS and PostgreSQL use [`Options::env`], [`Options::wait_for_broker`], [`Options::refusal_timeout`],
/// [`Options::operation_timeout`], [`Options::max_reconnect_pause`], the [credentials](Options::with_credentials) and the
/// [client certificate](crate::Tls::with_identity_callback).
///
/// # Errors
///
/// As [`connect`]. [`ErrorKind::Unsupported`] if an option that they cannot apply differs from its default.
pub async fn connect_with(url: &str, options: Options) -> Result<Arc<dyn Transport>> {
    connect_until_signal(open(url, options)).await
}

// Connecting over a network waits.
#[allow(clippy::unused_async, unused_variables, reason = "depends on the features")]
pub(crate) async fn open(url: &str, options: Options) -> Result<Arc<dyn Transport>> {
    let url = trimmed(url);

    // Errors do not repeat other text, because it may contain a password.
    let is_scheme = |text: &str| {
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    let file = url.split_once(':').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("sqlite"));
    let Some((scheme, _)) = file.or(url.split_once("://")).filter(|(scheme, _)| is_scheme(scheme))
    else {
        let why = format!("the URL has no scheme; {}", support(SCHEMES));
        return Err(Error::new(ErrorKind::Invalid, "connect", why));
    };
    // Schemes are case-insensitive (RFC 3986, section 3.1).
    match &*scheme.to_ascii_lowercase() {
        #[cfg(feature = "inmemory")]
        "memory" => {
            let url = format!("memory{}", &url[scheme.len()..]);
            let (env, patience) = (options.env, options.wait_for_broker);
            Ok(Arc::new(
                postrider_transport_inmemory::InMemory::connect_waiting(&url, env, patience)
                    .await?,
            ))
        }
        #[cfg(feature = "amqp091")]
        "amqp" | "amqps" => {
            Ok(Arc::new(postrider_transport_amqp091::Amqp091::connect_with(url, options).await?))
        }
        #[cfg(feature = "amqp10")]
        "amqp10" | "amqp10s" => {
            Ok(Arc::new(postrider_transport_amqp10::Amqp10::connect_with(url, options).await?))
        }
        #[cfg(feature = "postgres")]
        "postgres" | "postgresql" => {
            let url = format!("{}{}", scheme.to_ascii_lowercase(), &url[scheme.len()..]);
            Ok(Arc::new(crate::connect_other::postgres(&url, options).await?))
        }
        #[cfg(feature = "nats")]
        "nats" | "tls" | "ws" | "wss" => {
            Ok(Arc::new(crate::connect_other::nats(url, options).await?))
        }
        #[cfg(feature = "sqlite")]
        "sqlite" => {
            let mut own =
                postrider_transport_sqlite::Options::default().with_env(options.env.clone());
            own.operation_timeout = options.operation_timeout;
            Ok(Arc::new(postrider_transport_sqlite::Sqlite::connect_with(url, own).await?))
        }
        scheme => Err(unsupported(scheme)),
    }
}

/// A URL from a file or a variable often has a line break or a byte order mark around it.
pub(crate) fn trimmed(url: &str) -> &str {
    url.trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}')
}

fn unsupported(scheme: &str) -> Error {
    let feature = match scheme {
        "memory" => Some("inmemory"),
        "amqp" | "amqps" => Some("amqp091"),
        "amqp10" | "amqp10s" => Some("amqp10"),
        "postgres" | "postgresql" => Some("postgres"),
        "nats" | "tls" => Some("nats"),
        "sqlite" => Some("sqlite"),
        _ => None,
    };
    let why = match feature {
        Some(feature) => {
            format!("this build does not support {scheme}://; enable the feature '{feature}'")
        }
        None => format!("the scheme {scheme}:// is unknown; {}", support(SCHEMES)),
    };
    Error::new(ErrorKind::Unsupported, "connect", why)
}

fn support(schemes: &[&str]) -> String {
    match schemes {
        [] => "this build supports no broker; enable the feature 'inmemory', 'amqp091', 'amqp10', 'nats', 'postgres' or 'sqlite'"
            .to_owned(),
        schemes => format!("this build supports {}://", schemes.join("://, ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_feature_for_an_unsupported_scheme() {
        for (scheme, feature) in [("amqp10", "amqp10"), ("postgresql", "postgres")] {
            let error = unsupported(scheme);
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.message().ends_with(&format!("the feature '{feature}'")), "{error}");
        }
    }

    #[test]
    fn names_the_features_if_there_is_no_transport() {
        assert!(support(&[]).ends_with(
            "enable the feature 'inmemory', 'amqp091', 'amqp10', 'nats', 'postgres' or 'sqlite'"
        ));
    }
}
