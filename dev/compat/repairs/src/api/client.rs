//! The new methods of the client, and those that change a task or continue it.

use std::sync::Arc;

use postrider::{
    ChangeOutcome, Error, Options, Store, TaskInfo, Tasks, error::StdHandlerError,
    message::MessageId, prelude::*, work_queue::TaskFailure,
};
use serde_json::Value;
use uuid::Uuid;

use super::{Time, yields};
use crate::support::Handled;

type Changed = Result<ChangeOutcome, Error>;

fn open(url: &str, options: fn() -> Options) {
    yields::<Result<Postrider, Error>>(Postrider::open_with(url, options()));
    yields::<Result<Arc<dyn Store>, Error>>(postrider::store_with(url, options()));
}

fn change<T: Task>(post: &Postrider, id: &TaskId<T>, task: &T, time: Time) {
    yields::<Changed>(post.run_now(id));
    yields::<Changed>(post.reschedule(id, time));
    yields::<Changed>(post.replace(id, task));
}

fn change_untyped(tasks: &Tasks, id: &MessageId, task: &impl Task, json: &Value, time: Time) {
    yields::<Changed>(tasks.run_now(id));
    yields::<Changed>(tasks.reschedule(id, time));
    yields::<Changed>(tasks.replace(id, task));
    yields::<Changed>(tasks.replace_json(id, json));
}

const fn outcomes(status: StoredStatus) -> [ChangeOutcome; 3] {
    [ChangeOutcome::Changed, ChangeOutcome::AlreadyDue, ChangeOutcome::TooLate(status)]
}

fn info(task: &TaskInfo, failure: &TaskFailure) {
    let _: (Option<Time>, &Vec<TaskFailure>) = (task.next_run_at, &task.failures);
    let _: Option<&HandlerError> = task.latest_error();
    let _: (Time, u32, &HandlerError) = (failure.at, failure.attempt, &failure.error);
}

fn handler(post: &Postrider, context: &Context) {
    let _: Result<Option<u32>, StdHandlerError> = context.checkpoint::<u32>();
    yields::<Result<(), StdHandlerError>>(context.save_checkpoint(&7));
    yields::<Handled<Changes>>(post.reply_on_commit(&7));
    let _: Result<SubmitOptions, Error> = SubmitOptions::default().with_metadata(&"ann");
}

fn ids<T>(uuid: Uuid, id: &MessageId) -> ([TaskId<T>; 3], [MessageId; 2]) {
    let text: &String = &uuid.to_string();
    ([uuid.into(), text.into(), id.into()], [uuid.into(), TaskId::<T>::from(uuid).into()])
}
