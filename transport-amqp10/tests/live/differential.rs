//! Generated programs on RabbitMQ and on the in-memory broker. `docs/differences.md` lists expected differences.

use postrider_testkit::{
    differential::{self, Protocol},
    rabbitmq::Release,
};

use crate::login;

#[test]
fn rabbitmq_4_3_matches_the_in_memory_broker() {
    differential::run(Release::NEWEST, Protocol::Amqp10, login::connect);
}

mod tag_rabbitmq_4_0 {
    use super::*;

    #[test]
    fn matches_the_in_memory_broker() {
        differential::run(Release::OLDEST, Protocol::Amqp10, login::connect);
    }
}
