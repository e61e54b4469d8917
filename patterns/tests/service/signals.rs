use std::{env, process};

use tokio::process::Command;

use crate::{
    service,
    support::{Gate, HOUR, Patterns, World, eventually, in_time, ready, tests},
    worker,
};

tests! {
    in_real_time: first_signal_drains_and_the_second_stops_at_once;
}

const IS_CHILD: &str = "POSTRIDER_SIGNAL_TEST";

async fn first_signal_drains_and_the_second_stops_at_once(world: &World) {
    if env::var_os(IS_CHILD).is_some() {
        return receive_signals(world).await;
    }
    // Signals would also reach the other tests of this process.
    let name = "memory::signals::first_signal_drains_and_the_second_stops_at_once";
    let mut child = Command::new(env::current_exe().unwrap());
    let output = child.args(["--exact", name]).env(IS_CHILD, "").output().await.unwrap();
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
    let running = running.start().await.unwrap();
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
