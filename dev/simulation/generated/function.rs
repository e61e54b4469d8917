//! The saga function, which interprets a program.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use futures_util::future::{BoxFuture, select_all, try_join_all};
use postrider::{
    prelude::*,
    saga::{Forward, Step},
};

use super::{
    handlers::{perform, undo},
    ledger::{Attempt, Race, Runner, Time, World},
    messages::{Account, Booking, Brief, Child, Job, Kept, Lasting, Ping, Pong, Run, Undo},
    program::{Channel, Kind, Node, Work},
    promises::{EACH_INPUT_ONCE, UNDO_FINDS_ITS_SAGA},
};

type Outcome<T = Kept> = Result<T, HandlerError>;

/// One execution of the function. It notes its decisions again in each replay.
struct Interpreter {
    world: Arc<World>,
    root: String,
    received: Mutex<Vec<usize>>,
}

const RESTART: &str = "+restart";

/// Returns the name under which the ledger has the restart of a saga, with its own effects and inputs.
pub(super) fn restart_of(root: &str) -> String {
    format!("{root}{RESTART}")
}

pub(super) async fn run(world: Arc<World>, saga: Saga, run: Run) -> Outcome {
    let Run { mut root, mut key, program, earlier_runs, mut kept, received } = run;
    if earlier_runs == 0 && key == root && saga.id() != root {
        root = restart_of(&root);
        key.clone_from(&root);
    }
    let it = Interpreter { world, root, received: Mutex::new(received) };
    let path = format!("{key}/run{earlier_runs}");
    kept.extend(it.node(&saga, &program.body, path.clone()).await?);
    if program.fails {
        return Err(HandlerError::rejected("PLANNED", "the program fails"));
    }
    if !program.after_pivot.is_empty() || program.next_run.is_some() {
        it.world.ledger().sealed.extend(kept.clone());
    }
    let next = |kept: &Kept| {
        let first = Run::first(&it.root, &key, program.next_run.as_ref()?);
        let received = it.received.lock().unwrap().clone();
        Some(Run { earlier_runs: earlier_runs + 1, kept: kept.clone(), received, ..first })
    };
    if program.after_pivot.is_empty() {
        if let Some(next) = next(&kept) {
            return saga.continue_as(&next).await;
        }
    } else {
        let saga = saga.pivot();
        for (index, node) in program.after_pivot.iter().enumerate() {
            kept.extend(it.forward(&saga, node, format!("{path}/forward{index}")).await);
            it.world.ledger().sealed.extend(kept.clone());
        }
        if let Some(next) = next(&kept) {
            return saga.continue_as(&next).await;
        }
    }
    let mut ledger = it.world.ledger();
    ledger.children.insert(key, kept.clone());
    Ok(kept)
}

/// A sender that was down for longer may repeat a signal.
const RECEIPT_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Records the signals of other sagas in the ledger.
pub(super) async fn account(world: Arc<World>, saga: Saga, account: Account) -> Outcome<()> {
    let identity = account.identity.unwrap_or_else(|| saga.uuid("identity").to_string());
    // Until when each key must not arrive again. After its undo, it never may.
    let mut known = BTreeMap::new();
    loop {
        let (booking, _) = saga.receive().await;
        match &booking {
            Booking::Do(Job { key, .. }) => {
                if let Some(until) = known.insert(key.clone(), Some(saga.now() + RECEIPT_TIME)) {
                    if until.is_none_or(|until| saga.now() < until) {
                        let why = format!("{key} is repeated, or follows its undo");
                        world.report(EACH_INPUT_ONCE, why);
                    }
                    continue;
                }
                world.ledger().bookings.insert(key.clone(), identity.clone());
            }
            Booking::Undo(key) => {
                world.note_applied(UNDO_FINDS_ITS_SAGA);
                if world.ledger().bookings.get(key).is_some_and(|it| *it != identity) {
                    world.report(
                        UNDO_FINDS_ITS_SAGA,
                        format!("the undo of {key} has reached another saga"),
                    );
                }
                known.insert(key.clone(), None);
            }
        }
        book(&world, booking, saga.now());
        let bookings = account.bookings + 1;
        match world.plan.account_life {
            Some(life) if bookings == life => return Ok(()),
            Some(_) => {
                return saga.continue_as(&Account { identity: Some(identity), bookings }).await;
            }
            None => {}
        }
    }
}

