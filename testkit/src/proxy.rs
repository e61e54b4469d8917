//! A TCP proxy that causes network faults.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> std::io::Result<()> {
//! use postrider_testkit::proxy::{Direction, FaultProxy};
//! use tokio::{io::{AsyncReadExt, AsyncWriteExt}, net::{TcpListener, TcpStream}};
//!
//! let server = TcpListener::bind("127.0.0.1:0").await?;
//! let proxy = FaultProxy::start(server.local_addr()?).await?;
//! let mut client = TcpStream::connect(proxy.address()).await?;
//! let (mut served, _) = server.accept().await?;
//!
//! proxy.stall(Direction::ToServer);
//! client.write_all(b"hello").await?;
//! proxy.heal();
//! let mut received = [0; 5];
//! served.read_exact(&mut received).await?;
//! assert_eq!(&received, b"hello");
//! # Ok(()) }
//! ```

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{Mutex, Notify, watch},
    task::JoinHandle,
    time,
};

/// Direction of traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// Client to server.
    ToServer,
    /// Server to client.
    ToClient,
}

/// Start of the AMQP 0.9.1 frame `connection.tune`. The heartbeat is its last field, before the
/// frame-end byte (specification 4.2.3, reference 1.4.2.5).
const TUNE: [u8; 11] = [1, 0, 0, 0, 0, 0, 12, 0, 10, 0, 30];
const TUNE_BYTES: usize = 20;

#[derive(Debug, Clone, Copy, Default)]
struct State {
    to_server: Flow,
    to_client: Flow,
    delay: Duration,
    drip: bool,
    bytes_per_second: Option<u32>,
    refuse: bool,
    heartbeat: Option<u16>,
    idle_timeout: Option<Duration>,
    /// Number of times that all connections were closed.
    closes: u64,
    how: Close,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Close {
    #[default]
    Cut,
    Reset,
    /// Closes only the client's side.
    Orphan,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Flow {
    #[default]
    Open,
    Stalled,
    Discarded,
}

impl State {
    const fn flow(&self, direction: Direction) -> Flow {
        match direction {
            Direction::ToServer => self.to_server,
            Direction::ToClient => self.to_client,
        }
    }

    const fn set(&mut self, direction: Direction, flow: Flow) {
        match direction {
            Direction::ToServer => self.to_server = flow,
            Direction::ToClient => self.to_client = flow,
        }
    }
}

/// What all connections of a proxy share.
#[derive(Debug, Default)]
struct Shared {
    connections: AtomicUsize,
    /// For each direction.
    bytes: [AtomicU64; 2],
    /// For each direction. Connections take turns while the proxy is throttled.
    turns: AssertUnwindSafe<[Mutex<()>; 2]>,
}

/// TCP proxy on a free port of 127.0.0.1. Dropping it closes all connections.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    state: watch::Sender<State>,
    shared: Arc<Shared>,
    accept_task: JoinHandle<()>,
}

impl FaultProxy {
    /// Starts a proxy to `server`.
    ///
    /// # Errors
    ///
    /// If it cannot listen on a port.
    pub async fn start(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let state = watch::Sender::new(State::default());
        let shared = Arc::<Shared>::default();
        let accept_task = tokio::spawn(accept(listener, server, state.subscribe(), shared.clone()));
        Ok(Self { address, state, shared, accept_task })
    }

    /// Address for clients.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shared.connections.load(Ordering::Acquire)
    }

    /// Number of bytes that it has forwarded in one direction.
    #[must_use]
    pub fn bytes(&self, direction: Direction) -> u64 {
        self.shared.bytes[direction as usize].load(Ordering::Acquire)
    }

    /// Limits each direction to this speed, which all connections share.
    pub fn throttle(&self, bytes_per_second: u32) {
        self.state.send_modify(|state| state.bytes_per_second = Some(bytes_per_second.max(1)));
    }

    /// Closes all connections.
    pub fn cut(&self) {
        self.end(Close::Cut);
    }

    /// Resets all connections (TCP RST).
    pub fn reset(&self) {
        self.end(Close::Reset);
    }

    /// Closes all connections on the client's side only. The server keeps a silent connection, as when
    /// the client's machine loses power.
    pub fn orphan(&self) {
        self.end(Close::Orphan);
    }

    fn end(&self, how: Close) {
        self.state.send_modify(|state| {
            state.closes += 1;
            state.how = how;
        });
    }

    /// Holds back data in one direction until [`heal`](Self::heal).
    pub fn stall(&self, direction: Direction) {
        self.state.send_modify(|state| state.set(direction, Flow::Stalled));
    }

