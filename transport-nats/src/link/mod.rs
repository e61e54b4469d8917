//! The way of a session to JetStream.
//!
//! It has one connection. A second one exists while that is [replaced](crate::handover) or [congested](crate::congestion).

mod answer;
mod inbox;
mod loss;
mod requests;
mod socket;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use async_nats::{HeaderMap, Message, RequestErrorKind, ServerAddr, Subject};
use bytes::Bytes;
use postrider_core::{Env, Error, ErrorKind, Result, sync::lock};
use tokio::{
    sync::broadcast,
    time::{Instant, sleep},
};

use self::socket::at_once;
pub(crate) use self::{
    answer::{Answer, NO_QUORUM, code, count, denied, unavailable, with_advice},
    inbox::Inbox,
    loss::{Loss, Notice},
    requests::Stored,
    socket::{Socket, is_about_limit},
};
use crate::{clock::Clock, names::Names, url::Url};

/// Longer than two elections of a leader.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// How quickly the main connection carries its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speed {
    Unknown,
    /// Megabytes pass in a moment.
    Fast,
    /// Data that was sent after `caught_up` may still be in flight.
    Congested {
        caught_up: Instant,
    },
}

#[derive(Debug)]
struct Sockets {
    main: Arc<Socket>,
    /// For settlements and small requests while `main` is congested.
    side: Option<Arc<Socket>>,
    /// The successor of `main`, which already has its subscriptions.
    next: Option<Arc<Socket>>,
    inboxes: Vec<Weak<Mutex<inbox::State>>>,
    changes: u64,
}

impl Sockets {
    fn inboxes(&self) -> impl Iterator<Item = Arc<Mutex<inbox::State>>> {
        self.inboxes.iter().filter_map(Weak::upgrade)
    }
}

#[derive(Debug)]
pub(crate) struct Link {
    sockets: Mutex<Sockets>,
    pub(crate) url: Url,
    /// The ID of the connection in its lease and records.
    pub(crate) id: String,
    pub(crate) env: Env,
    pub(crate) names: Names,
    pub(crate) clock: Clock,
    /// Whether its server only forwards to JetStream.
    pub(crate) is_remote: bool,
    /// Whether further servers may lie between it and a stream.
    pub(crate) is_cluster: bool,
    /// As measured at the start.
    pub(crate) round_trip: Duration,
    pub(crate) speed: Mutex<Speed>,
    /// The ends of the leases that other connections could not store.
    pub(crate) unstored_leases: Mutex<HashMap<String, Instant>>,
    pub(crate) loss: Arc<Loss>,
    /// The subjects that the user may not publish to, in lower case. The server answers no such request.
    pub(crate) denials: broadcast::Sender<String>,
}

/// Fails unless a server without JetStream, or of another domain, forwards requests to one.
async fn check_forwarding(socket: &Socket, url: &Url) -> Result<()> {
    let answer = socket.request(url.api_subject("INFO").into(), Bytes::new(), url.heartbeat).await;
    let is_missing = match answer {
        Ok(it) => {
            Answer::parse(&it.payload).is_some_and(|it| code::NO_JETSTREAM.contains(&it.code()))
        }
        Err(kind) => kind == RequestErrorKind::NoResponders,
    };
    let node = &socket.node;
    let why = match &url.domain {
        _ if !is_missing => return Ok(()),
        Some(domain) => format!(
            "{node} does not reach the JetStream domain '{domain}'; check `domain` in the URL, and the leaf node's connection"
        ),
        None => format!(
            "{node} has no JetStream; start it with `nats-server --jetstream`. For a leaf node, set the hub's `domain` in the URL"
        ),
    };
    // The servers behind it may only be down.
    let may_pass = url.domain.is_some() || !socket.info().connect_urls.is_empty();
    Err(Error::new(
        if may_pass { ErrorKind::Unavailable } else { ErrorKind::Unsupported },
        "connect",
        why,
    ))
}

impl Link {
    pub(crate) async fn connect(url: &Url, server: &ServerAddr, env: &Env) -> Result<Arc<Self>> {
        let denials = broadcast::Sender::new(256);
        let main = Socket::connect(url, server, &denials).await?;
        let info = main.info();
        let is_remote = !info.jetstream || (url.domain.is_some() && url.domain != info.domain);
        let (began, mut denial) = (env.now(), denials.subscribe());
        // The session reports the errors of the connection.
        tokio::select! {
            result = check_forwarding(&main, url), if is_remote => result?,
            _ = main.echo(), if !is_remote => {}
            _ = denial.recv() => {}
            () = sleep(url.heartbeat) => {}
        }
        let link = Arc::new(Self {
            sockets: Mutex::new(Sockets {
                main,
                side: None,
                next: None,
                inboxes: Vec::new(),
                changes: 0,
            }),
            url: url.clone(),
            id: env.new_id().simple().to_string(),
            env: env.clone(),
            names: Names::new(&url.namespace),
            clock: Clock::new(env.clone()),
            is_remote,
            is_cluster: info.cluster.is_some() || is_remote,
            round_trip: (env.now() - began).min(url.heartbeat / 3),
            speed: Mutex::new(Speed::Unknown),
            unstored_leases: Mutex::default(),
            loss: Arc::new(Loss::new(info.cluster.is_some())),
            denials,
        });
        link.end_with_main();
        Ok(link)
    }

