//! The work of a tenant that has no instance, and a tenant that was reassigned.

use std::sync::Arc;

use postrider::{
    Changes, Store, Transport,
    core::{Address, ConsumerOptions, Envelope, Message, Queue, Topology},
    store::{Tenant, Tenants},
};
use tokio::time::timeout;

use super::tenant;
use crate::support::TIMEOUT;

pub(super) async fn write(store: &Arc<dyn Store>) {
    let (retired, absent) = (Tenant::named("retired"), Tenant::named("shop:staging."));
    let invoice = Envelope::new(Address::queue("invoices"), Message::new("7"));
    store.commit(Changes::new().publish("7", invoice).for_tenant(&retired)).await.unwrap();
    Tenants::new(store).reassign(&retired, &absent).await.unwrap();
}

pub(super) async fn check_and_reassign(store: &Arc<dyn Store>, transport: &Arc<dyn Transport>) {
    let tenants = Tenants::new(store);
    let listed = tenants.list().await.unwrap();
    let work = listed
        .iter()
        .map(|it| (it.tenant.as_str(), it.messages, it.parked_tasks, it.last_seen.is_some()));
    assert!(work.eq([("billing", 2, 1, true), ("shop:staging.", 1, 0, false)]), "{listed:#?}");
    transport.declare(&Topology::new().queue(Queue::durable("invoices"))).await.unwrap();
    assert_eq!(tenants.reassign(&listed[1].tenant, &tenant()).await.unwrap(), 1);
}

pub(super) async fn receive(transport: &Arc<dyn Transport>) {
    let mut invoices = transport.consumer("invoices", ConsumerOptions::default()).await.unwrap();
    let invoice = timeout(TIMEOUT, invoices.recv()).await.expect("the invoice").unwrap().unwrap();
    assert_eq!(invoice.message().body, "7");
    invoice.ack();
}