    /// Discards data in one direction until [`heal`](Self::heal). Discarding both directions simulates
    /// a half-open connection.
    pub fn discard(&self, direction: Direction) {
        self.state.send_modify(|state| state.set(direction, Flow::Discarded));
    }

    /// Delays data in both directions.
    pub fn delay(&self, delay: Duration) {
        self.state.send_modify(|state| state.delay = delay);
    }

    /// Forwards one byte at a time.
    pub fn drip(&self) {
        self.state.send_modify(|state| state.drip = true);
    }

    /// Closes new connections immediately.
    pub fn refuse(&self) {
        self.state.send_modify(|state| state.refuse = true);
    }

    /// Closes each new connection once no data has passed for this time, as a load balancer does.
    pub fn close_idle_after(&self, limit: Duration) {
        self.state.send_modify(|state| state.idle_timeout = Some(limit));
    }

    /// Replaces the heartbeat in seconds that the server proposes for new AMQP 0.9.1 connections.
    /// Clients use the shorter of this and their own.
    pub fn propose_heartbeat(&self, seconds: u16) {
        self.state.send_modify(|state| state.heartbeat = Some(seconds));
    }

    /// Ends all faults. Closed connections and discarded data stay lost.
    pub fn heal(&self) {
        self.state.send_modify(|state| {
            *state = State { closes: state.closes, ..State::default() };
        });
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn accept(
    listener: TcpListener,
    server: SocketAddr,
    state: watch::Receiver<State>,
    shared: Arc<Shared>,
) {
    loop {
        let Ok((client, _)) = listener.accept().await else { continue };
        let State { refuse, closes, .. } = *state.borrow();
        if refuse {
            continue;
        }
        let (state, shared) = (state.clone(), shared.clone());
        tokio::spawn(async move {
            shared.connections.fetch_add(1, Ordering::AcqRel);
            // If the server refuses the connection, dropping `client` closes it.
            if let Ok(upstream) = TcpStream::connect(server).await {
                forward(client, upstream, state, closes, &shared).await;
            }
            shared.connections.fetch_sub(1, Ordering::AcqRel);
        });
    }
}

/// Forwards data until one side closes the connection, or `State::closes` changes from `closes`.
async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    mut state: watch::Receiver<State>,
    closes: u64,
    shared: &Shared,
) {
    // Otherwise the kernel would join single bytes.
    let _best_effort = (client.set_nodelay(true), server.set_nodelay(true));
    let (traffic, idle_timeout) = (Notify::new(), state.borrow().idle_timeout);
    let how = {
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        tokio::select! {
            () = copy(from_client, to_server, Direction::ToServer, state.clone(), &traffic, shared) => Close::Cut,
            () = copy(from_server, to_client, Direction::ToClient, state.clone(), &traffic, shared) => Close::Cut,
            Some(()) = silence(&traffic, idle_timeout) => Close::Cut,
            how = closed(state.clone(), closes) => how,
        }
    };
    if how == Close::Orphan {
        // Keep the server's side open until the server closes it or the proxy is dropped.
        let _ended = client.shutdown().await;
        drop(client);
        let dropped = async { while state.changed().await.is_ok() {} };
        let server_closed = async { while let Ok(1..) = server.read(&mut [0; 1024]).await {} };
        tokio::select! {
            () = dropped => {}
            () = server_closed => {}
        }
        return;
    }
    for socket in [&mut client, &mut server] {
        // Fails only if the socket is closed already.
        let _ended =
            if how == Close::Reset { socket.set_zero_linger() } else { socket.shutdown().await };
    }
}

async fn silence(traffic: &Notify, limit: Option<Duration>) -> Option<()> {
    while time::timeout(limit?, traffic.notified()).await.is_ok() {}
    Some(())
}

async fn closed(mut state: watch::Receiver<State>, closes: u64) -> Close {
    let closed = state.wait_for(|state| state.closes != closes).await;
    // The sender is gone when the proxy was dropped.
    closed.map_or(Close::Cut, |state| state.how)
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    direction: Direction,
    mut state: watch::Receiver<State>,
    traffic: &Notify,
    shared: &Shared,
) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        traffic.notify_one();
        let open = state.wait_for(|now| now.flow(direction) != Flow::Stalled).await;
        let Ok(now) = open.map(|now| *now) else { return };
        if now.flow(direction) == Flow::Discarded {
            continue;
        }
        if let Some(seconds) = now.heartbeat
            && count == TUNE_BYTES
            && buffer.starts_with(&TUNE)
        {
            buffer[TUNE_BYTES - 3..][..2].copy_from_slice(&seconds.to_be_bytes());
        }
        if !now.delay.is_zero() {
            time::sleep(now.delay).await;
        }
        let piece = if now.drip {
            1
        } else {
            now.bytes_per_second.map_or(count, |it| it.div_ceil(50) as usize)
        };
        for bytes in buffer[..count].chunks(piece) {
            if let Some(speed) = now.bytes_per_second {
                let _turn = shared.turns[direction as usize].lock().await;
                time::sleep(Duration::from_secs(bytes.len() as u64) / speed).await;
            }
            shared.bytes[direction as usize].fetch_add(bytes.len() as u64, Ordering::AcqRel);
            if to.write_all(bytes).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    struct Proxied {
        proxy: FaultProxy,
        client: TcpStream,
        server: TcpStream,
    }

    async fn proxied() -> Proxied {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = FaultProxy::start(listener.local_addr().unwrap()).await.unwrap();
        let client = TcpStream::connect(proxy.address()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        Proxied { proxy, client, server }
    }

    async fn read(from: &mut TcpStream) -> io::Result<Vec<u8>> {
        let mut buffer = [0; 1024];
        let count = from.read(&mut buffer).await?;
        Ok(buffer[..count].to_vec())
    }

    async fn is_silent(from: &mut TcpStream) -> bool {
        timeout(Duration::from_millis(50), read(from)).await.is_err()
    }

    #[tokio::test]
    async fn forwards_data_and_closes_in_both_directions() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        client.write_all(b"ping").await.unwrap();
        assert_eq!(read(&mut server).await.unwrap(), b"ping");
        server.write_all(b"pong").await.unwrap();
        assert_eq!(read(&mut client).await.unwrap(), b"pong");
        assert_eq!(proxy.connections(), 1);
        drop(client);
        assert_eq!(read(&mut server).await.unwrap(), b"");
    }

    #[tokio::test]
    async fn cut_closes_and_reset_resets_connections() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        proxy.cut();
        assert_eq!(read(&mut client).await.unwrap(), b"");
        assert_eq!(read(&mut server).await.unwrap(), b"");

        let Proxied { proxy, mut client, mut server } = proxied().await;
        proxy.reset();
        for side in [&mut client, &mut server] {
            let error = read(side).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn orphan_closes_only_the_clients_side() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        proxy.orphan();
        assert_eq!(read(&mut client).await.unwrap(), b"");
        assert!(is_silent(&mut server).await);
        server.write_all(b"ping").await.unwrap();
        drop(proxy);
        assert!(!matches!(read(&mut server).await, Ok(bytes) if !bytes.is_empty()));
    }

    #[tokio::test]
    async fn stall_keeps_data_and_discard_loses_it() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        proxy.stall(Direction::ToServer);
        client.write_all(b"late").await.unwrap();
        assert!(is_silent(&mut server).await);
        server.write_all(b"other way").await.unwrap();
        assert_eq!(read(&mut client).await.unwrap(), b"other way");
        proxy.heal();
        assert_eq!(read(&mut server).await.unwrap(), b"late");

        proxy.discard(Direction::ToServer);
        client.write_all(b"lost").await.unwrap();
        assert!(is_silent(&mut server).await);
        proxy.heal();
        client.write_all(b"found").await.unwrap();
        assert_eq!(read(&mut server).await.unwrap(), b"found");
    }

