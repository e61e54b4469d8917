//! Short runs of the benchmarks.

mod tag_benchmark {
    mod entities;
    mod postgres;
    mod rabbitmq;
    mod stores;
    mod streams;
    mod tasks;
    mod two_processes;
}
