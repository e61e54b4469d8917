//! Failover and encryption, on servers that the tests start.

mod tag_own_postgres {
    use std::{net::Ipv4Addr, ops::Range, sync::Arc, time::Duration};

    use chrono::DateTime;
    use postrider_core::ErrorKind;
    use postrider_patterns::{
        Event, Projection, Recorded,
        store::{Changes, EventRecord, ItemChange, Store},
    };
    use postrider_store_postgres::PostgresStore;
    use postrider_testkit::proxy::{Direction, FaultProxy};
    use serde::{Deserialize, Serialize};
    use tokio::time::{sleep, timeout};
    use uuid::Uuid;

    use crate::own_server::{OwnServer, url_of};

    /// Leaves time for a busy machine, and is still shorter than the timeout of a statement.
    const MAX_WAIT: Duration = Duration::from_secs(30);

    fn entry(number: u64) -> Changes {
        Changes::new().append("j", number, "")
    }

    /// Repeats a commit as the patterns do.
    async fn append(store: &PostgresStore, number: u64) {
        let repeat = async {
            while let Err(error) = store.commit(entry(number)).await {
                assert!(
                    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unknown),
                    "{error}"
                );
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(MAX_WAIT, repeat).await.expect("work resumes");
    }

    async fn entries(server: &OwnServer) -> usize {
        let store = PostgresStore::connect(&server.url()).await.unwrap();
        store.journal("j", 1, 100).await.unwrap().len()
    }

    async fn assert_unavailable(store: &PostgresStore) {
        let claimed = store.claim_in("k", None, Uuid::nil(), MAX_WAIT, 1).await;
        let renewed = store.renew("k", Uuid::nil(), MAX_WAIT).await;
        for error in
            [claimed.unwrap_err(), renewed.unwrap_err(), store.commit(entry(2)).await.unwrap_err()]
        {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        }
    }

    #[tokio::test]
    async fn leaves_a_server_that_has_become_read_only() {
        let primary = OwnServer::primary();
        let standby = primary.synchronous_standby().await;
        // The standby comes first, and must be passed over.
        let url = format!("{}?target_session_attrs=primary", url_of(&[standby.port, primary.port]));
        let stores = [
            PostgresStore::connect(&url).await.unwrap(),
            PostgresStore::connect(&url_of(&[primary.port, standby.port])).await.unwrap(),
        ];
        append(&stores[0], 1).await;

        primary.set("default_transaction_read_only", "on").await;
        for store in &stores {
            assert_unavailable(store).await;
        }
        standby.promote();
        append(&stores[0], 2).await;
        append(&stores[1], 3).await;
        assert_eq!(entries(&standby).await, 3);
    }

    #[tokio::test]
    async fn leaves_a_primary_that_has_become_silent() {
        let primary = OwnServer::primary();
        let standby = primary.synchronous_standby().await;
        let proxy = FaultProxy::start((Ipv4Addr::LOCALHOST, primary.port).into()).await.unwrap();
        let url = url_of(&[proxy.address().port(), standby.port]);
        let store = PostgresStore::connect(&url).await.unwrap();
        append(&store, 1).await;

        proxy.stall(Direction::ToServer);
        standby.promote();
        append(&store, 2).await;
        append(&PostgresStore::connect(&url).await.unwrap(), 3).await;
        assert_eq!(entries(&standby).await, 3);
    }

    #[tokio::test]
    async fn is_unavailable_until_the_standby_of_a_crashed_primary_is_promoted() {
        let primary = OwnServer::primary();
        let standby = primary.synchronous_standby().await;
        let store = PostgresStore::connect(&url_of(&[primary.port, standby.port])).await.unwrap();
        append(&store, 1).await;

        primary.crash();
        assert_unavailable(&store).await;
        let error = store.journal("j", 1, 1).await.unwrap_err();
        assert!(error.message().ends_with("the server is read-only"), "{error}");
        standby.promote();
        append(&store, 2).await;
        assert_eq!(entries(&standby).await, 2);
    }

    #[derive(Serialize, Deserialize)]
    struct Counted(u64);

    impl Event for Counted {
        const TYPE: &'static str = "counted";
    }

    /// Commits an event for each number, in a stream of its own.
    async fn count(store: &dyn Store, numbers: Range<u64>) {
        let events = numbers.map(|number| EventRecord {
            stream: number.to_string(),
            version: 1,
            id: Uuid::from_u128(number.into()),
            event_type: Counted::TYPE.to_owned(),
            type_version: 1,
            time: DateTime::UNIX_EPOCH,
            data: number.to_string().into(),
            origin: None,
        });
        store.commit(events.fold(Changes::new(), Changes::event)).await.unwrap();
    }

    #[tokio::test]
    async fn a_projection_continues_on_a_standby_that_has_lost_events() {
        const SEEN: &str = "(select count(*) from postrider.items where kind = 'seen')";
        let primary = OwnServer::primary();
        drop(PostgresStore::connect(&primary.url()).await.unwrap());
        let standby = primary.standby();
        let url = url_of(&[primary.port, standby.port]);
        let store: Arc<dyn Store> = Arc::new(PostgresStore::connect(&url).await.unwrap());
        let target = Arc::clone(&store);
        let handle = move |events: Vec<Recorded<Counted>>, checkpoint: Changes| {
            let seen = events.iter().map(|it| ItemChange::put("seen", it.event.0.to_string(), ""));
            let (store, changes) = (Arc::clone(&target), seen.fold(checkpoint, Changes::item));
            async move { Ok(store.commit(changes).await?) }
        };
        let _running = Projection::new("seen", &store).on(handle).start().await.unwrap();
        count(&*store, 0..1).await;
        standby.wait_until(&format!("{SEEN} = 1")).await;

        standby.set("primary_conninfo", "").await;
        standby.wait_until("not exists (select from pg_stat_wal_receiver)").await;
        // More than the 32 positions that a sequence skips after a crash.
        count(&*store, 1..100).await;
        primary.wait_until(&format!("{SEEN} = 100")).await;
        primary.crash();
        standby.promote();
        count(&PostgresStore::connect(&url).await.unwrap(), 100..105).await;
        standby.wait_until(&format!("{SEEN} = 6")).await;
    }

    #[cfg(feature = "tls")]
    #[tokio::test]
    async fn encrypts_and_presents_a_certificate_if_the_url_demands_it() {
        let folder = std::env::var("POSTRIDER_POSTGRES_CERTIFICATES").expect("the variable is set");
        let server = OwnServer::primary();
        let connect = async |query: &str| {
            PostgresStore::connect(&format!(
                "{}?{}",
                server.url(),
                query.replace("FOLDER", &folder)
            ))
            .await
        };
        for query in [
            "sslrootcert=FOLDER/ca.pem",
            "sslrootcert=system",
            "sslmode=prefer&sslrootcert=FOLDER/ca.pem",
        ] {
            let error = connect(query).await.unwrap_err();
            assert!(error.message().contains("does not support TLS"), "{query}: {error}");
        }

        for name in ["ca.pem", "server.pem", "server.key"] {
            server.write(name, &std::fs::read(format!("{folder}/{name}")).unwrap());
        }
        server.write("pg_hba.conf", b"hostssl all guest all cert\nhost all postgres all trust\n");
        server.connect().await.batch_execute("create role guest login superuser").await.unwrap();
        let files = [
            ("ssl_ca_file", "ca.pem"),
            ("ssl_cert_file", "server.pem"),
            ("ssl_key_file", "server.key"),
        ];
        for (name, value) in files.into_iter().chain([("ssl", "on")]) {
            server.set(name, value).await;
        }
        let guest = "user=guest&sslmode=verify-ca&sslrootcert=FOLDER/ca.pem";
        assert_eq!(connect(guest).await.unwrap_err().kind(), ErrorKind::Unauthorized);
        let with_key = |key| format!("{guest}&sslcert=FOLDER/client.pem&sslkey=FOLDER/{key}");
        connect(&with_key("client.key")).await.unwrap();
        for key in ["stranger.key", "ca.pem", "missing"] {
            let error = connect(&with_key(key)).await.unwrap_err();
            assert!(error.message().contains("`sslkey`"), "{error}");
        }
    }
}
