//! Publishers on virtual time, with a broker that ends their links.

use std::collections::{HashMap, HashSet, VecDeque};

use fe2o3_amqp_types::{
    definitions::{self, AmqpError, Handle, Role},
    messaging::{Accepted, DeliveryState},
    performatives::{Attach, Begin, Detach, Disposition, End, Flow, Performative, Transfer},
    primitives::Symbol,
};
use postrider_amqp::{AmqpTransport, Options, lock};
use postrider_core::{Message, PublisherOptions, Transport, Verdict};
use serde::Serialize;
use serde_amqp::{from_slice, to_vec};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
enum Ending {
    Close,
    Suspend,
    EndSession,
}

/// The broker ends a link after receiving `messages`, without their outcomes.
#[derive(Debug, Clone)]
struct Fault {
    messages: u32,
    ending: Ending,
    condition: AmqpError,
}

#[derive(Debug, Clone)]
struct Script {
    has_relay: bool,
    /// For the first links. Later ones accept all messages.
    faults: VecDeque<Fault>,
    /// The last byte of each message.
    received: Arc<std::sync::Mutex<Vec<u8>>>,
}

#[async_trait]
impl Connector for Script {
    fn protocol(&self) -> &'static str {
        "AMQP 1.0"
    }

    async fn connect(&self, epoch: u64) -> Result<Arc<dyn Connection>> {
        assert_eq!(epoch, 1, "the connection outlives its links");
        let (here, socket) = duplex(64 * 1024);
        let (faults, ending) = Default::default();
        tokio::spawn(Broker { socket, script: self.clone(), faults, ending }.serve());
        let state = Arc::new(WireState::new(epoch));
        let wire = Wire::new(Box::new(here), state.clone());
        let builder = fe2o3_amqp::Connection::builder().container_id("client");
        let handle = builder.open_with_stream(wire).await.unwrap();
        let dialect = Dialect::of(&Profile::default(), &state)?;
        Ok(Amqp10Connection::new(dialect, Env::system(), handle, state))
    }
}

struct Broker {
    socket: DuplexStream,
    script: Script,
    /// By channel.
    faults: HashMap<u16, Fault>,
    /// Channels on which the client has yet to answer a fault.
    ending: HashSet<u16>,
}

impl Broker {
    async fn serve(mut self) -> Option<()> {
        let mut header = [0; 8];
        self.socket.read_exact(&mut header).await.ok()?;
        self.socket.write_all(&header).await.ok()?;
        loop {
            self.socket.read_exact(&mut header).await.ok()?;
            let [a, b, c, d, _, _, high, low] = header;
            let channel = u16::from_be_bytes([high, low]);
            let mut body = vec![0; u32::from_be_bytes([a, b, c, d]) as usize - header.len()];
            self.socket.read_exact(&mut body).await.ok()?;
            match from_slice(&body).unwrap() {
                Performative::Open(mut open) => {
                    let relay = vec![Symbol::from("ANONYMOUS-RELAY")];
                    open.offered_capabilities = self.script.has_relay.then(|| relay.into());
                    self.write(channel, open).await;
                }
                Performative::Begin(begin) => {
                    self.write(channel, Begin { remote_channel: Some(channel), ..begin }).await;
                }
                Performative::Attach(attach) => self.attach(channel, attach).await,
                Performative::Transfer(transfer) => {
                    lock(&self.script.received).extend(body.last());
                    self.transfer(channel, transfer).await;
                }
                Performative::Detach(_) | Performative::End(_) if self.ending.remove(&channel) => {}
                end @ (Performative::Detach(_) | Performative::End(_) | Performative::Close(_)) => {
                    self.write(channel, end).await;
                }
                _ => {}
            }
        }
    }

    async fn attach(&mut self, channel: u16, attach: Attach) {
        let handle = attach.handle.clone();
        self.write(channel, Attach { role: Role::Receiver, ..attach }).await;
        let fault = self.script.faults.pop_front();
        let flow = Flow {
            next_incoming_id: Some(0),
            incoming_window: 1_000,
            next_outgoing_id: 0,
            outgoing_window: 1_000,
            handle: Some(handle.clone()),
            delivery_count: Some(0),
            link_credit: Some(fault.as_ref().map_or(1_000, |fault| fault.messages)),
            available: None,
            drain: false,
            echo: false,
            properties: None,
        };
        self.write(channel, flow).await;
        if let Some(fault) = fault {
            self.end_if_due(channel, handle, fault).await;
        }
    }

