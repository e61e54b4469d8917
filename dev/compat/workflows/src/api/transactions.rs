//! Each method of `in_transaction`, with the transactions of sqlx 0.9.

use postrider::{
    Error, PublishError,
    app::{InTransaction, OpenTransaction},
    postgres::PostgresStore,
    prelude::*,
    saga::SagaRef,
    sqlite::SqliteStore,
};
use sqlx::{Postgres, Sqlite, Transaction};

use super::{
    Handled,
    derives::{Full, Plain, Rename},
    yields,
};

fn methods(post: &Postrider, open: &mut impl OpenTransaction, full: &Full, saga: &SagaRef<Plain>) {
    type Submitted<T> = Result<TaskId<T>, PublishError>;
    let options = SubmitOptions::default();
    let _: InTransaction<'_> = post.in_transaction(open);
    yields::<Submitted<Full>>(post.in_transaction(open).submit(full));
    yields::<Submitted<Full>>(post.in_transaction(open).submit_with(full, options));
    yields::<Submitted<Rename>>(post.in_transaction(open).send_kept("7", &Rename));
    yields::<Result<(), PublishError>>(post.in_transaction(open).publish(full));
    yields::<Result<(), Error>>(post.in_transaction(open).start_saga("7", full));
    yields::<Result<(), Error>>(post.in_transaction(open).start_saga(saga.id(), &Plain));
    yields::<Result<(), Error>>(post.in_transaction(open).signal(saga, full));
    yields::<Handled<u32>>(post.in_transaction(open).commit_reply(7_u32));
    yields::<Result<(), Error>>(post.in_transaction(open).apply(Changes::new()));
}

fn postgres(post: &Postrider, store: &PostgresStore, open: &mut Transaction<'_, Postgres>) {
    let _: InTransaction<'_> = post.in_transaction(open);
    yields::<Result<(), Error>>(store.apply_in(open, &Changes::new()));
}

fn sqlite(post: &Postrider, store: &SqliteStore, open: &mut Transaction<'_, Sqlite>) {
    let _: InTransaction<'_> = post.in_transaction(open);
    yields::<Result<(), Error>>(store.apply_in(open, &Changes::new()));
}
