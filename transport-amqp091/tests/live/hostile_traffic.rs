//! Calls to a service that also receives malformed messages.

use postrider_testkit::rabbitmq::{Release, hostile_traffic};

use crate::login;

#[test]
fn handles_calls_during_malformed_traffic() {
    hostile_traffic(Release::NEWEST, login::connect);
}
