//! A long task continues where it has stopped.

use postrider_patterns::StoredStatus;

use super::*;

impl World {
    /// Starts a process that writes as many pages as a task says, one a second.
    async fn export(&self, moves: bool) -> (Arc<InMemory>, Running) {
        let shop = self.shop.clone();
        let export = move |Pack(pages), context: Context| {
            let shop = shop.clone();
            async move {
                for page in context.checkpoint()?.unwrap_or(0)..pages {
                    shop.clone().handle("page", page.to_string()).await?;
                    context.save_checkpoint(&if moves { page + 1 } else { 0 }).await?;
                }
                Ok(pages)
            }
        };
        let connection = Arc::new(InMemory::connect_to(&self.broker).unwrap());
        let worker =
            Worker::new("pack").store(&self.store).retry(RetryPolicy::never()).on_result(export);
        (connection.clone(), worker.start(&(connection as _)).await.unwrap())
    }

    /// Interrupts each of 25 attempts after two pages. The delivery limit is 20.
    async fn crash_often(&self, moves: bool) -> MessageId {
        let id = self.submit(60, Duration::ZERO).await;
        for _ in 0..25 {
            let (connection, _worker) = self.export(moves).await;
            sleep(SECOND * 5 / 2).await;
            connection.drop_connection();
        }
        let _last = self.export(moves).await;
        sleep(5 * MINUTE).await;
        id
    }
}

#[tokio::test(start_paused = true)]
async fn deploys_stop_a_task_at_its_checkpoint() {
    let world = World::new();
    let id = world.submit(90, Duration::ZERO).await;
    for _ in 0..30 {
        let (_, worker) = world.export(true).await;
        sleep(SECOND * 5 / 2).await;
        worker.stop(MINUTE).await;
    }
    let _last = world.export(true).await;
    assert_eq!(world.tasks.result::<u64>(&id).await.unwrap(), 90);
    assert_eq!(world.shop.runs("page"), (0..90).map(|it| it.to_string()).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_crash_counts_only_without_progress() {
    for (moves, status) in [(true, StoredStatus::Done), (false, StoredStatus::Failed)] {
        let world = World::new();
        let id = world.crash_often(moves).await;
        assert_eq!(world.task(&id).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_redrive_keeps_the_checkpoint_unless_it_edits_the_body() {
    for (edit, next_page) in [(None, "2"), (Some("4"), "0")] {
        let world = World::new();
        let (_worker, id) = (world.export(true).await, world.submit(5, Duration::ZERO).await);
        sleep(SECOND * 5 / 2).await;
        world.shop.set("page", bug());
        assert_eq!(world.tasks.wait(&id).await.unwrap().status, StoredStatus::Failed);

        world.shop.fix("page");
        let (letters, options) = (world.dead_letters(), RedriveOptions::default());
        let done = match edit {
            Some(json) => {
                letters
                    .redrive_merged(
                        &letters.peek(1).await.unwrap()[0],
                        &format!(r#"{{"params":{json}}}"#),
                        options,
                    )
                    .await
                    .unwrap()
                    .done
            }
            None => world.redrive().await,
        };
        sleep(MINUTE).await;
        assert_eq!((done, &*world.shop.runs("page")[3]), (1, next_page));
    }
}
