//! The time from the decision of another process until a watcher has the row, and the memory beside a watcher that reads nothing.

use std::{env::current_exe, io::stdin, process::Stdio};

use futures_util::{StreamExt, stream::select_all};
use postrider::{core::Env, prelude::*};
use postrider_benches::process::resident_kib;
use tokio::{io::AsyncWriteExt, process::Command, time::sleep};

use crate::{Order, Result, median};

const SAMPLES: u32 = 40;

async fn change(post: &Postrider, key: &str, text: &str) -> postrider::Result<()> {
    let orders = post.entities::<Order>()?;
    let changing = orders.update(key, |order| {
        order.record(Order {
            placed: order.now().timestamp_micros(),
            text: text.into(),
            ..Order::default()
        });
        Ok(())
    });
    changing.await
}

pub(crate) async fn write(post: &Postrider) -> Result {
    let _service = post.service("orders").rows::<Order>().start().await?;
    for key in stdin().lines() {
        change(post, &key?, "").await?;
    }
    Ok(())
}

pub(crate) async fn measure(post: &Postrider, url: &str) -> Result {
    let (env, rows) = (Env::system(), post.rows::<Order>()?);
    let mut writer =
        Command::new(current_exe()?).args([url, "--write"]).stdin(Stdio::piped()).spawn()?;
    let mut input = writer.stdin.take().ok_or("no pipe")?;
    for keys in [1, 1_000] {
        let mut changes = select_all((0..keys).map(|key| rows.watch(&format!("watched {key}"))));
        changes.by_ref().take(keys).count().await;
        let mut times = Vec::new();
        for _ in 0..SAMPLES {
            // It varies, so that it does not keep step with a poll.
            sleep(Duration::from_millis(150 + env.random() % 100)).await;
            input.write_all(format!("watched {}\n", env.random() % keys as u64).as_bytes()).await?;
            let row = changes.next().await.ok_or("the watchers have ended")??.ok_or("no row")?;
            times.push(Duration::from_micros(
                (env.timestamp().timestamp_micros() - row.placed).unsigned_abs(),
            ));
        }
        let slowest = times.iter().copied().max().unwrap_or_default();
        println!(
            "a change to one of {keys} watched keys: {:.1?}, at most {slowest:.1?}",
            median(times)
        );
    }

    let mut slow = rows.watch("slow");
    slow.next().await;
    for round in 1..=3 {
        for _ in 0..1_000 {
            change(post, "slow", &"x".repeat(10_000)).await?;
        }
        println!(
            "after {round}0 MB of changes that a watcher has not read: {} KiB",
            resident_kib("VmRSS")
        );
    }
    drop(input);
    writer.wait().await?;
    Ok(())
}
