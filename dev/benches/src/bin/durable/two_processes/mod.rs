//! The latency between two idle processes: a client, and a worker with the service.

pub(crate) mod own;
pub(crate) mod timing;

use std::{env, time::Duration};

use postrider_benches::{
    postgres::{variable, with_database},
    process::{once, rival},
    rounds::{Comparison, Metric, in_turns},
    virtual_host::{AMQP_URL, with_virtual_host},
};
use tokio::time::timeout;

use self::timing::WORKLOAD;
use crate::{Race, Setting, workloads::Result};

const OWN: &str = "Postrider";
const EARLIER: &str = "the earlier release";

/// River has its shortest cooldown. The polls of DBOS play no part, because a notification wakes `recv`.
const RIVALS: [&str; 2] = ["River:200:1", "DBOS:10:10"];

const PGBOUNCER_URL: &str = "POSTRIDER_PGBOUNCER_URL";

const MAX_TIME: Duration = Duration::from_secs(900);

/// The name of a row, with its median and maximum.
type Row = (String, Vec<f64>);

/// Prints a comparison for each row.
pub(crate) async fn compare(race: &Race<'_>) -> Result {
    let Race { args, setting, .. } = *race;
    let server = match setting {
        Setting::Pgbouncer => Some(PGBOUNCER_URL),
        Setting::Rabbitmq => Some(AMQP_URL),
        _ => None,
    };
    if let Some(Err(error)) = server.map(variable)
        && args.on.is_empty()
    {
        println!("{} is skipped: {error}\n", race.title());
        return Ok(());
    }
    let mut contestants = vec![OWN];
    contestants.extend(args.earlier.as_ref().map(|_| EARLIER));
    if args.rivals.is_some() && setting == Setting::Local {
        contestants.extend(RIVALS);
    }
    // The rows of all rounds, for each contestant.
    let mut results = vec![Vec::new(); contestants.len()];
    let rounds = args.rounds.get().div_ceil(5);
    for (index, contestant) in in_turns(rounds, &contestants) {
        results[index].extend(measure(race, contestant).await?);
    }
    for (row, _) in &results[0][..results[0].len() / usize::from(rounds)] {
        let title = format!("{}, {row}", race.title());
        println!("{}", comparison_of(row, title, &contestants, &results));
    }
    Ok(())
}

/// Compares the contestants that have this row.
fn comparison_of(
    row: &str,
    title: String,
    contestants: &[&'static str],
    results: &[Vec<Row>],
) -> Comparison {
    let all = contestants.iter().copied().zip(results);
    let (names, results): (Vec<_>, Vec<_>) =
        all.filter(|(_, rows)| rows.iter().any(|it| it.0 == row)).unzip();
    let metrics = vec![Metric::new("median, ms", 1), Metric::new("maximum, ms", 1)];
    let mut comparison = Comparison::new(title, metrics, names);
    for (index, rows) in results.into_iter().enumerate() {
        for (_, figures) in rows.iter().filter(|it| it.0 == row) {
            comparison.record(index, figures.clone());
        }
    }
    comparison
}

async fn measure(race: &Race<'_>, contestant: &str) -> Result<Vec<Row>> {
    if race.setting == Setting::Sqlite {
        let folder = tempfile::tempdir()?;
        let url = format!("sqlite:{}/bench.db", folder.path().display());
        return run(race, contestant, &url, &[]).await;
    }
    with_database(async |url| {
        // Otherwise only the rivals would encrypt.
        let url = format!("{url}?sslmode=disable");
        match race.setting {
            Setting::Pgbouncer => run(race, contestant, &pooled(&url)?, &["--pooled"]).await,
            Setting::Rabbitmq => {
                with_virtual_host(async |broker| {
                    run(race, contestant, &url, &["--broker", broker]).await
                })
                .await
            }
            _ => run(race, contestant, &url, &[]).await,
        }
    })
    .await
}

/// Returns the URL of the same database behind `PgBouncer`.
fn pooled(url: &str) -> Result<String> {
    let pooler = variable(PGBOUNCER_URL)?;
    let ((address, _), (_, database)) =
        pooler.rsplit_once('/').zip(url.rsplit_once('/')).ok_or("a URL has no database")?;
    Ok(format!("{address}/{database}"))
}

async fn run(race: &Race<'_>, contestant: &str, url: &str, options: &[&str]) -> Result<Vec<Row>> {
    let mut command = match (contestant, &race.args.earlier, &race.args.rivals) {
        (EARLIER, Some(earlier), _) => once(earlier, "plain"),
        (OWN, ..) | (.., None) => once(env::current_exe()?, "plain"),
        (.., Some(rivals)) => rival(rivals, contestant),
    };
    let count = race.workload.count().div_ceil(race.args.divisor.get()).to_string();
    command.args([WORKLOAD, url, &count]).args(options).kill_on_drop(true);
    let output = timeout(MAX_TIME, command.output()).await;
    let output = output.map_err(|_| format!("{contestant} has not ended after {MAX_TIME:?}"))??;
    let printed = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        // Keeps the figures of the rows before the failure.
        eprintln!("{printed}{}", String::from_utf8_lossy(&output.stderr));
        return Err(format!("{contestant} has failed with {}", output.status).into());
    }
    printed.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}
