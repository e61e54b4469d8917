//! Messages in the formats of other systems.

mod celery;
mod cloud_events;
mod custom;
mod mass_transit;
mod missing;
mod nestjs;
mod reading;
mod values;

use crate::support::Test;

pub(crate) const MODULES: &[&[Test]] = &[
    custom::TESTS,
    celery::TESTS,
    cloud_events::TESTS,
    mass_transit::TESTS,
    missing::TESTS,
    nestjs::TESTS,
    values::TESTS,
];
