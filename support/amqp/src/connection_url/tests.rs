//! One table for both protocols. Its URLs lack the scheme.

use super::*;

const PROTOCOLS: [&str; 2] = ["amqp", "amqp10"];

fn parse(protocol: &str, rest: &str) -> Result<(ConnectionUrl, Options)> {
    let url = ConnectionUrl::parse(&format!("{protocol}{rest}"), protocol)?;
    let mut options = Options::default().with_name("shop").with_wait_for_broker(Duration::MAX);
    for (name, value) in &url.options {
        url.set_option(&mut options, (name, value), "")?;
    }
    Ok((url, options))
}

#[test]
fn reads_hosts_and_virtual_hosts() {
    for (text, hosts, virtual_host, redacted) in [
        ("://", "localhost:5672", "/", "://localhost"),
        ("://a", "a:5672", "/", "://a"),
        ("://a:", "a:5672", "/", "://a"),
        ("://a/", "a:5672", "/", "://a"),
        ("://a/?heartbeat=5", "a:5672", "/", "://a"),
        ("://a/%2f", "a:5672", "/", "://a"),
        ("://a/?empty_vhost=true", "a:5672", "", "://a/"),
        ("://a//", "a:5672", "/", "://a"),
        ("://a/v/w", "a:5672", "v/w", "://a/v/w"),
        ("://a/..", "a:5672", "..", "://a/.."),
        ("://a/v,w+%3F%25", "a:5672", "v,w+?%", "://a/v,w+%3F%25"),
        ("://a/v \r\n", "a:5672", "v", "://a/v"),
        ("://u:s3cret@a:1,b:2,c:3/v", "a:1 b:2 c:3", "v", "://u@a:1,b:2,c:3/v"),
        ("://u:s3cret,1@a, b:2/", "a:5672 b:2", "/", "://u@a,b:2"),
        ("s://u@a,b:2", "a:5671 b:2", "/", "s://u@a,b:2"),
        (
            "S://[::1],[0::2]:7,10.0.0.1",
            "[::1]:5671 [::2]:7 10.0.0.1:5671",
            "/",
            "s://[::1],[::2]:7,10.0.0.1",
        ),
    ] {
        for protocol in PROTOCOLS {
            let (url, _) = parse(protocol, text).unwrap();
            let found: Vec<_> = url.hosts.iter().map(|it| shown(&it.host, Some(it.port))).collect();
            assert_eq!((&*found.join(" "), &*url.virtual_host), (hosts, virtual_host), "{text}");
            assert_eq!(url.redacted, format!("{protocol}{redacted}"));
            assert!(url.hosts.iter().all(|host| host.is_encrypted == redacted.starts_with('s')));
            assert!(!format!("{url:?} {:?}", url.hosts).contains("s3cret"));
        }
    }
}

#[test]
fn reads_the_user_and_the_password() {
    for (text, user, password) in [
        ("://a", "guest", Some("guest")),
        ("://:@a", "guest", Some("guest")),
        ("://guest@a", "guest", Some("guest")),
        ("://anna@a", "anna", None),
        ("://anna:@a", "anna", Some("")),
        ("://anna:p@s:s,+@a,b", "anna", Some("p@s:s,+")),
        ("://an%40na:%2F%23%3F%25@a", "an@na", Some("/#?%")),
    ] {
        for protocol in PROTOCOLS {
            let (url, _) = parse(protocol, text).unwrap();
            assert_eq!((&*url.user, url.password.as_deref()), (user, password), "{text}");
        }
    }
}

#[test]
fn ignores_surrounding_space() {
    for protocol in PROTOCOLS {
        let text = format!("\u{feff} \t{protocol}://a/v?heartbeat=5\u{a0}\r\n");
        let url = ConnectionUrl::parse(&text, protocol).unwrap();
        assert_eq!((&*url.virtual_host, url.heartbeat), ("v", Some(Duration::from_secs(5))));
    }
}

#[test]
fn options_in_the_url_take_precedence() {
    for protocol in PROTOCOLS {
        let text = "://a?connection_name=a%20b+c&wait_for_broker=60&connection_timeout=500";
        let (url, options) = parse(protocol, text).unwrap();
        assert_eq!(options.name.as_deref(), Some("a b c"));
        assert_eq!(options.wait_for_broker, Duration::from_secs(60));
        assert_eq!(options.connect_timeout, Duration::from_millis(500));
        assert_eq!(url.heartbeat, Some(DEFAULT_HEARTBEAT));
        let (url, options) = parse(protocol, "://a?wait_for_broker=0&heartbeat=0&").unwrap();
        assert_eq!((options.wait_for_broker, url.heartbeat), (Duration::ZERO, None));
    }
}

#[test]
fn explains_invalid_urls_without_the_password() {
    let long = format!("://anna:s3cret@a/{}", "v".repeat(256));
    for (text, reason) in [
        ("x://anna:s3cret@a", "must have the form"),
        (":anna:s3cret@a", "must have the form"),
        ("://:s3cret@a", "no user"),
        ("://anna:s3cret", "a host in the URL is invalid"),
        ("://anna:s3cret,a,b", "a host in the URL is invalid"),
        ("://anna:s3cret/1@a", "percent-encode"),
        ("://anna:1/s3cret@a,b", "percent-encode"),
        ("://anna:s3cret#1@a", "percent-encode"),
        ("://anna:1@2?s3cret=3@a", "percent-encode"),
        ("://anna:s3cret%00@a", "without %00"),
        ("://anna:s3cret%ff@a", "UTF-8"),
        ("://anna:s3cret@", "is empty"),
        ("://anna:s3cret@a,", "is empty"),
        ("://anna:s3cret@a,,b", "is empty"),
        ("://anna:s3cret@a,:1", "is empty"),
        ("://anna:s3cret@a:port", "host:port"),
        ("://anna:s3cret@a:1;b:2", "commas"),
        ("://anna:s3cret@a b", "commas"),
        ("://anna:s3cret@a,b:65536", "above 65535"),
        ("://anna:s3cret@[", "[IPv6]"),
        ("://anna:s3cret@[::1]1", "[IPv6]"),
        ("://anna:s3cret@a,::1", "[IPv6]"),
        ("://anna:s3cret@a,amqp://anna:s3cret@b", "not several URLs"),
        ("://anna:s3cret@a?haertbeat=5", "'haertbeat'; valid are"),
        ("://anna@a?password=s3cret", "'password'; valid are"),
        ("://anna:s3cret@a?heartbeat=ten", "heartbeat in the URL must be a number"),
        ("://anna:s3cret@a?wait_for_broker=1m", "must be a number"),
        ("://anna:s3cret@a?connection_timeout=0", "above zero"),
        ("://anna:s3cret@a?ca_certificate=ca.pem", "amqps:// or amqp10s://"),
        ("s://anna:s3cret@a?ca_certificate=/no/ca.pem", "'/no/ca.pem'"),
        ("://anna:s3cret@a/v?empty_vhost=true", "without a virtual host"),
        ("://anna:s3cret@a?client_key=a.key", "amqps:// or amqp10s://"),
        (&long, "more than 255 bytes"),
    ] {
        for protocol in PROTOCOLS {
            let error = parse(protocol, text).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.message().contains(reason), "{text}: {error}");
            assert!(!format!("{error} {error:?}").contains("s3cret"), "{error:?}");
        }
    }
}
