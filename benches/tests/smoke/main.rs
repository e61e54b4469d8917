//! Short runs of the benchmarks with RabbitMQ.

mod tag_benchmark {
    mod rabbitmq;
    mod streams;
}
