//! The points at which services kill themselves.

use postrider::{Changes, Error, ErrorKind, Result};

use crate::crash::{fails_on_purpose, program::Program, services::Service};

/// A service kills itself once at each of its points.
pub(crate) const CRASHES: &[(Service, &str)] = &[
    (Service::Checkout, "before turn"),
    (Service::Checkout, "after turn"),
    (Service::Checkout, "before compensation"),
    (Service::Checkout, "after compensation"),
    (Service::Checkout, "before end"),
    (Service::Checkout, "after end"),
    (Service::Checkout, "before deletion of published events"),
    (Service::Checkout, "after message"),
    (Service::Orders, "after effect"),
    (Service::Orders, "before undo"),
    (Service::Orders, "after message"),
    (Service::Inventory, "before effect"),
    (Service::Inventory, "after undo"),
    (Service::Inventory, "after message"),
    (Service::Payment, "after claim"),
    (Service::Payment, "after effect"),
    (Service::Payment, "after message"),
    (Service::Shipping, "before effect"),
    (Service::Shipping, "after effect"),
    (Service::Shipping, "after message"),
    (Service::Notification, "before effect"),
    (Service::Notification, "after effect"),
];

/// Describes what a service or a saga commits.
pub(crate) fn describe(changes: &Changes) -> Result<&'static str> {
    Program::from_env().check_is_own(changes);
    if let Some(release) = changes.items.iter().find(|item| item.kind == "reservation")
        && release.data.as_deref() == Some(b"undone")
        && fails_on_purpose(&release.key)
    {
        return Err(Error::new(ErrorKind::Invalid, "commit", "fails on purpose"));
    }
    let has = |kind| changes.items.iter().any(|item| item.kind == kind);
    let contains = |text: &str| {
        let mut data = changes.items.iter().filter_map(|item| item.data.as_ref());
        data.any(|data| String::from_utf8_lossy(data).contains(text))
    };
    Ok(match () {
        () if !changes.published.is_empty() => "deletion of published events",
        () if has("finished_saga") => "end",
        () if !changes.appends.is_empty() && contains(r#""status":"compensating""#) => {
            "compensation"
        }
        () if !changes.appends.is_empty() => "turn",
        () if contains("undone") => "undo",
        () if ["order", "reservation", "payment", "shipment", "email"].into_iter().any(has) => {
            "effect"
        }
        () if has("idempotency_key") => "claim",
        () => "other",
    })
}
