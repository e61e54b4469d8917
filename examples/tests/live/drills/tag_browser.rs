use std::time::Duration;

use tokio::{task::block_in_place, time::sleep};

use super::chromium::Chromium;
use crate::booking::Booking;

const SEATS: &str =
    "return [...document.querySelector('main p').children].map((it) => it.innerText).join(' ')";
const MESSAGE: &str = "return document.querySelector('output').innerText";

async fn shows(window: &Chromium, script: &str, expected: &str) {
    for _ in 0..600 {
        if window.script(script) == expected {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(window.script(script), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_seat_of_a_second_buyer_disappears() {
    let shop = Booking::start(None).await;
    let open =
        || block_in_place(|| Chromium::open("MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", &shop.url));
    let (first, second) = (open(), open());
    for window in [&first, &second] {
        shows(window, SEATS, "1 2 3 4 5 6 7 8").await;
    }
    second.script("document.querySelectorAll('main button')[2].click()");
    shows(&first, SEATS, "1 2 4 5 6 7 8").await;
    shows(&second, MESSAGE, "Seat 3 is yours for a minute. Pay 70").await;
    second.script("document.querySelector('output button').click()");
    shows(&second, MESSAGE, "Seat 3 is paid.").await;
}
