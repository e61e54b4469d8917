//! Limits the allocations per message compared with lapin.

use postrider_benches::rabbitmq::{
    Bench, Meter, Protocol, Sizes, consume_with_lapin, consume_with_postrider, publish_with_lapin,
    publish_with_postrider,
};
use postrider_core::QueueKind;
use tokio::runtime::Builder;

const FEW: u64 = 2_000;
const MANY: u64 = 12_000;

async fn blocks(work: impl Future) -> f64 {
    let before = dhat::HeapStats::get().total_blocks;
    work.await;
    (dhat::HeapStats::get().total_blocks - before) as f64
}

/// The difference of two runs excludes the setup.
async fn blocks_each(work: impl AsyncFn(u64)) -> f64 {
    let few = blocks(work(FEW)).await;
    (blocks(work(MANY)).await - few) / (MANY - FEW) as f64
}

#[test]
#[ignore = "needs RabbitMQ"]
fn needs_few_more_allocations_than_lapin() {
    let _alone = crate::alone();
    let _profiler = dhat::Profiler::builder().testing().build();
    let url = std::env::var("POSTRIDER_AMQP_URL").expect("POSTRIDER_AMQP_URL, a running broker");
    let bench =
        Bench { url, protocol: Protocol::Amqp091, meter: Meter::default(), sizes: Sizes::QUICK };
    let kind = QueueKind::Classic;
    let runtime = Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let postrider =
            blocks_each(async |n| _ = publish_with_postrider(&bench, kind, n).await).await;
        let raw = blocks_each(async |n| _ = publish_with_lapin(&bench, kind, n).await).await;
        println!("publish: {postrider:.2} allocations per message, {raw:.2} with lapin");
        // The program makes two: the body and the address.
        let publish = postrider - raw;

        // Both fill the queue in the same way, so the difference is the cost of consuming.
        let postrider =
            blocks_each(async |n| _ = consume_with_postrider(&bench, kind, n).await).await;
        let raw = blocks_each(async |n| _ = consume_with_lapin(&bench, kind, n).await).await;
        println!("consume: {postrider:.2} allocations per message, {raw:.2} with lapin");
        let consume = postrider - raw;

        // Allocations do not depend on the load of the machine, so fixed limits detect regressions.
        assert!(publish <= 8.0, "publish: {publish:.2} more than lapin");
        assert!(consume <= 2.0, "consume: {consume:.2} more than lapin");
    });
}