/// Also what an operator does by hand.
pub(super) fn book(world: &World, booking: Booking, at: Time) {
    let mut ledger = world.ledger();
    match booking {
        Booking::Do(Job { key, work }) => {
            let effect = ledger.effect(&key);
            effect.work = Some(work);
            effect.attempts = vec![Attempt { start: at, done: Some(at) }];
        }
        Booking::Undo(key) => drop(ledger.effect(&key).undos.insert(key.clone(), at)),
    }
}

impl Interpreter {
    fn node<'a>(&'a self, saga: &'a Saga, node: &'a Node, key: String) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            let part = |index: usize, node| self.node(saga, node, format!("{key}/{index}"));
            let mut kept = Kept::new();
            match node {
                Node::Work(work) => {
                    self.work(saga, &key, *work).await?;
                    kept.push(key);
                }
                Node::Child { program, has_undo } => {
                    let mut step = saga.child(&Child(Run::first(&self.root, &key, program)));
                    if self.world.plan.chooses_ids {
                        // A restart chooses the same ID.
                        step = step.id(format!("chosen {}", key.replace(RESTART, "")));
                    }
                    kept = self.undone_if(*has_undo, step, &key).await?;
                }
                Node::Wait(channel) => self.wait(saga, *channel, &key).await?,
                Node::Sleep(millis) => saga.sleep(Duration::from_millis(*millis)).key(&key).await,
                Node::Sequence(nodes) => {
                    for (index, node) in nodes.iter().enumerate() {
                        kept.extend(part(index, node).await?);
                    }
                }
                Node::Loop(rounds, body) => {
                    for round in 0..*rounds {
                        kept.extend(part(round, body).await?);
                    }
                }
                Node::Join(nodes) => {
                    let parts = nodes.iter().enumerate().map(|(index, node)| part(index, node));
                    kept = try_join_all(parts).await?.concat();
                }
                Node::Race(nodes) => kept = self.race(saga, nodes, key).await?,
                Node::Tolerate(body) => kept = self.attempt(saga, body, key).await.unwrap_or(kept),
            }
            Ok(kept)
        })
    }

    async fn attempt(&self, saga: &Saga, node: &Node, key: String) -> Outcome {
        let attempt = saga.attempt();
        let kept = self.node(&attempt, node, key).await?;
        attempt.keep();
        Ok(kept)
    }

    async fn race(&self, saga: &Saga, nodes: &[Node], key: String) -> Outcome {
        let keyed = || nodes.iter().enumerate().map(|(index, it)| (it, format!("{key}/{index}")));
        let runner = |(node, key): (&Node, String)| match node {
            Node::Sleep(millis) => Runner::Deadline(saga.now() + Duration::from_millis(*millis)),
            Node::Wait(channel) => Runner::Input(*channel),
            Node::Child { .. } | Node::Work(Work { kind: Kind::Task, .. }) => Runner::Awaited(key),
            _ => Runner::Other,
        };
        let mut runners: Vec<_> = keyed().map(runner).collect();
        let running = keyed().map(|(node, key)| Box::pin(self.attempt(saga, node, key)));
        let (outcome, winner, _losers) = select_all(running).await;
        // The ledger has the time at which a task has succeeded, which may be after a redrive.
        if outcome.is_err() && matches!(nodes[winner], Node::Work(_)) {
            runners[winner] = Runner::Other;
        }
        let (root, received) = (self.root.clone(), self.received.lock().unwrap().clone());
        let race = Race { root, runners, winner, decided_at: saga.now(), received };
        self.world.ledger().races.insert(key, race);
        outcome
    }

    async fn work(&self, saga: &Saga, key: &str, work: Work) -> Outcome<()> {
        let job = Job { key: key.to_owned(), work };
        let step = match work.kind {
            Kind::Signal => {
                let step =
                    self.starting(saga.signal_saga::<Account>(self.account(), &Booking::Do(job)));
                let undo = Booking::Undo(key.to_owned());
                return if work.has_undo { step.undo_signal(&undo).await } else { step.await };
            }
            Kind::Call => saga.request(&job).timeout(Duration::from_secs(15)),
            Kind::Task => saga.task(&job),
            Kind::Local => saga.run("job", self.local(job)).key(key),
        };
        self.undone_if(work.has_undo, step, key).await.map(drop)
    }

    fn account(&self) -> String {
        match self.world.plan.account_life {
            // So another saga starts it again between a signal and its undo.
            Some(_) => "account of all".to_owned(),
            None => format!("account of {}", self.root),
        }
    }

    fn starting<'a, T>(&self, signal: Step<'a, T>) -> Step<'a, T> {
        match self.world.plan.account_life {
            Some(_) => signal.or_start_again(&Account::default()),
            None => signal.or_start(&Account::default()),
        }
    }

    fn local(
        &self,
        job: Job,
    ) -> impl FnOnce(String) -> BoxFuture<'static, Outcome<u64>> + Clone + Send + use<> {
        let world = Arc::clone(&self.world);
        // Another system goes on when its caller is dropped.
        move |_| {
            Box::pin(async {
                tokio::spawn(async move { perform(&world, &job).await }).await?.map(|()| 1)
            })
        }
    }

    fn undone_if<'a, T>(
        &self,
        has_undo: bool,
        step: Step<'a, Outcome<T>>,
        key: &str,
    ) -> Step<'a, Outcome<T>> {
        let (world, key) = (Arc::clone(&self.world), key.to_owned());
        // Any rule that gives each type of step both kinds of undo would do.
        let is_local = key.bytes().map(usize::from).sum::<usize>() % 2 == 0;
        match (has_undo, is_local) {
            (false, _) => step,
            (true, false) => step.undo(&Undo(key)),
            (true, true) => step.undo_run(async move |_| undo(&world, &key)),
        }
    }

    async fn forward(&self, saga: &Forward, node: &Node, key: String) -> Kept {
        let work = match node {
            Node::Work(work) => *work,
            Node::Child { program, .. } => {
                return saga.child(&Child(Run::first(&self.root, &key, program))).await;
            }
            other => unreachable!("{other:?} follows a pivot"),
        };
        let job = Job { key: key.clone(), work };
        match work.kind {
            Kind::Signal => {
                let step = saga.signal_saga::<Account>(self.account(), &Booking::Do(job));
                self.starting(step).await;
                1
            }
            Kind::Call => saga.request(&job).timeout(Duration::from_secs(15)).await,
            Kind::Task => saga.task(&job).await,
            Kind::Local => saga.run("job", self.local(job)).key(&key).await,
        };
        vec![key]
    }

    async fn wait(&self, saga: &Saga, channel: Channel, key: &str) -> Outcome<()> {
        let topic = |number| format!("{}/{number}", self.root);
        let number = match channel {
            Channel::Event(it) => saga.event::<Lasting>(topic(it)).await?.number,
            Channel::BriefEvent(it) => saga.event::<Brief>(topic(it)).await?.number,
            Channel::Signal(0) => self.receive::<0>(saga).await,
            Channel::Signal(1) => self.receive::<1>(saga).await,
            Channel::Signal(2) => self.receive::<2>(saga).await,
            Channel::Signal(_) => self.receive::<3>(saga).await,
        };
        let mut received = self.received.lock().unwrap();
        if received.contains(&number) {
            self.world.report(EACH_INPUT_ONCE, format!("{key} receives {channel:?} again"));
        }
        if !received.is_empty() {
            self.world.note_applied(EACH_INPUT_ONCE);
        }
        received.push(number);
        Ok(())
    }

    async fn receive<const TYPE: usize>(&self, saga: &Saga) -> usize {
        let (Ping::<TYPE>(number), reply) = saga.receive().await;
        if number % 2 == 0 {
            self.world.ledger().replied.insert(number);
            reply.send(Pong);
        }
        number
    }
}
