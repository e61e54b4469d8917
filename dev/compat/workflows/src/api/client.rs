//! `open`, kept commands, messages without a handler, and the new methods of errors.

use std::sync::Arc;

use postrider::{Error, PublishError, Transport, consumer::Unhandled, prelude::*};

use super::{derives::Rename, yields};

fn open(url: &str) {
    yields::<Result<Postrider, Error>>(Postrider::open(url));
}

fn kept_commands(post: &Postrider, id: &str) {
    type Id = TaskId<Rename>;
    let options = SubmitOptions::default;
    yields::<Result<Id, PublishError>>(post.send_kept(id, &Rename));
    yields::<Result<Id, PublishError>>(post.send_kept_with(id, &Rename, options()));
    yields::<Result<(Id, Changes), PublishError>>(post.send_kept_on_commit(id, &Rename, options()));
    yields::<Result<u32, postrider::RpcError>>(post.send(id, &Rename));
}

fn unhandled(transport: &Arc<dyn Transport>, queue: String) {
    for unhandled in [Unhandled::of(transport, "work"), Unhandled::of(transport, queue)] {
        yields::<Result<u64, Error>>(unhandled.count());
        yields::<Result<u64, Error>>(unhandled.remove_all());
        yields::<Result<u64, Error>>(unhandled.requeue());
    }
}

fn errors(error: &HandlerError) -> (bool, u16, &str) {
    (error.is_outage(), error.http_status(), error.http_message())
}
