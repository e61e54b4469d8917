//! The console changes only the work of its own tenant.

use postrider::{
    Postrider, SubmitOptions, Task, Tasks,
    store::{Tenant, Tenants},
};
use postrider_console::Console;

use crate::support::Site;

const CANCEL: &str = "/tasks/cancel?id=production";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_console_for_staging_cancels_nothing_of_production() {
    let folder = tempfile::tempdir().unwrap();
    let [url, other] =
        ["shop.db", "staging.db"].map(|it| format!("sqlite:{}", folder.path().join(it).display()));
    let post = Postrider::open(&url).await.unwrap();
    let _service = post
        .service("shop")
        .task(async |Remind: Remind| Ok::<_, postrider::HandlerError>(()))
        .start()
        .await
        .unwrap();
    let later = SubmitOptions::default()
        .stored()
        .with_id("production")
        .with_delay(std::time::Duration::from_secs(3_600));
    post.submit_with(&Remind, later).await.unwrap();
    let (store, other) =
        (postrider::store(&url).await.unwrap(), postrider::connect(&other).await.unwrap());
    let console = || Console::new().store(&store);

    for (console, why) in [
        (console().prefix("staging."), "the store belongs to '/'"),
        (console().transport(&other), "the store belongs to '/'"),
        (console().transport_with(async || Err("refused")), "has not answered yet"),
    ] {
        Site::start(console).await.post(CANCEL, &[]).await.assert_has(why);
    }

    Tenants::new(&store).add(&Tenant::named("/:staging.")).await.unwrap();
    let staging = Site::start(console().prefix("staging.")).await;
    staging.post(CANCEL, &[]).await.assert_has("There is no task");
    for form in
        ["/schedules/pause?tenant=/&name=daily", "/tasks/parked/drop-all?tenant=/&queue=remind"]
    {
        staging.post(form, &[]).await.assert_has("acts on the tenant /:staging.");
    }
    let any = Site::start(console()).await;
    any.post("/tasks/repair?status=queued", &[("repair", "cancel")])
        .await
        .assert_has("Several tenants");

    Site::start(console().transport(post.transport())).await.confirm(CANCEL, &[]).await;
    let task = Tasks::new(&store).get(&"production".into()).await.unwrap();
    assert!(task.unwrap().status.is_finished());
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Remind;

impl Task for Remind {
    const TYPE: &'static str = "remind";
}
