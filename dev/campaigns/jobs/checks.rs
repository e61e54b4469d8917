//! Compares the record of one program with its guarantees. No check depends on the speed of the machine.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use postrider::{
    CancelOutcome, StoredStatus, Task, TaskInfo, Tasks, codes,
    reexports::chrono::{DateTime, Utc},
    work_queue::TaskQuery,
};
use tokio_postgres::types::ToSql;

use crate::jobs::{
    job::{AT_ONCE, Expiring, PER_PERIOD, PERIOD, Plan, REFUSED, SCHEDULES},
    record::Record,
    submitter::Submitted,
};

/// A check reports at most this many cases.
const MAX_CASES: usize = 5;

#[derive(Debug)]
pub(crate) struct Checks {
    pub(crate) program: i32,
    pub(crate) record: Record,
    pub(crate) tasks: Tasks,
    pub(crate) submitted: Vec<Submitted>,
    /// The time of the kills. The schedules go on after it.
    pub(crate) ticks: Range<DateTime<Utc>>,
}

/// What the handlers of a task have done.
#[derive(Debug, Default)]
struct Handled {
    runs: i64,
    /// The numbers of the runs that have committed an effect.
    effects: Vec<i64>,
}

impl Checks {
    /// Returns the work that has not ended yet.
    pub(crate) async fn unfinished(&self) -> Vec<String> {
        let tasks = self.stored_tasks().await;
        let open = tasks.iter().filter(|task| !task.status.is_finished());
        let mut found = cases("has not ended", open.map(|task| format!("{task:?}")));
        for (schedule, _) in SCHEDULES {
            let committed = self.committed_ticks(schedule).await;
            if committed.last().is_none_or(|last| *last < self.ticks.end.timestamp_millis()) {
                found.push(format!("the schedule {schedule} is behind"));
            }
        }
        let sql = "select mark from ticks
            where split_part(mark, ' ', 2)::int = $1 and split_part(mark, ' ', 4)::bigint <= $2
            and mark || ';' not in (select key from runs)";
        found.extend(
            self.find("tick has not run", sql, &[&self.ticks.end.timestamp_millis()]).await,
        );
        found
    }

    pub(crate) async fn violations(&self) -> Vec<String> {
        let sql = "select task from runs where program = $1 and program_of_task <> $1";
        let foreign = self.find("task of another program has run", sql, &[]).await;
        [
            foreign,
            self.wrong_ticks().await,
            self.wrong_statuses().await,
            self.exceeded_limits().await,
        ]
        .concat()
    }

    pub(crate) async fn summary(&self) -> String {
        let mut statuses = BTreeMap::new();
        for task in self.stored_tasks().await {
            let code =
                task.error.as_ref().map_or(String::new(), |error| format!(" {}", error.code()));
            *statuses.entry(format!("{}{code}", task.status)).or_insert(0) += 1;
        }
        let sql = "select count(*), count(*) - count(ended) from runs where program = $1";
        let row = &self.record.query(sql, &[&self.program]).await[0];
        let (runs, killed): (i64, i64) = (row.get(0), row.get(1));
        format!("{runs} runs, {killed} of them killed; {statuses:?}")
    }

    /// Returns the rows of a query as violations. Its first parameter is the program.
    async fn find(&self, what: &str, sql: &str, values: &[&(dyn ToSql + Sync)]) -> Vec<String> {
        let rows = self.record.query(sql, &[&[&self.program as _], values].concat()).await;
        cases(what, rows.iter().map(|row| row.get(0)))
    }

    /// Returns all tasks that the program can list, except the ticks after the kills.
    async fn stored_tasks(&self) -> Vec<TaskInfo> {
        let (mut tasks, mut query) = (Vec::new(), TaskQuery::default().with_max(1_000));
        loop {
            let page = self.tasks.list(&query).await.expect("tasks");
            tasks.extend(page.tasks);
            let Some(next) = page.next else { break };
            query = query.with_after(next);
        }
        tasks.retain(|task| task.queue != "beat" || task.submitted_at <= self.ticks.end);
        tasks
    }

    /// Returns the time of each commit of a tick, in milliseconds and sorted.
    async fn committed_ticks(&self, schedule: &str) -> Vec<i64> {
        let sql =
            "select split_part(mark, ' ', 4)::bigint from ticks where mark like $1 order by 1";
        let rows = self.record.query(sql, &[&format!("tick {} {schedule} %", self.program)]).await;
        rows.iter().map(|row| row.get(0)).collect()
    }

