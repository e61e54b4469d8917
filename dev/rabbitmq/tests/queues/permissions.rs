//! Delays with limited permissions.

use postrider::core::{Address, Binding, ConsumerOptions, ErrorKind, Exchange, Queue, Topology};

use crate::{
    support::{SECOND, consume, delayed, next, publish},
    virtual_host::on_both,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_gives_no_further_access() {
    on_both(async |host| {
        let administrator = host.connect().await;
        let mut payroll = consume(&administrator, Queue::durable("payroll")).await;
        let topology = Topology::new()
            .exchange(Exchange::fanout("hr"))
            .bind(Binding::queue("hr", "payroll", ""));
        administrator.declare(&topology).await.unwrap();
        let forbidden = [Address::queue("payroll"), Address::exchange("hr", "raise")];
        for address in forbidden.clone() {
            publish(&administrator, vec![delayed(address, SECOND)]).await.unwrap();
            next(&mut payroll).await.ack();
        }

        // The delay queues of both destinations exist now.
        let user = host.connect_with_access(r"^postrider\.delay\.").await;
        for address in forbidden {
            let error = publish(&user, vec![delayed(address, SECOND)]).await.unwrap_err();
            assert!(error.to_string().contains("refused"), "{error}");
        }

        let guide = include_str!("../../../../docs/rabbitmq.md");
        let pattern = guide.lines().find(|line| line.starts_with("^(postrider")).unwrap();
        let user = host.connect_with_access(pattern).await;
        let mut orders = consume(&user, Queue::durable("shop.orders")).await;
        publish(&user, vec![delayed(Address::queue("shop.orders"), SECOND)]).await.unwrap();
        next(&mut orders).await.ack();
        let other = user.consumer("postrider.delay.shared.1000ms", ConsumerOptions::default());
        assert_eq!(other.await.unwrap_err().kind(), ErrorKind::Unauthorized);
    })
    .await;
}
