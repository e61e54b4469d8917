use std::{collections::BTreeSet, sync::Arc};

use postrider_core::{Action, Overflow, Target, Topology, Transport};
use postrider_patterns::{
    RetryPolicy, StreamReceiver, Subscription,
    routing::{Aggregator, Completion, Condition, Field, InMemoryTables, Router, Splitter},
};

use crate::{
    announcement, elsewhere, input, server, service,
    support::{Created, HOUR, Job, Patterns, SECOND, TestTransport, World, tests},
    wait_for_queue, welcome, worker,
};

tests! {
    any_broker:
        plan_contains_everything_that_is_declared;
    in_memory:
        plan_is_readable_as_text;
}

const PARTITIONS: u32 = 2;

/// The entities as text, with `{id}` for each ID but that of the test.
fn entities(world: &World, topology: &Topology) -> BTreeSet<String> {
    let Topology { exchanges, queues, bindings } = topology;
    let exchanges = exchanges.iter().map(|exchange| format!("{exchange:?}"));
    let queues = queues.iter().map(|queue| format!("{queue:?}"));
    let bindings = bindings.iter().map(|binding| format!("{binding:?}"));
    let texts = exchanges.chain(queues).chain(bindings);
    texts.map(|text| without_ids(&text.replace(world.prefix(), ""))).collect()
}

fn without_ids(text: &str) -> String {
    const LENGTH: usize = 36;
    let (mut clean, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        let is_id = rest.get(..LENGTH).is_some_and(|id| {
            id.chars().all(|c| c.is_ascii_hexdigit() || c == '-') && id.matches('-').count() == 4
        });
        clean.push_str(if is_id { "{id}" } else { &rest[..first.len_utf8()] });
        rest = &rest[if is_id { LENGTH } else { first.len_utf8() }..];
    }
    clean
}

/// On RabbitMQ, the first queue for control messages takes the bindings of the others.
fn share_one_queue(topology: &mut Topology) {
    let is_shared = |name: &str| {
        [".control.", "rpc_rules.all.", "discovery.instance."].iter().any(|it| name.contains(it))
    };
    let first = topology.queues.iter().find(|it| is_shared(&it.name)).unwrap().clone();
    topology.queues.retain(|it| !is_shared(&it.name));
    for binding in &mut topology.bindings {
        if matches!(&binding.target, Target::Queue(name) if is_shared(name)) {
            binding.target = Target::Queue(first.name.clone());
        }
    }
    topology.queues.push(first.with_max_length_bytes(64 << 20).with_overflow(Overflow::DropHead));
}

