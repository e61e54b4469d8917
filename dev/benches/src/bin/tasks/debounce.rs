//! Many submissions on few keys.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::try_join_all;
use postrider::{Postrider, SubmitOptions, Task, core::Env};

use crate::{Result, place::Place, worker::Job};

const KEYS: u64 = 100;
const QUIET: Duration = Duration::from_secs(2);
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// Returns the report.
pub(crate) async fn measure(place: &Place, count: u64) -> Result<String> {
    let post = Postrider::connect_with_store(&place.broker, &place.database).await?;
    let handled = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&handled);
    let handler = move |job: Job, _| {
        recorded.lock().expect("no panic").push(job.number);
        async { Ok(()) }
    };
    let service =
        post.service("jobs").worker(Job::QUEUE, |worker| worker.on(handler)).start().await?;
    let (began, each) = (Env::system().now(), count.div_ceil(KEYS));
    let submit = async |key: u64| {
        let (options, mut last) =
            (SubmitOptions::default().debounce(key.to_string(), QUIET, MAX_WAIT), None);
        for number in 1..=each {
            last = Some(post.submit_with(&Job::new(number), options.clone()).await?);
        }
        Result::Ok(last.ok_or("no submission")?)
    };
    let ids = try_join_all((0..KEYS).map(submit)).await?;
    let speed = (each * KEYS) as f64 / began.elapsed().as_secs_f64();
    try_join_all(ids.iter().map(|id| post.wait(id))).await?;
    service.stop().await;
    let handled = handled.lock().expect("no panic");
    let last = handled.iter().filter(|number| **number == each).count();
    Ok(format!(
        "{} debounced submissions on {KEYS} keys, at {speed:.0} a second\n  \
         tasks that have run: {}, {last} with the last payload of their key; target: {KEYS}",
        each * KEYS,
        handled.len()
    ))
}
