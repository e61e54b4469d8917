use crate::saga_failures::{ID, Scene, done, step, undone};

fn counting(steps: usize, sagas: fn(ServiceBuilder) -> ServiceBuilder) -> Scene {
    Scene::new(steps, sagas)
        .handlers(|it| {
            it.task(async |CountWords(page): CountWords| anyhow::Ok(page.split(' ').count()))
        })
        .task_queue("count_words")
}

fn book() -> CountBook {
    CountBook(vec!["once upon a time".into(), "the end".into()])
}

#[tokio::test(start_paused = true)]
async fn a_book_and_a_shelf_are_counted_whole_or_not_at_all() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&book()).await.unwrap());
    counting(2, |it| it.saga_fn(count_book))
        .run(start, async |post, ending| {
            ending.is(post.saga::<CountBook>(ID).result().await.ok(), Some(6), None)
        })
        .await;
    let start = async |post: &Postrider| {
        drop(post.saga(ID).start(&CountShelf(vec![book()])).await.unwrap())
    };
    counting(2, |it| it.saga_fn(count_shelf).saga_fn(count_book))
        .run(start, async |post, ending| {
            ending.is(post.saga::<CountShelf>(ID).result().await.ok(), Some(6), None)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_readable_pages_are_counted() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&book()).await.unwrap());
    counting(2, |it| it.saga_fn(count_readable))
        .completes_from(0)
        .run(start, async |post, _| {
            assert!([2, 4, 6].contains(&post.saga::<CountBook>(ID).result().await.unwrap()))
        })
        .await;
}

async fn report(_: usize) -> Result<(), HandlerError> {
    step("report", async { Ok(()) }).await
}

#[tokio::test(start_paused = true)]
async fn a_count_completes_only_with_its_report() {
    let start =
        async |post: &Postrider| drop(post.saga(ID).start(&CountBook(Vec::new())).await.unwrap());
    Scene::new(1, |it| it.saga_fn(count_readable))
        .run(start, async |post, ending| {
            ending.is(post.saga::<CountBook>(ID).result().await.ok(), Some(0), None)
        })
        .await;
}

async fn say_hello(_: String, key: String) -> Result<(), HandlerError> {
    step(key, async { Ok(done("hello")) }).await
}

#[tokio::test(start_paused = true)]
async fn a_completed_greeting_has_been_said() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Greet).await.unwrap());
    Scene::new(1, |it| it.saga_fn(greet))
        .run(start, async |_, ending| ending.has(&[], &["hello"]))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_page_is_counted_until_its_deadline() {

    let start =
        async |post: &Postrider| drop(post.saga(ID).start(&Page("the end".into())).await.unwrap());
    counting(1, |it| it.saga_fn(count_quickly))
        .ends_at_deadline()
        .run(start, async |post, ending| {
            let words = post.saga::<Page>(ID).result().await;
            ending.is(matches!(words, Ok(None | Some(2))), true, false);
        })
        .await;
}

async fn book_room(key: StepKey, _: u32) -> Result<String, HandlerError> {
    step(&key, async { Ok(done("room")) }).await.map(|()| key.to_string())
}

async fn cancel_room((): ()) -> anyhow::Result<()> {
    Ok(undone("room"))
}

#[tokio::test(start_paused = true)]
async fn a_room_is_booked_or_cancelled() {
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Trip { nights: 3 }).await.unwrap());
    Scene::new(1, |it| it.saga_fn(trip))
        .run(start, async |_, ending| ending.has(&["room"], &[]))
        .await;
}

async fn pay(key: StepKey, name: String) -> Result<(), HandlerError> {
    step(key, async { Ok(done(name)) }).await
}

async fn notify(key: String) -> Result<(), HandlerError> {
    step(key, async { Ok(()) }).await
}

#[tokio::test(start_paused = true)]
async fn a_completed_payroll_has_paid_everyone() {
    let start =
        async |post: &Postrider| drop(post.saga(ID).start(&Payroll(vec!["ann".into(), "bob".into()])).await.unwrap());
    Scene::new(4, |it| it.saga_fn(payroll))
        .run(start, async |_, ending| {
            if ending.is_completed {
                ending.has(&[], &["ann", "bob"]);
            }
        })
        .await;
}

const FIRST_HANGING: i64 = 28;

static HUNG: std::sync::Mutex<std::collections::BTreeSet<i64>> =
    std::sync::Mutex::new(std::collections::BTreeSet::new());

#[derive(Serialize, Deserialize, Saga)]
#[saga("hurry", output = i32)]
struct Hurry(i64);

/// As `fly`, because a server has no virtual time.
async fn fly_impatiently(saga: Saga, Hurry(flight): Hurry) -> Result<i32, HandlerError> {
    let step = saga.step("take_seat", take_seat, flight).retries(0).timeout(Duration::from_secs(5));
    step.undo_step(free_seat, flight).await
}

/// The number of the flight chooses the failure, and whether it comes after the commit.
async fn take_seat(
    post: Postrider,
    pool: State<sqlx::PgPool>,
    flight: i64,
) -> Result<i32, HandlerError> {
    if flight % 2 == 1 {
        shown_take_seat(post.clone(), pool.clone(), flight).await?;
    }
    if flight >= FIRST_HANGING {
        let is_first_run = HUNG.lock().unwrap().insert(flight);
        if is_first_run {
            std::future::pending::<()>().await;
        }
        return shown_take_seat(post, pool, flight).await;
    }
    let class = postrider::ErrorClass::ALL.get(flight as usize / 2).expect("a planted panic");
    Err(HandlerError::new(*class, "a planted error"))
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_seat_is_freed_only_if_it_was_taken() {
    crate::servers::with_database(async |url| {
        let pool = sqlx::PgPool::connect(&url).await.unwrap();
        let flights =
            "create table flights as select id::bigint, 10 as free from generate_series(0, 31) id";
        sqlx::query(flights).execute(&pool).await.unwrap();
        let post = Postrider::open(&url).await.unwrap();
        let start = async || {
            let service = post
                .service("airline")
                .state(pool.clone())
                .saga_fn(fly)
                .saga_fn(fly_impatiently);
            service
                .sagas(|it| it.hold_failures(Duration::ZERO).lease(Duration::from_secs(3)))
                .start()
                .await
                .unwrap()
        };
        let trip = async |saga: &str, flight: i64, has_seat: bool| {
            let seat = match saga {
                "fly" => post.saga(flight.to_string()).run(&Fly(flight)).await,
                _ => post.saga(flight.to_string()).run(&Hurry(flight)).await,
            };
            let free = sqlx::query_scalar("select free from flights where id = $1").bind(flight);
            let expected = if has_seat { (Some(9), 9) } else { (None, 10) };
            assert_eq!(
                (seat.as_ref().ok().copied(), free.fetch_one(&pool).await.unwrap()),
                expected,
                "flight {flight}: {seat:?}"
            );
        };
        let service = start().await;
        // It shows that the step commits with its result.
        trip("fly", 27, true).await;
        trip("hurry", 25, true).await;
        let failing = (0..25).chain([26]).map(|flight| trip("fly", flight, flight % 2 == 1));
        let late = (28..30).map(|flight| trip("hurry", flight, flight % 2 == 1));
        tokio::join!(futures_util::future::join_all(failing), futures_util::future::join_all(late));

        for flight in 30..32 {
            post.saga(flight.to_string()).start(&Fly(flight)).await.unwrap();
            while !HUNG.lock().unwrap().contains(&flight) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        drop(service);
        let service = start().await;
        tokio::join!(trip("fly", 30, true), trip("fly", 31, true));
        service.stop().await;
    })
    .await;
}