    #[tokio::test]
    async fn splits_and_delays_data_and_refuses_connections() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        proxy.drip();
        client.write_all(b"abc").await.unwrap();
        let mut whole = Vec::new();
        while whole.len() < 3 {
            whole.extend(read(&mut server).await.unwrap());
        }
        assert_eq!(whole, b"abc");

        proxy.heal();
        proxy.delay(Duration::from_millis(120));
        client.write_all(b"slow").await.unwrap();
        assert!(is_silent(&mut server).await);
        assert_eq!(read(&mut server).await.unwrap(), b"slow");

        proxy.refuse();
        let mut refused = TcpStream::connect(proxy.address()).await.unwrap();
        assert!(!matches!(read(&mut refused).await, Ok(bytes) if !bytes.is_empty()));
    }

    #[tokio::test]
    async fn replaces_the_heartbeat_proposed_by_the_server() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        proxy.propose_heartbeat(60);
        let tune = |heartbeat| [&TUNE[..], &[7, 255, 0, 2, 0, 0, 0, heartbeat, 0xce]].concat();
        server.write_all(&tune(3)).await.unwrap();
        assert_eq!(read(&mut client).await.unwrap(), tune(60));
    }

    #[tokio::test]
    async fn closes_connections_on_drop() {
        let Proxied { proxy, mut client, mut server } = proxied().await;
        drop(proxy);
        assert_eq!(read(&mut client).await.unwrap(), b"");
        assert_eq!(read(&mut server).await.unwrap(), b"");
    }
}
