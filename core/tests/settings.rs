//! Settings out of range. Their warnings are counted for a whole process.

use std::{
    io::{pipe, read_to_string},
    sync::Arc,
    time::Duration,
};

use postrider_core::{Env, clamp_setting};

#[test]
fn warns_once_for_each_setting_with_both_values() {
    let (reader, writer) = pipe().unwrap();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(writer));
    tracing::subscriber::with_default(subscriber.finish(), || {
        let used = [1, 9, 0, 12].map(|value| clamp_setting("window", value, 1..=9));
        assert_eq!(used, [1, 9, 1, 9]);
        assert!(clamp_setting("ratio", f64::NAN, 0.0..=1.0).is_finite());
    });
    let log = read_to_string(reader).unwrap();
    let [window, ratio] = log.lines().collect::<Vec<_>>()[..] else { panic!("{log}") };
    assert!(window.ends_with(r#"setting="window" value=0 used=1"#), "{window}");
    assert!(ratio.ends_with(r#"setting="ratio" value=NaN used=1.0"#), "{ratio}");
}

#[tokio::test(start_paused = true)]
async fn dates_are_exact_for_centuries() {
    let (env, year) = (Env::simulated(1), Duration::from_secs(365 * 24 * 3_600));
    assert_eq!(env.timestamp_after(40 * year), env.timestamp() + 40 * year);
    assert_eq!(env.timestamp_after(Duration::MAX), env.timestamp() + 1_000 * year);
}
