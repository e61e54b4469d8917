//! The order and the timing of attempts. No socket is opened.

use std::{future::pending, time::Duration};

use postrider_core::connection::may_pass;
use tokio::time::sleep;

use super::*;
use crate::rotation::HEAD_START;

/// The port of a node selects how it answers.
const DEAD: u16 = 11;
const FROZEN: u16 = 12;
const REFUSING: u16 = 13;
const SLOW: u16 = 14;

async fn handshake(node: Node) -> Result<u16> {
    match node.address.port() {
        DEAD => return Err(Error::new(ErrorKind::Unavailable, "connect", "it is dead")),
        FROZEN => pending().await,
        REFUSING => return Err(Error::new(ErrorKind::Unauthorized, "connect", "it refuses")),
        SLOW => sleep(3 * HEAD_START).await,
        _ => {}
    }
    Ok(node.address.port())
}

fn endpoint(ports: &[u16]) -> Endpoint {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let url = ConnectionUrl::parse(&format!("amqp://{}", hosts.join(",")), "amqp").unwrap();
    Endpoint::from_url(&url, &Options::default()).unwrap()
}

async fn open(endpoint: &Endpoint, epoch: u64) -> Result<u16> {
    Ok(endpoint.log_in(epoch, &handshake).await?.1)
}

#[tokio::test(start_paused = true)]
async fn moves_to_the_next_host_after_each_lost_connection() {
    let endpoint = endpoint(&[1, 2, DEAD, 3]);
    for (epoch, port) in (1..).zip([1, 2, 3, 1, 2]) {
        assert_eq!(open(&endpoint, epoch).await.unwrap(), port);
        assert_eq!(open(&endpoint, 1).await.unwrap(), port, "a separate connection of a consumer");
    }
}

#[tokio::test(start_paused = true)]
async fn waits_only_for_silent_hosts() {
    for (ports, port, time) in [
        (&[DEAD, REFUSING, 1][..], 1, Duration::ZERO),
        (&[FROZEN, DEAD, 1], 1, HEAD_START),
        (&[FROZEN, FROZEN, 1], 1, 2 * HEAD_START),
        (&[SLOW, DEAD, FROZEN], SLOW, 3 * HEAD_START),
    ] {
        let start = Env::system().now();
        assert_eq!(open(&endpoint(ports), 1).await.unwrap(), port);
        assert_eq!(start.elapsed(), time, "{ports:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn names_the_cause_of_each_host() {
    let error = open(&endpoint(&[FROZEN, DEAD, REFUSING]), 1).await.unwrap_err();
    let causes = "[127.0.0.1:12: the broker did not answer in time] [127.0.0.1:11: it is dead] \
                  [127.0.0.1:13: it refuses]";
    assert!(error.message().ends_with(causes), "{error}");
    assert!(error.kind() == ErrorKind::Unauthorized && may_pass(&error));
    assert!(!may_pass(&open(&endpoint(&[REFUSING, REFUSING]), 1).await.unwrap_err()));
    let error = open(&endpoint(&[DEAD]), 1).await.unwrap_err();
    assert_eq!((error.kind(), error.message()), (ErrorKind::Unavailable, "it is dead"));
}

#[tokio::test(start_paused = true)]
async fn tries_each_address_of_a_name() {
    let endpoint = endpoint(&[1]);
    let open = async |ports: &[u16]| {
        let addresses = ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port)));
        endpoint.try_addresses(&Round::default(), 0, addresses.collect(), &handshake).await
    };
    assert_eq!(open(&[FROZEN, REFUSING, DEAD, 2]).await.unwrap().1, 2);
    let error = open(&[DEAD, REFUSING]).await.unwrap_err();
    assert!(error.message() == "it refuses" && !may_pass(&error), "{error}");
    assert_eq!(open(&[DEAD, DEAD]).await.unwrap_err().message(), "it is dead");
}