    async fn transfer(&mut self, channel: u16, transfer: Transfer) {
        if let Some(mut fault) = self.faults.remove(&channel) {
            fault.messages -= 1;
            return self.end_if_due(channel, transfer.handle, fault).await;
        }
        let accepted = Disposition {
            role: Role::Receiver,
            first: transfer.delivery_id.unwrap(),
            last: None,
            settled: true,
            state: Some(DeliveryState::Accepted(Accepted {})),
            batchable: false,
        };
        self.write(channel, accepted).await;
    }

    async fn end_if_due(&mut self, channel: u16, handle: Handle, fault: Fault) {
        if fault.messages > 0 {
            self.faults.insert(channel, fault);
            return;
        }
        self.ending.insert(channel);
        let error = Some(definitions::Error::new(fault.condition, Some("gone".to_owned()), None));
        match fault.ending {
            Ending::Close => self.write(channel, Detach { handle, closed: true, error }).await,
            Ending::Suspend => self.write(channel, Detach { handle, closed: false, error }).await,
            Ending::EndSession => self.write(channel, End { error }).await,
        }
    }

    async fn write(&mut self, channel: u16, body: impl Serialize) {
        let body = to_vec(&body).unwrap();
        let size = u32::try_from(8 + body.len()).unwrap().to_be_bytes();
        let frame = [&size[..], &[2, 0], &channel.to_be_bytes(), &body].concat();
        let _client_left = self.socket.write_all(&frame).await;
    }
}

/// Publishes the numbers below `count`, and returns their verdicts and the numbers that the broker received.
async fn publish(has_relay: bool, faults: &[Fault], count: u8) -> (Vec<Verdict>, Vec<u8>) {
    let script = Script { has_relay, faults: faults.to_vec().into(), received: Arc::default() };
    let connector = Arc::new(script.clone());
    let transport = AmqpTransport::open(String::new(), connector, Options::default());
    let transport = transport.await.unwrap();
    let options = PublisherOptions::default().with_timeout(TIMEOUT);
    let publisher = transport.publisher(options).await.unwrap();
    let envelope = |number| Envelope::new(Address::queue("q"), Message::new(vec![number]));
    let mut verdicts = Vec::new();
    for confirm in publisher.send_batch((0..count).map(envelope).collect()).await.unwrap() {
        let verdict = timeout(TIMEOUT / 6, confirm).await;
        verdicts.push(verdict.unwrap_or_else(|_| panic!("no verdict: {script:?}")));
    }
    let received = lock(&script.received).clone();
    (verdicts, received)
}

/// Ends a link in each way, after each number of `messages`.
async fn check_endings(messages: &[u32], count: u8) {
    for ending in [Ending::Close, Ending::Suspend, Ending::EndSession] {
        let fault = |&messages| Fault { messages, ending, condition: AmqpError::InternalError };
        let faults: Vec<_> = messages.iter().map(fault).collect();
        for has_relay in [true, false] {
            let (verdicts, received) = publish(has_relay, &faults, count).await;
            let case = format!("{ending:?}, relay: {has_relay}, {verdicts:?}");
            let (unknown, resent) = verdicts.split_at(messages.iter().sum::<u32>() as usize);
            assert!(unknown.iter().all(|it| matches!(it, Verdict::Unknown(_))), "{case}");
            assert!(resent.iter().all(|it| matches!(it, Verdict::Accepted)), "{case}");
            assert_eq!(received, (0..count).collect::<Vec<_>>(), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sent_messages_are_unknown_at_once() {
    check_endings(&[2], 2).await;
}

#[tokio::test(start_paused = true)]
async fn unsent_messages_take_the_next_link_in_order() {
    check_endings(&[2, 0, 1], 200).await;
}

#[tokio::test(start_paused = true)]
async fn unsent_messages_to_a_deleted_queue_are_unroutable() {
    let faults = [(1, AmqpError::ResourceDeleted), (0, AmqpError::NotFound)]
        .map(|(messages, condition)| Fault { messages, ending: Ending::Close, condition });
    let (verdicts, _) = publish(false, &faults, 3).await;
    let [Verdict::Unknown(why), Verdict::Unroutable, Verdict::Unroutable] = &verdicts[..] else {
        panic!("{verdicts:?}");
    };
    assert!(why.contains("gone"), "{why}");
}
