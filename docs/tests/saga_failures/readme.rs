use crate::saga_failures::{ID, Scene};

#[tokio::test(start_paused = true)]
async fn a_transfer_keeps_the_sum() {
    let start = async |post: &Postrider| {
        let deposit = |account: &mut Entity<Account>| book(account, &Book { cents: 1_000 });
        post.entities::<Account>().unwrap().update("ann", deposit).await.unwrap();
        post.saga(ID)
            .start(&Transfer { from: "ann".into(), to: "bob".into(), cents: 300 })
            .await
            .unwrap();
    };
    Scene::new(3, |it| it.saga_fn(transfer))
        .handlers(|it| it.decide(book).task(async |task: Greet| anyhow::Ok(task.name)))
        .task_queue("greet")
        .completes_from(2)
        .run(start, async |post, ending| {
            let cents =
                async |id| post.entities::<Account>().unwrap().load(id).await.unwrap().cents;
            ending.is((cents("ann").await, cents("bob").await), (700, 300), (1_000, 0));
        })
        .await;
}
