use postrider::{ErrorKind, Projection};
use tokio::time::{sleep, timeout};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_row_includes_all_events_without_its_projection() {
    let post = connect();
    let rows = post.rows::<Balance>().unwrap();
    let service = post.service("bank").decide(book).rows::<Balance>().start().await.unwrap();
    for (id, cents) in [("7", 5), ("8", 6), ("8", -6), ("9", 1)] {
        post.send(id, &Book(cents)).await.unwrap();
    }
    assert_eq!(balances(&post).await, [("7".into(), 5), ("9".into(), 1)]);
    assert_eq!(rows.page(2, 1).await.unwrap().items, [("9".into(), Balance { cents: 1 })]);
    service.stop().await;

    for _ in 0..1_001 {
        save(&post, "7", 1).await;
    }
    save(&post, "8", 2).await;
    save(&post, "9", -1).await;
    for (id, cents) in [("7", Some(1_006)), ("8", Some(2)), ("9", None), ("10", None)] {
        assert_eq!(rows.get(id).await.unwrap().map(|row| row.cents), cents);
    }
    let error = rows.list("", 10).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::TimedOut && error.to_string().contains("is stopped"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_list_waits_for_a_rebuild() {
    let post = connect();
    let _service = post.service("bank").rows::<Balance>().start().await.unwrap();
    save(&post, "7", 5).await;
    sleep(SECOND).await;
    assert_eq!(Projection::rebuild(post.store().unwrap(), "balances.v1", &[]).await.unwrap(), 1);
    assert_eq!(balances(&post).await, [("7".into(), 5)]);
}

#[tokio::test(start_paused = true)]
async fn a_row_lacks_an_event_only_after_its_skip() {
    let post = connect();
    let rows = post.rows::<Balance>().unwrap();
    let _service = post.service("bank").rows::<Balance>().start().await.unwrap();
    save(&post, "7", 5).await;
    save(&post, "7", 13).await;
    assert_eq!(rows.get("7").await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(rows.list("", 10).await.unwrap_err().to_string().contains("an unlucky amount"));
    Projection::skip_failing(post.store().unwrap(), rows.name()).await.unwrap();
    assert_eq!(rows.get("7").await.unwrap(), Some(Balance { cents: 5 }));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_event_waits_for_an_instance_that_knows_it() {
    let post = connect();
    let _old = post.service("bank").rows::<Balance>().start().await.unwrap();
    save(&post, "7", 5).await;
    next::double(&post, "7").await;
    sleep(60 * SECOND).await;
    let status = Projection::status(post.store().unwrap(), "balances.v1").await.unwrap().unwrap();
    assert_eq!(status.failure.unwrap().event_type, "account.doubled");

    let _new = post.service("bank").rows::<next::Balance<1>>().start().await.unwrap();
    sleep(15 * SECOND).await;
    assert_eq!(balances(&post).await, [("7".into(), 10)]);
    assert_eq!(
        post.rows::<Balance>().unwrap().get("7").await.unwrap(),
        Some(Balance { cents: 10 })
    );
}

#[tokio::test(start_paused = true)]
async fn a_start_waits_for_a_new_version_but_not_for_a_rollback_that_fails() {
    let post = connect();
    let store = post.store().unwrap();
    let old = post.service("bank").rows::<Balance>().start().await.unwrap();
    for id in 0..1_200 {
        save(&post, &id.to_string(), 5).await;
    }
    let new = post.service("bank").rows::<next::Balance<2>>().start().await.unwrap();
    assert_eq!(count(&post, "view/balances.v2").await, 1_200);
    old.stop().await;
    next::double(&post, "7").await;
    assert_eq!(
        Projection::list(store).await.unwrap()[0].replaced_by.as_deref(),
        Some("balances.v2")
    );

    let rolled_back = timeout(10 * SECOND, post.service("bank").rows::<Balance>().start()).await;
    assert!(rolled_back.is_ok_and(|started| started.is_ok()));
    drop(new);
}

#[tokio::test(start_paused = true)]
async fn a_faulty_version_takes_no_commands_unless_its_wait_is_limited() {
    let post = connect();
    let _old = post.service("bank").rows::<Balance>().start().await.unwrap();
    save(&post, "7", 5).await;
    let faulty = || post.service("bank").decide(next::book).rows::<next::Balance<3>>();
    let sending = async {
        sleep(SECOND).await;
        post.send("7", &Book(1)).await
    };
    let (started, sent) = tokio::join!(faulty().start(), sending);
    assert!(started.unwrap_err().to_string().contains("a faulty version"));
    assert!(sent.is_err());

    let _new = faulty().configure(|service| service.max_catch_up(SECOND)).start().await.unwrap();
    assert_eq!(post.send("7", &Book(1)).await.unwrap(), 6);
}

#[cfg(feature = "admin")]
#[tokio::test]
async fn a_service_is_live_but_not_ready_while_it_catches_up() {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    let post = crate::connect().await;
    let _old = post.service("bank").rows::<Balance>().start().await.unwrap();
    save(&post, "7", 5).await;
    let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let new =
        post.service("bank").rows::<next::Balance<3>>().configure(|service| service.admin(address));
    let get = async |path| {
        let mut stream = loop {
            match TcpStream::connect(address).await {
                Ok(stream) => break stream,
                Err(_) => sleep(SECOND / 100).await,
            }
        };
        let mut response = String::new();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        response[9..12].to_owned()
    };
    tokio::select! {
        started = new.start() => panic!("{started:?}"),
        answers = async { [get("/health").await, get("/ready").await] } => assert_eq!(answers, ["200", "503"]),
    }
}

#[tokio::test(start_paused = true)]
async fn other_fields_need_a_new_version() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Changed {
        cents: i64,
        bookings: u64,
    }

    impl ViewRow for Changed {
        const NAME: &'static str = "balances";
        type Entity = Account;

        fn project(row: Option<Self>, _: &Recorded<Booked>) -> Option<Self> {
            row
        }
    }

    let post = connect();
    let old = post.service("bank").rows::<Balance>().start().await.unwrap();
    save(&post, "7", 5).await;
    sleep(SECOND).await;
    old.stop().await;
    let error = post.service("bank").rows::<Changed>().start().await.unwrap_err();
    assert!(error.to_string().contains("raise `VERSION`"), "{error}");
    assert_eq!(
        post.rows::<Changed>().unwrap().get("7").await.err().map(|error| error.kind()),
        Some(ErrorKind::Mismatch)
    );
    Projection::remove(post.store().unwrap(), "balances.v1", &[]).await.unwrap();
    let _new = post.service("bank").rows::<Changed>().start().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn queries_go_to_the_version_that_knows_a_new_event() {
    #[derive(Serialize, Deserialize, Query)]
    #[query("count", reply = u64)]
    struct Count;

    async fn total<R: ViewRow>(post: Postrider, _: Count) -> postrider::Result<u64> {
        Ok(post.rows::<R>()?.page(1, 1).await?.total)
    }

    let post = connect();
    let _old =
        post.service("bank").rows::<Balance>().query(total::<Balance>).start().await.unwrap();
    let _new = post
        .service("bank")
        .rows::<next::Balance<2>>()
        .query(total::<next::Balance<2>>)
        .start()
        .await
        .unwrap();
    save(&post, "7", 5).await;
    next::double(&post, "7").await;
    for _ in 0..10 {
        assert_eq!(timeout(2 * SECOND, post.ask(&Count)).await.unwrap().unwrap(), 1);
    }
}