async fn plan_contains_everything_that_is_declared(world: &World) {
    let test = TestTransport::new(world.transport().await);
    let recording: Arc<dyn Transport> = test.clone();
    let transport = world.defaults().on(&recording);
    let bus = world.bus(&transport).await;
    let created = |_: Created, _| async { Ok(()) };
    let router = Router::filter(input(world, "inbox"), Condition::is_type("x"), elsewhere(world));
    let splitter = Splitter::list(input(world, "batches"), Field::body("/items"), elsewhere(world));
    let parts = Aggregator::new(input(world, "parts"), Completion::Parts, elsewhere(world));
    let ordered = Subscription::durable("mail", "ordered").on(created).ordered_by_key(PARTITIONS);
    let receiver = StreamReceiver::new("mail");
    let worker = worker().on(|_: Job, _| async { Ok(()) });
    let service = service(&transport)
        .worker(worker.ttl(HOUR).delivery_limit(30).concurrency(4))
        .subscription(&bus, welcome().handler_timeout(5 * SECOND))
        .subscription(&bus, ordered)
        .subscription(&bus, Subscription::ephemeral(world.name("news")).on(created))
        .rpc(server().max_waiting(100))
        .router(router.controlled("rules").store(Arc::new(InMemoryTables::default())))
        .splitter(splitter)
        .aggregator(parts)
        .receiver(receiver.on(|_, _| async { Ok(()) }))
        .announce(announcement())
        // Their queues are optional, and so no part of the plan.
        .operations(false);
    let plan = service.plan().unwrap();
    let before = transport.plan(&plan.parts[0].topology).await.unwrap();
    assert!(!before.is_up_to_date(), "a plan declares nothing");
    assert_eq!((plan.parts[0].concurrency, plan.parts[0].prefetch), (4, 12));
    assert_eq!(plan.parts[0].retry, Some(RetryPolicy::default()));
    assert_eq!(plan.parts[1].handler_timeout, Some(5 * SECOND));
    assert_eq!(plan.parts[4].retry, None);

    let running = service.start().await.unwrap();
    let mut planned = plan.topology();
    if transport.capabilities().cluster {
        share_one_queue(&mut planned);
        let temporary = planned.queues.iter().filter(|it| it.exclusive).count();
        assert_eq!(plan.footprint().instance_queues, temporary + 1, "and the lease");
    }
    let (planned, declared) = (entities(world, &planned), entities(world, &test.declared()));
    let differences: Vec<_> = planned.symmetric_difference(&declared).collect();
    assert!(differences.is_empty(), "{differences:?}");
    // The broker has the same topology, apart from names with an ID.
    let mut topology = plan.topology();
    topology.queues.retain(|queue| !queue.name.contains("{id}"));
    topology.bindings.retain(|binding| !format!("{binding:?}").contains("{id}"));
    let after = transport.plan(&topology).await.unwrap();
    assert!(after.is_up_to_date(), "{after}");
    assert!(after.steps.iter().all(|step| step.action != Action::Create));
    for queue in plan.parts.iter().flat_map(|part| &part.queues) {
        if !queue.contains("{id}") {
            wait_for_queue(&transport, queue, |_, consumers| consumers == 1).await;
        }
    }
    assert!(running.stop().await.is_clean());
}

async fn plan_is_readable_as_text(world: &World) {
    let transport = world.transport().await;
    let bus = world.bus(&transport).await;
    let worker = worker().on(|_: Job, _| async { Ok(()) }).concurrency(4);
    let service = service(&transport)
        .worker(worker.handler_timeout(10 * SECOND))
        .subscription(&bus, welcome().retry(RetryPolicy::never()));
    let expected = "\
service mail: 2 parts, drained within 30s

worker job
  consumes     job
  concurrency  4, prefetch 12
  timeout      10s
  retries      3 at once, 5 after 1s × 2 up to 300s, spread; then dead-lettered
  queue        dead_letter_job: quorum, no delivery limit, maximum bytes 1073741824, reject-publish
  queue        job: quorum, dead-letters at least once, delivery limit 20, dead letters to exchange 'dead_letter_exchange' with key 'dead_letter_job'
  queue        job.control.{id}: classic, transient, exclusive, deleted with its consumer, maximum messages 10000, drop-head
  exchange     dead_letter_exchange: direct
  exchange     job.control: fanout
  binding      dead_letter_exchange -> queue dead_letter_job by dead_letter_job
  binding      job.control -> queue job.control.{id}

subscription mail.welcome
  consumes     mail.welcome
  concurrency  16, prefetch 48
  timeout      none
  retries      0 at once; then dead-lettered
  queue        dead_letter_mail.welcome: quorum, no delivery limit, maximum bytes 1073741824, reject-publish
  queue        mail.welcome: quorum, dead-letters at least once, delivery limit 20, dead letters to exchange 'dead_letter_exchange' with key 'dead_letter_mail.welcome'
  exchange     dead_letter_exchange: direct
  exchange     event_bus: topic
  binding      dead_letter_exchange -> queue dead_letter_mail.welcome by dead_letter_mail.welcome
  binding      event_bus -> queue mail.welcome by order.created
";
    assert_eq!(service.plan().unwrap().to_string(), expected);
}
