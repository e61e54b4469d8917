use crate::saga_failures::{ID, Scene};


#[tokio::test(start_paused = true)]
async fn a_chord_has_all_results_or_fails() {
    let pages = || vec![CountWords("once upon a time".into()), CountWords("the end".into())];
    let start = async |post: &Postrider| drop(post.saga(ID).start(&Total(pages())).await.unwrap());
    Scene::new(2, |it| it.saga_fn(total))
        .handlers(|it| {
            it.task(async |CountWords(page): CountWords| anyhow::Ok(page.split(' ').count()))
        })
        .task_queue("count_words")
        .run(start, async |post, ending| {
            ending.is(post.saga::<Total>(ID).result().await.ok(), Some(6), None)
        })
        .await;
}