    async fn wrong_ticks(&self) -> Vec<String> {
        let sql = "select key from runs where program = $1 and queue = 'beat' group by key having count(distinct task) > 1";
        let mut found = self.find("tick has several IDs", sql, &[]).await;
        for (schedule, interval) in SCHEDULES {
            let committed = self.committed_ticks(schedule).await;
            let name = |time: i64| format!("{schedule} {time}");
            let twice = committed.windows(2).filter(|pair| pair[0] == pair[1]);
            found.extend(cases("tick was committed twice", twice.map(|pair| name(pair[0]))));
            let interval = i64::try_from(interval.as_millis()).expect("a short interval");
            let [start, end] =
                [self.ticks.start, self.ticks.end].map(|time| time.timestamp_millis() / interval);
            let due = (start + 1..=end).map(|number| number * interval);
            let missing = due.filter(|time| committed.binary_search(time).is_err());
            found.extend(cases("tick is missing", missing.map(name)));
        }
        found
    }

    async fn wrong_statuses(&self) -> Vec<String> {
        // First, so that the record has all that the statuses claim.
        let tasks = self.stored_tasks().await;
        let sql = "select task, count(*), array_remove(array_agg(run), null)
            from runs left join effects on run = number where program_of_task = $1 group by task";
        let rows = self.record.query(sql, &[&self.program]).await;
        let mut handled: HashMap<String, _> = rows
            .iter()
            .map(|row| (row.get(0), Handled { runs: row.get(1), effects: row.get(2) }))
            .collect();
        let mut submitted: HashMap<_, _> =
            self.submitted.iter().map(|it| (it.id.as_str(), it)).collect();
        let mut wrong = Vec::new();
        for task in &tasks {
            let handled = handled.remove(task.id.as_str()).unwrap_or_default();
            let submitted = submitted.remove(task.id.as_str());
            if task.status.is_finished() && !is_true(task, submitted, &handled) {
                wrong.push(format!("{task:?} after {handled:?} of {submitted:?}"));
            }
        }
        let lost = cases("task has no record", submitted.values().map(|it| format!("{it:?}")));
        [cases("status is not true", wrong), lost].concat()
    }

    async fn exceeded_limits(&self) -> Vec<String> {
        // A limit admits a run between its `not_before` and its start. So only the runs with both in a span of time count for
        // it, and a slow machine widens the span.
        let rate = "select format('%s: %s runs from %s to %s', key, count(*), earliest, latest)
            from (select distinct key, not_before as earliest from runs where program = $1 and queue = 'rate') a
            join (select distinct key, started as latest from runs where program = $1 and queue = 'rate') b using (key)
            join runs using (key)
            where program = $1 and queue = 'rate' and not_before >= earliest and started <= latest
            group by key, earliest, latest
            having count(*) > $2::bigint * (1 + floor(extract(epoch from latest - earliest)::float8 / $3))";
        // A handler holds its slot from before `started` until after `ended`. One that was killed counts only at its start.
        let at_once = "select format('%s: %s runs at %s', a.key, count(*), a.started)
            from runs a join runs b using (program, queue, key)
            where program = $1 and queue = 'slots' and (a.number = b.number or a.started between b.started and b.ended)
            group by a.number having count(*) > $2::bigint";
        let rate = self
            .find("rate was exceeded", rate, &[&i64::from(PER_PERIOD), &PERIOD.as_secs_f64()])
            .await;
        [rate, self.find("too many runs at once", at_once, &[&i64::from(AT_ONCE)]).await].concat()
    }
}

/// `submitted` is `None` for the tasks of schedules and instances, which must succeed.
fn is_true(task: &TaskInfo, submitted: Option<&Submitted>, handled: &Handled) -> bool {
    let plan = submitted.map_or(Plan::Succeed, |it| it.job.plan);
    let cancellation = submitted.and_then(|it| it.cancellation);
    let is_as_promised = match cancellation {
        Some((CancelOutcome::TooLate(status), _)) => task.status == status,
        Some((CancelOutcome::Cancelled, time)) => {
            let was_in_time = submitted.is_some_and(|it| time < it.job.not_before);
            task.status == StoredStatus::Cancelled && !(was_in_time && handled.runs > 0)
        }
        _ => true,
    };
    let has_expired = task.error.as_ref().is_some_and(|error| error.code() == codes::EXPIRED);
    let must_expire = submitted.is_some_and(|it| it.job.key == "expired");
    let has_cause = match task.status {
        StoredStatus::Done => {
            return is_as_promised
                && !must_expire
                && task.result().is_ok_and(|run: i64| handled.effects == [run]);
        }
        StoredStatus::Failed if has_expired => task.queue == Expiring::TYPE,
        StoredStatus::Failed => {
            plan == Plan::Fail
                && handled.runs > 0
                && task.error.as_ref().is_some_and(|error| error.code() == REFUSED)
        }
        StoredStatus::Cancelled => cancellation.is_some(),
        _ => false,
    };
    is_as_promised && has_cause && handled.effects.is_empty()
}

fn cases(what: &str, cases: impl IntoIterator<Item = String>) -> Vec<String> {
    cases.into_iter().take(MAX_CASES).map(|case| format!("{what}: {case}")).collect()
}
