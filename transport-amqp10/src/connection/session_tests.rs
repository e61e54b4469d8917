//! Beginning and sharing sessions, with a broker that does nothing else.

use fe2o3_amqp_types::performatives::{Begin, Open};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_amqp::{from_slice, to_vec};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;

/// The size of a frame header, in bytes.
const HEADER: usize = 8;

struct Broker(DuplexStream);

impl Broker {
    async fn write(&mut self, channel: u16, body: &impl Serialize) {
        let body = to_vec(body).unwrap();
        let size = u32::try_from(HEADER + body.len()).unwrap();
        let [high, low] = channel.to_be_bytes();
        let frame = [&size.to_be_bytes()[..], &[2, 0, high, low], &body].concat();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Returns the channel and the body of the next frame, without heartbeats.
    async fn read(&mut self) -> (u16, Vec<u8>) {
        loop {
            let mut header = [0; HEADER];
            self.0.read_exact(&mut header).await.unwrap();
            let [a, b, c, d, _, _, high, low] = header;
            let size = u32::from_be_bytes([a, b, c, d]) as usize;
            let mut body = vec![0; size - HEADER];
            self.0.read_exact(&mut body).await.unwrap();
            if !body.is_empty() {
                return (u16::from_be_bytes([high, low]), body);
            }
        }
    }

    async fn open(&mut self, channel_max: u16) {
        let mut header = [0; HEADER];
        self.0.read_exact(&mut header).await.unwrap();
        self.0.write_all(&header).await.unwrap();
        let mut open: Open = from_slice(&self.read().await.1).unwrap();
        open.channel_max = channel_max.into();
        self.write(0, &open).await;
    }

    /// Answers the next request for a session, and returns its channel.
    async fn begin(&mut self) -> u16 {
        let (channel, begin) = self.read().await;
        let mut begin: Begin = from_slice(&begin).unwrap();
        begin.remote_channel = Some(channel);
        self.write(channel, &begin).await;
        channel
    }
}

async fn connect(socket: DuplexStream, state: WireState) -> (Arc<Amqp10Connection>, Call) {
    let state = Arc::new(state);
    let wire = Wire::new(Box::new(socket), state.clone());
    let handle = fe2o3_amqp::Connection::builder().container_id("client").open_with_stream(wire);
    let handle = handle.await.unwrap();
    let dialect = Dialect::of(&Profile::default(), &state).unwrap();
    let env = Env::system();
    let call = Call { operation: "test", deadline: env.deadline(10 * BEGIN_TIMEOUT) };
    (Amqp10Connection::new(dialect, env, handle, state), call)
}

/// Takes a slot for each role at once, from a broker that allows `limit` sessions.
async fn slots(limit: u16, roles: impl IntoIterator<Item = Role>) -> Vec<SessionSlot> {
    let (here, there) = duplex(64 * 1024);
    let broker = tokio::spawn(async move {
        let mut broker = Broker(there);
        broker.open(limit - 1).await;
        loop {
            broker.begin().await;
        }
    });
    let (connection, call) = connect(here, WireState::new(1)).await;
    let taking = roles.into_iter().map(|role| connection.session_slot(role, call));
    let slots = try_join_all(taking).await.unwrap();
    broker.abort();
    slots
}

#[tokio::test(start_paused = true)]
async fn begins_another_session_if_the_first_is_ignored() {
    let (here, there) = duplex(64 * 1024);
    let broker = tokio::spawn(async move {
        let mut broker = Broker(there);
        broker.open(63).await;
        let (ignored, _) = broker.read().await;
        (ignored, broker.begin().await, broker)
    });
    let state = WireState::new(1);
    state.end_session(0);
    let (connection, call) = connect(here, state).await;
    let begun = connection.env().now();
    let _session = connection.begin(call).await.unwrap();
    assert!(connection.env().now() - begun < 2 * BEGIN_TIMEOUT);
    let (ignored, channel, _broker) = broker.await.unwrap();
    assert_ne!(ignored, channel);
}

#[tokio::test(start_paused = true)]
async fn consumers_keep_their_own_sessions_among_many_other_links() {
    let others = || [Role::Publisher, Role::ExclusiveConsumer].repeat(50);
    let roles = [others(), vec![Role::Consumer; 26], others()].concat();
    let slots = slots(40, roles.clone()).await;
    for (role, slot) in roles.iter().zip(&slots) {
        assert_eq!(slot.is_shared(), *role != Role::Consumer, "{role:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn roles_share_sessions_if_the_broker_allows_few() {
    let slots = slots(2, [Role::Consumer, Role::Consumer, Role::Publisher]).await;
    assert_eq!(slots.iter().map(SessionSlot::is_shared).collect::<Vec<_>>(), [true, false, true]);
}
