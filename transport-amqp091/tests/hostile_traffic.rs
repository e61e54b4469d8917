//! Calls to a service that also receives malformed messages.

mod login;

use postrider_testkit::rabbitmq::{Release, hostile_traffic};

#[test]
fn handles_calls_during_malformed_traffic() {
    hostile_traffic(Release::NEWEST, login::connect);
}
