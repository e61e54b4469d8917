use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use postrider_core::{
    Address, Binding, ConsumerOptions, ErrorKind, Message, Queue, Topology, Transport,
};
use postrider_patterns::{
    Context, DeadLetterFilter, HandlerError, RunningService, Service, Subscription,
    operations::{Fleet, Overview},
    service::{ProblemKind, RouteKind, Severity},
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{fleet, instances, kinds, stop_described, survey_until};
use crate::{
    service,
    support::{
        Created, Fault, HOUR, Job, Patterns, SECOND, TestTransport, World, publish, ready,
        remove_queue, take, tests, wait_for_dead_letters,
    },
    worker,
};

tests! {
    any_broker:
        merges_the_instances_of_a_service,
        lists_a_service_whose_instances_are_down_until_it_is_forgotten,
        several_tools_read_the_catalogue_at_once;
    in_memory:
        omits_the_error_of_a_discarded_dead_letter,
        knows_until_when_a_killed_service_has_run,
        lists_the_messages_that_handlers_have,
        a_survey_ends_when_the_instances_have_answered,
        reports_an_instance_that_does_not_answer,
        ignores_malformed_and_huge_answers,
        restarts_leave_one_entry_and_push_out_no_other,
        a_stopped_service_expires_and_a_running_one_does_not,
        distant_tools_take_turns_with_the_catalogue,
        reports_a_catalogue_that_another_program_holds,
        reports_a_broker_that_blocks_publishers,
        recovers_from_deleted_queues,
        maps_senders_to_handlers,
        a_service_can_opt_out,
        a_service_starts_without_the_feature,
        a_broken_catalogue_delays_only_briefly_and_keeps_the_service_ready;
}

const CATALOGUE: &str = "postrider.operations.catalogue";
const PRESENCE: &str = "postrider.operations.instances";

/// Starts the service `mail`, whose worker fails on job 0.
async fn start(world: &World) -> RunningService {
    let worker = worker().on(|job: Job, _| async move {
        if job.number == 0 { Err(HandlerError::invalid("no address")) } else { Ok(()) }
    });
    service(&world.transport().await).worker(worker).start().await.unwrap()
}

fn names(overview: &Overview) -> Vec<&str> {
    overview.services.iter().map(|service| &*service.name).collect()
}

async fn merges_the_instances_of_a_service(world: &World) {
    let (transport, fleet, queue) =
        (world.transport().await, fleet(world).await, world.job_queue());
    let _running = [start(world).await, start(world).await];
    world.submit(&transport, 0..10).await;
    let overview = survey_until(&fleet, |overview| {
        // There are no counters before an instance answers.
        overview.queue(&queue).is_some_and(|it| {
            (it.counters.get("acked"), it.dead_letters, it.consumers)
                == (Some(&9), Some(1), Some(2))
        }) && overview.services[0].instances.len() == 2
    })
    .await;
    let mail = overview.service("mail").unwrap();
    let part = &mail.parts[0];
    assert_eq!((&*part.name, &*part.state, part.instances), ("worker job", "consuming", 2));
    assert!(part.can_pause && part.last_error.as_ref().unwrap().message.contains("no address"));
    assert_eq!(kinds(&overview), [ProblemKind::DeadLetters]);
    assert_eq!(overview.problems[0].subject, Some(queue));
    assert_eq!(mail.severity, Some(Severity::Notice));
    assert_eq!(
        (part.condition(), part.problem.as_ref()),
        ("dead letters", overview.problems.first())
    );
    let copy: Overview = serde_json::from_value(json!(overview)).unwrap();
    assert_eq!(copy, overview);
    let error = overview.only("male").unwrap_err();
    assert_eq!(error.message(), "there is no service 'male'; the services are 'mail'");
}

async fn lists_a_service_whose_instances_are_down_until_it_is_forgotten(world: &World) {
    let (transport, queue) = (world.transport().await, world.job_queue());
    let running = start(world).await;
    world.submit(&transport, [0]).await;
    wait_for_dead_letters(&world.dead_letters(&transport, &queue), 1).await;
    let earlier = fleet(world).await;
    instances(&earlier, 1).await;
    assert_eq!(earlier.forget("mail").await.unwrap_err().kind(), ErrorKind::Invalid);
    stop_described(world, &transport, running).await;
    world.submit(&transport, 1..=3).await;

    let later = fleet(world).await;
    let expected = [ProblemKind::NoInstance, ProblemKind::Backlog, ProblemKind::DeadLetters];
    let overview = survey_until(&later, |it| {
        kinds(it) == expected && it.queue(&queue).unwrap().waiting == Some(3)
    })
    .await;
    assert_eq!(overview.services[0].severity, Some(Severity::Down));
    let part = &overview.services[0].parts[0];
    assert_eq!((&*part.state, part.backlog), ("down", Some(3)));

    later.forget("mail").await.unwrap();
    assert!(later.survey().await.unwrap().services.is_empty());
    assert!(fleet(world).await.survey().await.unwrap().services.is_empty());
    assert_eq!(ready(&*transport, &queue).await, 3);
    let _again = start(world).await;
    instances(&later, 1).await;
}

async fn omits_the_error_of_a_discarded_dead_letter(world: &World) {
    let (transport, fleet) = (world.transport().await, fleet(world).await);
    let worker = worker().on(|job: Job, _| async move {
        Err::<(), _>(HandlerError::invalid(format!("fault {}", job.number)))
    });
    let _running = service(&transport).worker(worker).start().await.unwrap();
    let letters = world.dead_letters(&transport, &world.job_queue());
    let expect = async |end: &str| {
        let problems = fleet.survey().await.unwrap().problems;
        assert!(problems[0].message.ends_with(end), "{problems:?}");
    };
    for number in [1, 2] {
        world.submit(&transport, [number]).await;
        sleep(SECOND * 5).await;
    }
    expect("2 dead letters; its last failure was INVALID: fault 2").await;

    assert_eq!(
        letters.discard(&DeadLetterFilter::all().containing("fault 2")).await.unwrap().done,
        1
    );
    expect("has 1 dead letter").await;
    sleep(SECOND * 7).await;
    expect("has 1 dead letter").await;

    // This one comes and goes between two readings of the instance.
    world.submit(&transport, [3]).await;
    sleep(SECOND / 10).await;
    expect("2 dead letters; its last failure was INVALID: fault 3").await;
    assert_eq!(
        letters.discard(&DeadLetterFilter::all().containing("fault 3")).await.unwrap().done,
        1
    );
    expect("has 1 dead letter").await;
    sleep(SECOND * 5).await;
    expect("has 1 dead letter").await;
}

async fn several_tools_read_the_catalogue_at_once(world: &World) {
    let (transport, services) = (world.transport().await, ["a", "b", "c", "d"]);
    let starts = services.map(|name| Service::new(name, &transport).start());
    let running = join_all(starts).await;
    let is_complete = |ready, consumers| ready >= 4 && consumers == 0;
    crate::wait_for_queue(&transport, &world.name(CATALOGUE), is_complete).await;
    drop(running);
    instances(&fleet(world).await, 0).await;
    // A survey can list all services and still report that it may be incomplete.
    let is_complete =
        |it: &Overview| names(it) == services && kinds(it) == [ProblemKind::NoInstance; 4];
    let tools = (0..4).map(|_| async { survey_until(&fleet(world).await, is_complete).await });
    join_all(tools).await;
}

async fn a_survey_ends_when_the_instances_have_answered(world: &World) {
    let _running = [start(world).await, start(world).await];
    sleep(SECOND).await;
    let transport = world.transport().await;
    let started = transport.env().now();
    let overview = Fleet::new(&transport).survey().await.unwrap();
    assert_eq!(overview.services[0].instances.len(), 2);
    assert!(transport.env().now() - started < Duration::from_millis(100));
}

async fn reports_an_instance_that_does_not_answer(world: &World) {
    let (transport, _running) = (world.transport().await, start(world).await);
    sleep(SECOND).await;
    let _frozen = transport.consumer(PRESENCE, ConsumerOptions::default()).await.unwrap();
    let started = transport.env().now();
    let overview = Fleet::new(&transport).survey().await.unwrap();
    assert_eq!(transport.env().now() - started, SECOND);
    assert_eq!(overview.services[0].instances.len(), 1);
    assert_eq!(overview.problems[0].message, "1 connected instance did not answer within 1s");
}

async fn ignores_malformed_and_huge_answers(world: &World) {
    let (transport, _running) = (world.transport().await, start(world).await);
    sleep(SECOND).await;
    let to = |key: String| Address::exchange("postrider.operations", key);
    let json = |body: String| Message::new(body).with_content_type("application/json");
    publish(&*transport, to("catalogue".into()), json("[1,".into())).await;
    let binding = Binding::queue("postrider.operations", "foreign", "survey");
    transport
        .declare(&Topology::new().queue(Queue::classic("foreign")).bind(binding))
        .await
        .unwrap();
    let part = json!({
        "name": "p", "counters": {"acked": u64::MAX},
        "queues": [{"name": "x".repeat(999), "unsettled": u64::MAX}],
    });
    let extreme = |id| json!({"version": 9, "service": "odd", "instance": id, "parts": [part]});
    let huge = json!({"version": 1, "service": "huge", "host": "x".repeat(2 << 20)});
    let bodies = [extreme("1"), extreme("2"), huge, json!({}), json!({"parts": 1})];
    let mut present = Vec::new();
    for _ in &bodies {
        present.push(transport.consumer(PRESENCE, ConsumerOptions::default()).await.unwrap());
    }
    let answering = async {
        let request = take(&*transport, "foreign").await;
        assert_eq!(request.message_type.as_deref(), Some("operations.survey"));
        let survey: Value = serde_json::from_slice(&request.body).unwrap();
        let key = format!("answer.{}", survey["tool"].as_str().unwrap());
        for body in &bodies {
            let round = request.correlation_id.clone().unwrap();
            let answer = json(body.to_string()).with_correlation_id(round);
            publish(&*transport, to(key.clone()), answer).await;
        }
    };
    let fleet = Fleet::new(&transport);
    let (overview, ()) = tokio::join!(fleet.survey(), answering);
    let overview = overview.unwrap();
    assert_eq!(names(&overview), ["mail", "odd"]);
    assert_eq!(overview.services[1].parts[0].counters["acked"], u64::MAX);
    assert!(overview.problems[0].message.starts_with("3 answers could not be read: "));
}

async fn restarts_leave_one_entry_and_push_out_no_other(world: &World) {
    let transport = world.transport().await;
    stop_described(world, &transport, Service::new("old", &transport).start().await.unwrap()).await;
    for _ in 0..20 {
        let _running = [start(world).await, start(world).await];
        sleep(SECOND).await;
    }
    assert!(ready(&*transport, CATALOGUE).await <= 3);
    assert_eq!(names(&fleet(world).await.survey().await.unwrap()), ["mail", "old"]);
}

async fn a_stopped_service_expires_and_a_running_one_does_not(world: &World) {
    let (transport, console) = (world.transport().await, fleet(world).await);
    stop_described(world, &transport, Service::new("old", &transport).start().await.unwrap()).await;
    assert_eq!(names(&console.survey().await.unwrap()), ["old"]);
    let running = Service::new("new", &transport).start().await.unwrap();
    sleep(HOUR * 24 * 8).await;
    running.stop().await;
    assert_eq!(names(&console.survey().await.unwrap()), ["new"]);
    assert_eq!(ready(&*transport, CATALOGUE).await, 1);
}

async fn distant_tools_take_turns_with_the_catalogue(world: &World) {
    stop_described(world, &world.transport().await, start(world).await).await;
    let tools = (0..2).map(|_| async {
        let distant = TestTransport::new(world.transport().await);
        distant.set_latency(SECOND);
        let distant: Arc<dyn Transport> = distant;
        Fleet::new(&distant).timeout(HOUR / 6).survey().await.unwrap()
    });
    for overview in join_all(tools).await {
        assert_eq!(kinds(&overview), [ProblemKind::NoInstance], "{:?}", overview.problems);
    }
}

async fn reports_a_catalogue_that_another_program_holds(world: &World) {
    let transport = world.transport().await;
    stop_described(world, &transport, start(world).await).await;
    let console = Fleet::new(&transport);
    console.survey().await.unwrap();
    let holder = transport.consumer(CATALOGUE, ConsumerOptions::default()).await.unwrap();
    sleep(HOUR).await;
    assert_eq!(names(&console.survey().await.unwrap()), ["mail"]);
    let overview = Fleet::new(&transport).survey().await.unwrap();
    assert!(overview.problems[0].message.starts_with("stopped services may be missing"));
    drop(holder);
    assert_eq!(names(&Fleet::new(&transport).survey().await.unwrap()), ["mail"]);
}

async fn reports_a_broker_that_blocks_publishers(world: &World) {
    let (fleet, _running) = (Fleet::new(&world.transport().await), start(world).await);
    instances(&fleet, 1).await;
    world.begin(Fault::Alarm).await;
    let overview = fleet.survey().await.unwrap();
    assert!(overview.problems.iter().any(|it| it.message.contains("blocks publishers")));
    world.end(Fault::Alarm).await;
    survey_until(&fleet, |overview| overview.problems.is_empty()).await;
}

async fn recovers_from_deleted_queues(world: &World) {
    let (transport, fleet) = (world.transport().await, fleet(world).await);
    let running = start(world).await;
    instances(&fleet, 1).await;
    remove_queue(&*transport, PRESENCE).await;
    remove_queue(&*transport, CATALOGUE).await;
    sleep(HOUR * 2).await;
    assert!(instances(&fleet, 1).await.problems.is_empty());
    assert!(running.monitor().health().is_ready());
}

async fn maps_senders_to_handlers(world: &World) {
    let (transport, _mail) = (world.transport().await, start(world).await);
    let bus = world.bus(&transport).await;
    let all = Subscription::durable("audit", "all")
        .unordered()
        .on_pattern("order.*", |_, _| async { Ok(()) });
    let _audit = Service::new("audit", &transport).subscription(&bus, all).start().await.unwrap();
    let transport = world.transport().await;
    let _shop = Service::new("shop", &transport).start().await.unwrap();
    world.bus(&transport).await.publish(&Created { order: 1 }).await.unwrap();
    let overview = instances(&fleet(world).await, 3).await;
    let edges = overview.edges.iter();
    let edges: Vec<_> = edges
        .map(|it| (it.from.as_deref(), it.to.as_deref(), it.kind, &*it.message_type))
        .collect();
    let event = (Some("shop"), Some("audit"), RouteKind::Event, "order.created");
    assert_eq!(edges, [(None, Some("mail"), RouteKind::Task, "job"), event]);
}

async fn a_service_can_opt_out(world: &World) {
    let transport = TestTransport::new(world.transport().await);
    let _running = service(&(transport.clone() as _)).operations(false).start().await.unwrap();
    sleep(SECOND).await;
    assert_eq!(transport.declared(), Topology::new());
    assert!(fleet(world).await.survey().await.unwrap().services.is_empty());
}

async fn a_service_starts_without_the_feature(world: &World) {
    let transport = world.transport().await;
    let generic = TestTransport::claiming(transport.clone(), |it| it.topology = false);
    let running = service(&generic).start().await.unwrap();
    sleep(HOUR).await;
    assert!(running.monitor().health().is_ready());
    assert_eq!(transport.queue_info(CATALOGUE).await.unwrap(), None);
    assert_eq!(Fleet::new(&generic).survey().await.unwrap_err().kind(), ErrorKind::Unsupported);
}

async fn a_broken_catalogue_delays_only_briefly_and_keeps_the_service_ready(world: &World) {
    let transport = TestTransport::new(world.transport().await);
    transport.freeze(Some(CATALOGUE));
    transport.lose(&format!("consumer of queue '{PRESENCE}'"));
    let started = transport.env().now();
    let running = service(&(transport.clone() as _)).start().await.unwrap();
    assert!(running.monitor().health().is_ready());
    running.stop().await;
    assert!(transport.env().now() <= started + 2 * SECOND);
}

async fn knows_until_when_a_killed_service_has_run(world: &World) {
    let env = world.transport().await.env().clone();
    for lifetime in [None, Some(1_770 * SECOND)] {
        let running = start(world).await;
        if let Some(lifetime) = lifetime {
            sleep(lifetime).await;
        }
        drop(running);
        let killed_at = env.timestamp();
        sleep(HOUR).await;
        let overview = fleet(world).await.survey().await.unwrap();
        let mail = overview.service("mail").expect("it is known");
        assert!((0..60).contains(&(killed_at - mail.last_seen).num_seconds()), "{mail:?}");
        assert!(overview.problems[0].message.ends_with("maybe for 1 minute more"));
    }
}

async fn lists_the_messages_that_handlers_have(world: &World) {
    let (transport, fleet) = (world.transport().await, fleet(world).await);
    let worker = worker().concurrency(30).on(|job: Job, context: Context| async move {
        if job.number == 0 && context.attempt() == 1 {
            return Err(HandlerError::transient("once"));
        }
        sleep(100 * SECOND).await;
        Ok(())
    });
    let _running = service(&transport).worker(worker).start().await.unwrap();
    world.submit(&transport, [0]).await;
    sleep(50 * SECOND).await;
    world.submit(&transport, 1..25).await;
    sleep(SECOND).await;
    let activity = fleet.survey().await.unwrap().activity();
    let oldest = &activity.handlers[0];
    assert_eq!((activity.handlers.len(), activity.unlisted), (20, 5));
    assert_eq!(
        (&*oldest.part, &*oldest.message.message_type, oldest.message.attempt),
        ("worker job", "job", 2)
    );
    assert!((45_000..52_000).contains(&oldest.message.age_ms), "{oldest:?}");
    sleep(100 * SECOND).await;
    assert!(fleet.survey().await.unwrap().activity().handlers.is_empty());
}
