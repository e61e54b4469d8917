use std::{env, process, sync::Arc};

use postrider_patterns::Subscription;
use postrider_transport_inmemory::InMemory;
use tokio::process::Command;

use crate::{
    server, service,
    support::{Created, Gate, HOUR, Patterns, World, eventually, in_time, ready, tests},
    wait_for_queue, worker,
};

tests! {
    in_real_time:
        first_signal_drains_and_the_second_stops_at_once,
        signal_during_the_start_lets_handlers_finish;
}

const IS_CHILD: &str = "POSTRIDER_SIGNAL_TEST";

async fn first_signal_drains_and_the_second_stops_at_once(world: &World) {
    alone("first_signal_drains_and_the_second_stops_at_once", receive_signals(world)).await;
}

async fn signal_during_the_start_lets_handlers_finish(world: &World) {
    alone("signal_during_the_start_lets_handlers_finish", interrupt_the_start(world)).await;
}

/// Signals would also reach the other tests of this process.
async fn alone(name: &str, test: impl Future<Output = ()>) {
    if env::var_os(IS_CHILD).is_some() {
        return test.await;
    }
    let name = format!("memory::signals::{name}");
    let mut child = Command::new(env::current_exe().unwrap());
    let output = child.args(["--exact", &name]).env(IS_CHILD, "").output().await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
}

async fn send_signal(signal: &str) {
    let command = format!("kill -{signal} {}", process::id());
    assert!(Command::new("sh").args(["-c", &command]).status().await.unwrap().success());
}

async fn receive_signals(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    let running = service(&transport).worker(gate.handle(worker())).stop_deadline(HOUR);
    let running = running.stop_delay(HOUR).start().await.unwrap();
    let monitor = running.monitor();
    let ended = tokio::spawn(running.run_until_signal());
    world.submit(&transport, [1]).await;
    gate.wait_for(1).await;
    assert!(monitor.health().is_ready());

    send_signal("TERM").await;
    let health = eventually(|| monitor.health(), |health| !health.is_ready()).await;
    assert!(!ended.is_finished() && health.is_live());

    send_signal("INT").await;
    let report = in_time(ended).await.unwrap().unwrap();
    assert_eq!(report.parts[0].report.released, 1);
    assert_eq!(ready(&*transport, "job").await, 1);
}

async fn interrupt_the_start(world: &World) {
    let (transport, gate) = (world.transport().await, Gate::default());
    // The second part waits for a broker that is down.
    let unreachable = InMemory::connect("memory://").unwrap();
    let broker = unreachable.broker().clone();
    let bus = world.bus(&(Arc::new(unreachable) as _)).await;
    broker.stop();
    let never = Subscription::ephemeral("cache").on(|_: Created, _| async { Ok(()) });
    world.submit(&transport, [1, 2]).await;
    let service = service(&transport).worker(gate.handle(worker().concurrency(1)));
    let service = service.subscription(&bus, never).rpc(server()).stop_delay(HOUR);
    let ended = tokio::spawn(service.run_until_signal());
    gate.wait_for(1).await;

    send_signal("TERM").await;
    wait_for_queue(&transport, "job", |_, consumers| consumers == 0).await;
    gate.open(2);
    let report = in_time(ended).await.unwrap().unwrap();
    let [part] = &report.parts[..] else { panic!("{report:?}") };
    assert!(report.is_clean() && part.report.finished == 1, "{report:?}");
    assert_eq!((gate.started(), ready(&*transport, "job").await), (vec![1], 1));
}
