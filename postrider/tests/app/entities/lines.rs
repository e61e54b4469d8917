use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

use postrider::{
    CancelOutcome, ChangeOutcome, Defaults,
    core::{Address, Envelope, PublisherExt, PublisherOptions},
    dead_letters::{DeadLetterFilter, DeadLetters, RedriveOptions},
    error::codes,
    message::Naming,
    store::{Tenant, Tenants},
};
use tokio::time::{sleep, timeout};

use super::*;

/// It has another queue than `Book`.
#[derive(Serialize, Deserialize, Command)]
#[command("empty", entity = "account", kept)]
struct Empty;

fn empty(account: &mut Entity<Account>, _: &Empty) -> Result<(), HandlerError> {
    book(account, &Book(-account.0)).map(drop)
}

async fn amounts(post: &Postrider, id: &str) -> Vec<i64> {
    let history = post.entities::<Account>().unwrap().history(id, 0, 100).await.unwrap();
    history.iter().map(|entry| entry.recorded.event.0).collect()
}

async fn assert_no_lines(post: &Postrider) {
    for kind in ["postrider.lined_command", "postrider.line_head", "postrider.line_check"] {
        assert_eq!(count(post, kind).await, 0, "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn commands_of_all_types_and_senders_keep_their_order_after_a_downtime() -> anyhow::Result<()>
{
    let post = connect();
    let other = Postrider::new(post.transport()).with_store(post.store()?);
    for cents in 1..=10 {
        post.send_kept("7", &Book(cents)).await?;
        other.send_kept("7", &Empty).await?;
    }
    let (_, first) = post.send_kept_on_commit("8", &Book(5), SubmitOptions::default()).await?;
    let (_, second) = post.send_kept_on_commit("8", &Empty, SubmitOptions::default()).await?;
    post.commit(first.and(second)).await?;
    // Longer than the search for lost tasks needs.
    sleep(600 * SECOND).await;

    let _service = post.service("bank").decide(book).decide(empty).start().await?;
    sleep(SECOND).await;
    assert_eq!(
        amounts(&post, "7").await,
        (1..=10).flat_map(|cents| [cents, -cents]).collect::<Vec<_>>()
    );
    assert_eq!(amounts(&post, "8").await, [5, -5]);
    assert_no_lines(&post).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_retry_holds_its_line_and_a_refusal_or_a_cancellation_frees_it() -> anyhow::Result<()> {
    let post = connect();
    let failures = AtomicU32::new(0);
    let flaky = move |account: &mut Entity<Account>, command: &Book| match command.0 {
        1 if failures.fetch_add(1, SeqCst) < 2 => Err(HandlerError::transient("not yet")),
        2 => Err(HandlerError::postpone(600 * SECOND)),
        _ => book(account, command),
    };
    let _service = post.service("bank").decide(flaky).start().await?;
    let mut ids = Vec::new();
    for cents in [1, -100, 2, 3, 4] {
        ids.push(post.send_kept("7", &Book(cents)).await?);
    }
    assert_eq!(post.cancel(&ids[3]).await?, CancelOutcome::Cancelled);
    assert_eq!(post.replace(&ids[4], &Book(40)).await?, ChangeOutcome::Changed);
    post.send_kept("8", &Book(9)).await?;
    post.send_kept_with(
        "7",
        &Book(7),
        SubmitOptions::default().with_delay(200 * SECOND).unordered(),
    )
    .await?;
    sleep(300 * SECOND).await;
    assert_eq!((amounts(&post, "7").await, amounts(&post, "8").await), (vec![1, 7], vec![9]));
    assert_eq!(post.status(&ids[1]).await?.status, StoredStatus::Failed);
    assert_eq!(post.status(&ids[4]).await?.status, StoredStatus::Queued);

    assert_eq!(post.cancel(&ids[2]).await?, CancelOutcome::Cancelled);
    assert_eq!(timeout(SECOND, post.result(&ids[4])).await??, 48);
    sleep(600 * SECOND).await;
    assert_no_lines(&post).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_second_delivery_records_nothing_after_its_line_has_moved_on() -> anyhow::Result<()> {
    let post = connect();
    let runs = Arc::new(AtomicU32::new(0));
    let slow = move |post: Postrider, context: Context, command: Book| {
        let run = runs.fetch_add(1, SeqCst);
        async move {
            if run == 0 {
                let queue = Address::queue("book");
                let publisher = post.transport().publisher(PublisherOptions::default()).await?;
                publisher.publish(Envelope::new(queue, context.message().clone())).await?;
            }
            sleep(if run == 1 { 5 * SECOND } else { SECOND }).await;
            post.entities::<Account>()?.update_in(&context, "7", |it| book(it, &command)).await
        }
    };
    let _service = post.service("bank").kept_command(slow).start().await?;
    let withdrawal = post.send_kept("7", &Book(-5)).await?;
    post.send_kept("7", &Book(9)).await?;
    sleep(60 * SECOND).await;
    assert_eq!(amounts(&post, "7").await, [9]);
    let task = post.status(&withdrawal).await?;
    assert_eq!((task.status, task.error.unwrap().code()), (StoredStatus::Failed, "NO_MONEY"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_line_waits_for_the_release_that_can_load_its_entity() -> anyhow::Result<()> {
    let post = connect();
    save(&post, "7", 5).await;
    next::double(&post, "7").await;
    let _old = post.service("bank").decide(book).start().await?;
    let first = post.send_kept("7", &Book(1)).await?;
    let mut last = first.clone();
    for _ in 0..20 {
        last = post.send_kept("7", &Book(2)).await?;
    }
    sleep(3_600 * SECOND).await;
    assert_eq!(post.status(&first).await?.failures[0].error.code(), codes::UNREADABLE_ENTITY);

    let _new = post.service("bank").decide(next::book).start().await?;
    assert_eq!(post.result(&first).await?, 11);
    assert_eq!(timeout(5 * SECOND, post.result(&last)).await??, 51);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_redriven_command_waits_for_a_release_that_can_load_its_entity() -> anyhow::Result<()> {
    let post = connect();
    let _old = post.service("bank").decide(book).start().await?;
    let id = post.send_kept("7", &Book(-1)).await?;
    post.result(&id).await.unwrap_err();
    save(&post, "7", 5).await;
    next::double(&post, "7").await;
    let queue = post.status(&id).await?.queue;
    let letters = DeadLetters::of(post.transport(), &queue);
    let report = letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await?;
    assert_eq!(report.done, 1);
    sleep(3_600 * SECOND).await;
    let task = post.status(&id).await?;
    assert_eq!(task.status, StoredStatus::Queued);
    assert_eq!(task.failures.last().unwrap().error.code(), codes::UNREADABLE_ENTITY);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_delay_and_a_used_id_are_refused() -> anyhow::Result<()> {
    let post = connect();
    let delayed =
        post.send_kept_with("7", &Book(1), SubmitOptions::default().with_delay(SECOND)).await;
    assert!(delayed.unwrap_err().to_string().contains("unordered"));
    assert!(post.send_kept("", &Book(1)).await.unwrap_err().to_string().contains("is empty"));
    let with_id = || post.send_kept_with("7", &Book(1), SubmitOptions::default().with_id("a"));
    with_id().await?;
    assert!(with_id().await.unwrap_err().to_string().contains("has this ID already"));
    assert_eq!(count(&post, "postrider.lined_command").await, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_failure_holds_its_line_until_an_operator_acts() -> anyhow::Result<()> {
    for (repair, expected) in [("redrive", &[1, 2][..]), ("cancel", &[2]), ("discard", &[2])] {
        let post = connect();
        let is_broken = Arc::new(AtomicBool::new(true));
        let has_bug = Arc::clone(&is_broken);
        let faulty = move |account: &mut Entity<Account>, command: &Book| match command.0 {
            1 if has_bug.load(SeqCst) => Err(HandlerError::internal("a bug")),
            _ => book(account, command),
        };
        let service = post.service("bank").decide(faulty).start().await?;
        let brief = SubmitOptions::default().stored_for(60 * SECOND);
        let first = post.send_kept_with("7", &Book(1), brief).await?;
        let second = post.send_kept("7", &Book(2)).await?;
        sleep(3_600 * SECOND).await;
        assert_eq!(post.status(&first).await?.status, StoredStatus::Failed);
        assert_eq!(post.status(&second).await?.status, StoredStatus::Queued);
        let problems = format!("{:?}", service.monitor().health().problems);
        assert!(problems.contains("until you redrive or cancel it"), "{problems}");

        is_broken.store(false, SeqCst);
        let (letters, all) = (DeadLetters::of(post.transport(), "book"), DeadLetterFilter::all());
        match repair {
            "redrive" => {
                assert_eq!(letters.redrive(&all, RedriveOptions::default()).await?.done, 1);
            }
            "discard" => assert_eq!(letters.discard(&all).await?.done, 1),
            _ => assert_eq!(post.cancel(&first).await?, CancelOutcome::Cancelled),
        }
        timeout(5 * SECOND, post.result(&second)).await??;
        assert_eq!(amounts(&post, "7").await, expected, "{repair}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn redriven_commands_run_in_their_first_order() -> anyhow::Result<()> {
    let post = connect();
    let _service = post.service("bank").decide(book).decide(empty).start().await?;
    let mut ids = Vec::new();
    for cents in 1..=10 {
        ids.push(post.send_kept("7", &Book(-cents)).await?);
    }
    sleep(10 * SECOND).await;
    save(&post, "7", 100).await;
    for id in ids.iter().rev().map(|id| id.as_str().to_owned()) {
        let filter = DeadLetterFilter::all()
            .matching(move |dead| dead.message().message_id.as_deref() == Some(&id));
        let report = DeadLetters::of(post.transport(), "book")
            .redrive(&filter, RedriveOptions::default())
            .await?;
        assert_eq!(report.done, 1);
    }
    sleep(SECOND).await;
    let last = post.send_kept("7", &Empty).await?;
    timeout(10 * SECOND, post.result(&last)).await??;
    assert_eq!(amounts(&post, "7").await, [100, -1, -2, -3, -4, -5, -6, -7, -8, -9, -10, -45]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_line_goes_on_after_the_loss_of_its_message_and_after_a_new_prefix() -> anyhow::Result<()>
{
    for has_new_prefix in [false, true] {
        let mut post = connect();
        post.send_kept("7", &Book(5)).await?;
        let withdrawal = post.send_kept("7", &Book(-3)).await?;
        let relay = post.service("other").decide(empty).start().await?;
        sleep(10 * SECOND).await;
        relay.stop().await;
        if has_new_prefix {
            let (old, store) = (post.transport(), post.store()?);
            let new: Arc<dyn Transport> =
                Defaults::of(old).naming(Naming::default().prefixed("new.")).on(old);
            Tenants::new(store).reassign(&Tenant::of(old), &Tenant::of(&new)).await?;
            post = Postrider::new(&new).with_store(store);
        } else {
            assert_eq!(post.transport().purge("book").await?, 1);
        }
        let _service = post.service("bank").decide(book).start().await?;
        assert_eq!(timeout(600 * SECOND, post.result(&withdrawal)).await??, 2);
    }
    Ok(())
}
