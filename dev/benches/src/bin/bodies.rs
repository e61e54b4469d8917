//! Measures how the time to show and to edit a body depends on its shape.

use std::hint::black_box;

use postrider::{core::Env, dead_letters::DeadMessage};
use serde_json::json;

const ROUNDS: usize = 5;

/// Returns a body of about `bytes`: copies of `item`, in `levels` lists.
fn body(bytes: usize, levels: usize, item: &str) -> String {
    let items = vec![item; bytes / (item.len() + 1)].join(",");
    format!(r#"{{"a":{}{items}{}}}"#, "[".repeat(levels), "]".repeat(levels))
}

fn shapes(bytes: usize) -> Vec<(String, String)> {
    let fields: Vec<_> = (0..bytes / 11).map(|number| format!(r#""{number:06x}":1"#)).collect();
    let numbers = [1, 2, 3, 10, 126]
        .map(|levels| (format!("numbers at depth {levels}"), body(bytes, levels, "1")));
    let others = [
        ("short lists", body(bytes, 1, "[1]")),
        ("empty lists", body(bytes, 1, "[]")),
        ("deep lists", body(bytes, 1, &("[".repeat(125) + &"]".repeat(125)))),
        ("deep objects", body(bytes, 1, &(r#"{"":"#.repeat(125) + "1" + &"}".repeat(125)))),
        ("escapes", body(bytes, 1, r#""\n""#)),
        ("many fields", format!("{{{}}}", fields.join(","))),
    ];
    numbers.into_iter().chain(others.map(|(name, body)| (name.to_owned(), body))).collect()
}

fn seconds<T>(work: impl FnOnce() -> T) -> f64 {
    let began = Env::system().now();
    black_box(work());
    began.elapsed().as_secs_f64()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for bytes in [30_000, 300_000, 16_700_000] {
        let shapes = shapes(bytes);
        let mut best = vec![[f64::MAX; 2]; shapes.len()];
        for _ in 0..ROUNDS {
            for ((_, text), [show, edit]) in shapes.iter().zip(&mut best) {
                let dead: DeadMessage = serde_json::from_value(json!({"body": {"text": text}}))?;
                *show = show.min(seconds(|| assert_eq!(dead.readable_body().format(), "json")));
                *edit = edit.min(seconds(|| {
                    dead.dropped_fields(&dead.with_merged_fields(text).expect("an edit"))
                }));
            }
        }
        println!(
            "{bytes} bytes: ms to show and to merge, and their ratios to the first row; target: at most 3"
        );
        for ((name, _), times) in shapes.iter().zip(&best) {
            let cells =
                [0, 1].map(|it| format!("{:9.2} {:5.2}", times[it] * 1e3, times[it] / best[0][it]));
            println!("  {name:22}{}", cells.concat());
        }
    }
    Ok(())
}
