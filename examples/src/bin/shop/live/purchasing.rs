//! The purchasing service: asks suppliers for prices, so that the console has stored tasks in several states.

use std::error::Error;

use postrider::{RunningService, Tick, prelude::*};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Long enough to see a task running.
const QUOTE_TIME: Duration = Duration::from_secs(4);

#[derive(Serialize, Deserialize, Task)]
#[task("get_quote", output = String, stored)]
struct GetQuote {
    genre: String,
}

fn quote(genre: &str) -> GetQuote {
    GetQuote { genre: genre.to_owned() }
}

pub(super) async fn start(post: &Postrider) -> Result<RunningService, Box<dyn Error>> {
    let retry =
        RetryPolicy::default().with_immediate(0).with_delayed(5).with_delay(HOUR, 1.0, HOUR);
    let charts = Schedule::every("chart_prices", Duration::from_secs(10));
    let service = post
        .service("purchasing")
        .task(get_quote)
        .worker(GetQuote::QUEUE, |worker| worker.retry(retry))
        .schedule(charts.submit(|_: &Tick| quote("charts")))
        .start()
        .await?;

    for genre in ["jazz", "opera", "blues", "polka", "soul"] {
        post.submit(&quote(genre)).await?;
    }
    let tomorrow = || SubmitOptions::default().with_delay(HOUR * 24);
    post.submit_with(&quote("folk"), tomorrow()).await?;
    let unwanted = post.submit_with(&quote("disco"), tomorrow()).await?;
    post.cancel(&unwanted).await?;
    Ok(service)
}

async fn get_quote(GetQuote { genre }: GetQuote) -> Result<String, HandlerError> {
    match genre.as_str() {
        "opera" => Err(HandlerError::transient("the supplier did not respond")),
        "polka" => Err(HandlerError::rejected("NO_SUPPLIER", "no supplier has this genre")),
        _ => {
            sleep(QUOTE_TIME).await;
            Ok(format!("100 CDs of {genre} cost $650"))
        }
    }
}

#[cfg(test)]
mod tests {
    use postrider::work_queue::TaskQuery;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leaves_stored_tasks_in_several_states() {
        let store = postrider::store("memory:").await.unwrap();
        let post = Postrider::new(
            &(std::sync::Arc::new(postrider::inmemory::InMemory::connect("memory://").unwrap())
                as _),
        )
        .with_store(&store);
        let _service = start(&post).await.unwrap();
        sleep(QUOTE_TIME * 5).await;
        let page = post.tasks().await.unwrap().list(&TaskQuery::default()).await.unwrap();
        for state in ["queued", "retrying", "done", "failed", "cancelled"] {
            assert!(page.tasks.iter().any(|task| task.state() == state), "{state}: {page:?}");
        }
    }
}
