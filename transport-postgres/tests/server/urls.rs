//! A URL means what it means to `psql`.

use postrider_postgres::{Hosts, Url};
use tokio::{net::TcpSocket, process::Command};

use crate::support::{Database, address_in};

const WHO: &str =
    "select concat_ws(' ', current_user, current_database(), current_setting('work_mem'),
    nullif(nullif(current_setting('application_name'), 'psql'), 'postrider'))";

/// Each URL, and whether it connects. Nothing listens on the port `SHUT`, and `/none` has no socket.
const URLS: &[(&str, bool)] = &[
    ("postgresql://postgres@HOST:PORT/DB", true),
    ("postgres://postgres@%2Fnone:PORT/DB?host=HOST", true),
    ("postgres://postgres@HOST:PORT/DB?host=/none", false),
    ("postgres://postgres@HOST/DB?port=PORT", true),
    ("postgres://postgres@HOST:SHUT/DB?port=PORT", true),
    ("postgres://postgres@HOST:PORT/DB?port=SHUT", false),
    ("postgres://postgres@:PORT/DB?host=HOST", true),
    ("postgres://postgres@HOST:SHUT,HOST:PORT/DB", true),
    ("postgres://postgres@HOST:PORT,HOST:PORT/DB?host=HOST", false),
    ("postgres://postgres@/DB?host=HOST,HOST&port=SHUT,PORT", true),
    ("postgres://postgres@/DB?host=/none%2CHOST&port=PORT", true),
    ("postgres://postgres@/DB?host=HOST&host=/none&port=PORT", false),
    ("postgres://postgres@unresolved.invalid:PORT/DB?hostaddr=HOST", true),
    ("postgres://postgres@[HOST]:PORT/DB?hostaddr=", true),
    ("postgres://nobody@HOST:PORT/none?user=postgres&dbname=DB", true),
    ("postgres://postgres@HOST:PORT/DB?dbname=", true),
    ("postgres://p%6Fstgres:a?b@HOST:PORT", true),
    ("postgres://HOST:PORT/a@b?user=postgres&dbname=DB", true),
    ("postgres://postgres@HOST:PORT/DB?application_name=a&application_name=b+c%20d@e", true),
    ("postgres://postgres@HOST:PORT/DB?options=-c%20work_mem%3D5MB", true),
    ("postgres://postgres@HOST:PORT/DB?gssencmode=disable&client_encoding=utf8", true),
    ("postgres://postgres@HOST:PORT/DB?client_encoding=UTF-8&sslcompression=0&sslsni=1", true),
    (
        "postgres://postgres@HOST:PORT/DB?sslrootcert=&sslcert=&ssl_min_protocol_version=TLSv1.2",
        true,
    ),
    ("postgres://postgres@HOST:PORT/DB?ssl=true&sslmode=disable", true),
    ("postgres://postgres@HOST:PORT/DB?target_session_attrs=read-only", false),
    ("postgres://postgres@HOST:PORT/DB?pgbouncer=true", false),
    ("postgres://postgres@HOST:PORT/DB%00", false),
];

async fn by_psql(url: &str) -> Option<String> {
    let output = Command::new("psql").args(["-XwAtc", WHO, url]).output().await.expect("psql");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

async fn by_postrider(url: &str) -> Option<String> {
    let url = Url::parse(url).ok()?;
    let connection = Hosts::new(&url).ok()?.connect().await.ok()?;
    Some(connection.query(&url.schema, WHO, &[]).await.unwrap()[0].get(0))
}

#[tokio::test]
async fn each_url_reaches_what_psql_reaches() {
    let database = Database::create().await;
    let server = address_in(&database.url);
    let shut = TcpSocket::new_v4().unwrap();
    shut.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (host, port) = server.split_once(':').unwrap();
    let (shut, name) =
        (shut.local_addr().unwrap().port().to_string(), database.url.rsplit('/').next().unwrap());
    for (url, connects) in URLS {
        let url = url
            .replace("HOST", host)
            .replace("PORT", port)
            .replace("SHUT", &shut)
            .replace("DB", name);
        let expected = by_psql(&url).await;
        assert_eq!(expected.is_some(), *connects, "{url}");
        assert_eq!(by_postrider(&url).await, expected, "{url}");
    }
    database.delete().await;
}