    fn end_with_main(self: &Arc<Self>) {
        let (link, socket) = (self.clone(), self.main());
        tokio::spawn(async move {
            let cause = socket.loss.wait().await;
            if Arc::ptr_eq(&link.main(), &socket) {
                link.loss.set_notice(socket.loss.notice());
                link.loss.set(cause);
            }
        });
    }

    pub(crate) fn main(&self) -> Arc<Socket> {
        lock(&self.sockets).main.clone()
    }

    pub(crate) fn side(&self) -> Option<Arc<Socket>> {
        lock(&self.sockets).side.clone().filter(|it| !it.loss.is_set())
    }

    /// The connection for what must not wait behind data.
    pub(crate) fn control(&self) -> Arc<Socket> {
        self.side().unwrap_or_else(|| self.main())
    }

    /// How often [`control`](Self::control) has changed.
    pub(crate) fn changes(&self) -> u64 {
        lock(&self.sockets).changes
    }

    pub(crate) fn set_side(&self, side: Option<Arc<Socket>>) {
        let mut sockets = lock(&self.sockets);
        sockets.changes += 1;
        std::mem::replace(&mut sockets.side, side).into_iter().for_each(Socket::close_later);
    }

    /// Repeats all subscriptions on the successor of the main connection.
    pub(crate) fn prepare(&self, next: &Arc<Socket>) -> Result<()> {
        let mut sockets = lock(&self.sockets);
        sockets.next = Some(next.clone());
        sockets.inboxes().try_for_each(|it| lock(&it).add(next))
    }

    /// Continues on the [prepared](Self::prepare) connection.
    pub(crate) fn switch(self: &Arc<Self>) {
        let mut sockets = lock(&self.sockets);
        let Some(next) = sockets.next.take() else { return };
        std::mem::replace(&mut sockets.main, next).close_later();
        sockets.inboxes().for_each(|it| lock(&it).switch());
        drop(sockets);
        self.set_side(None);
        self.loss.set_notice(None);
        self.end_with_main();
    }

    /// Call this when the new connection has delivered all that the old one has.
    pub(crate) fn end_switch(&self) {
        lock(&self.sockets).inboxes().for_each(|it| lock(&it).forget_seen());
    }

    pub(crate) fn is_fast(&self) -> bool {
        *lock(&self.speed) == Speed::Fast
    }

    /// Nothing that was sent before this time still waits behind data.
    pub(crate) fn caught_up(&self) -> Instant {
        match *lock(&self.speed) {
            Speed::Congested { caught_up } => caught_up,
            _ => self.env.now(),
        }
    }

    pub(crate) fn is_congested(&self) -> bool {
        matches!(*lock(&self.speed), Speed::Congested { .. })
    }

    pub(crate) fn max_payload(&self) -> usize {
        lock(&self.sockets).main.nats.max_payload()
    }

    pub(crate) fn new_inbox(&self) -> String {
        self.main().nats.new_inbox()
    }

    pub(crate) async fn subscribe(&self, subject: String) -> Result<Inbox> {
        self.subscribe_in(subject, None).await
    }

    /// Each message reaches one subscriber of a `group`.
    pub(crate) async fn subscribe_in(
        &self,
        subject: String,
        group: Option<&'static str>,
    ) -> Result<Inbox> {
        let inbox = {
            let mut sockets = lock(&self.sockets);
            let mut state = inbox::State::new(&sockets.main, subject, group)?;
            sockets.next.iter().try_for_each(|it| state.add(it))?;
            let inbox = Inbox(Arc::new(Mutex::new(state)));
            sockets.inboxes.retain(|it| it.strong_count() > 0);
            sockets.inboxes.push(Arc::downgrade(&inbox.0));
            inbox
        };
        // The next request would overtake the subscription.
        if self.side().is_some() {
            self.main().echo().await?;
        }
        Ok(inbox)
    }

    /// Fails if the user may not publish to inboxes. Replies would get no verdict, and consumers could not stop.
    pub(crate) async fn check_inboxes(&self) -> Result<()> {
        let (main, mut denials) = (self.main(), self.denials.subscribe());
        tokio::select! {
            echo = main.echo() => echo,
            Ok(_) = denials.recv() => Err(denied(&format!("{}.>", self.url.inbox_prefix))),
            () = sleep(REQUEST_TIMEOUT) => Err(unavailable("the server does not answer")),
        }
    }

    /// Sends a message without waiting. It is lost with the connection.
    pub(crate) fn send(&self, subject: Subject, body: Bytes) {
        lock(&self.sockets).main.send(subject, body);
    }

    /// As [`send`](Self::send), with a subject for the answer.
    pub(crate) fn send_request(
        &self,
        subject: Subject,
        reply: Subject,
        headers: HeaderMap,
        body: Bytes,
    ) {
        at_once(
            lock(&self.sockets)
                .main
                .nats
                .publish_with_reply_and_headers(subject, reply, headers, body),
        );
    }

    /// Sends a small request once.
    pub(crate) async fn request(
        &self,
        subject: Subject,
        body: Bytes,
        limit: Duration,
    ) -> Result<Message, RequestErrorKind> {
        self.control().request(subject, body, limit + 2 * self.round_trip).await
    }
}
