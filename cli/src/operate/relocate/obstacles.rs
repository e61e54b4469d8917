//! Finds what the new broker cannot take, before anything is copied.

use std::collections::BTreeMap;

use postrider::{
    Transport,
    core::{Envelope, ErrorKind, Existing, Overflow, Queue, Topology},
    operations::{explain, relocation},
    sqlite::rusqlite::Connection,
    store::Item,
};

use super::{count_of_messages, earlier::Review, fitting, reader::Source};
use crate::Result;

/// The number of obstacles that the error names for each remedy.
const MAX_NAMED: usize = 5;

const FOR_MESSAGE: &str = "Let your program handle such messages on the file, or discard them if they are dead letters, parked \
    tasks or schedules. For a size, you can instead raise the limit of the broker: max_payload of NATS, or max_message_size";
const FOR_HEADER: &str = "Let your program handle such messages on the file. For a list or a map, you can instead use amqp:// \
    in place of amqp10://";
const FOR_LETTER: &str = "Declare their dead-letter queue in the file, for example by starting the service of their queue";
const FOR_LENGTH: &str = "Let your program shorten such a queue on the file, or declare it on the broker with a higher limit";
const FOR_TOPOLOGY: &str = "Declare such a queue on the broker with arguments that it supports, or remove it from the file with \
    `postrider topology remove`. Remove an exchange that differs from the broker";

/// The first ones and their number, by their remedy.
#[derive(Default)]
struct Obstacles(BTreeMap<&'static str, (Vec<String>, usize)>);

/// What a queue will receive.
#[derive(Default)]
struct Load {
    messages: u64,
    bytes: u64,
    /// The size of the largest delayed message. A queue counts those only when they are due, but refuses them while it is full.
    delayed: Option<u64>,
}

/// `missing` is the topology that will be declared.
pub(super) async fn check(
    source: &Source,
    missing: &Topology,
    review: &Review,
    transport: &dyn Transport,
) -> Result<()> {
    let mut obstacles = Obstacles::default();
    obstacles.check_topology(missing, transport).await?;
    let loads = obstacles.check_queued(source, review, transport)?;
    for queue in &source.topology.queues {
        if let Some(load) = loads.get(&*queue.name) {
            obstacles.check_length(queue, load, review, transport).await?;
        }
    }
    obstacles.check_stored(source.file.connection(), transport)?;
    if obstacles.0.is_empty() {
        return Ok(());
    }
    let mut text =
        "this attempt has copied nothing, because the broker cannot take all of the file."
            .to_owned();
    for (remedy, (named, count)) in obstacles.0 {
        text += &format!(" {}.", named.join(". "));
        if count > named.len() {
            text += &format!(" There are {} more like these.", count - named.len());
        }
        text += &format!(" {remedy}.");
    }
    Err((text + " Then repeat this command").into())
}

fn name_of(Envelope { message, .. }: &Envelope) -> String {
    let id = message.message_id.as_deref().map(|id| format!(" '{id}'"));
    let kind = message.message_type.as_deref().map(|kind| format!(" of the type '{kind}'"));
    format!("Message{}{}", id.unwrap_or_default(), kind.unwrap_or_default())
}

impl Obstacles {
    fn add(&mut self, remedy: &'static str, obstacle: String) {
        let (named, count) = self.0.entry(remedy).or_default();
        *count += 1;
        if named.len() < MAX_NAMED {
            named.push(obstacle);
        }
    }

    async fn check_topology(
        &mut self,
        missing: &Topology,
        transport: &dyn Transport,
    ) -> Result<()> {
        // One by one, because a plan ends at its first error.
        let queues = missing.queues.iter().map(|it| Topology::new().queue(it.clone()));
        for part in
            queues.chain([Topology { exchanges: missing.exchanges.clone(), ..Topology::new() }])
        {
            match transport.plan(&part).await {
                Ok(plan) => {
                    for (entity, difference) in plan.differences() {
                        self.add(
                            FOR_TOPOLOGY,
                            format!("The {entity} exists, and its {difference}"),
                        );
                    }
                }
                Err(error)
                    if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::Invalid) =>
                {
                    self.add(
                        FOR_TOPOLOGY,
                        format!("A declaration would fail: {}", explain(&error)),
                    );
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn check_queued<'a>(
        &mut self,
        source: &'a Source,
        review: &Review,
        transport: &dyn Transport,
    ) -> Result<BTreeMap<&'a str, Load>> {
        let mut loads = BTreeMap::<_, Load>::new();
        let mut messages = source.messages();
        while let Some(found) = messages.read()? {
            if review.is_copied(&found) {
                continue;
            }
            let name = || format!("{} in queue '{}'", name_of(&found.envelope), found.queue.name);
            if found.is_stranded {
                let address = &found.envelope.address;
                self.add(
                    FOR_LETTER,
                    format!("{} is a dead letter for {address}, which leads to no queue", name()),
                );
                continue;
            }
            let copy = fitting::copy_of(&found, transport.capabilities());
            if let Some(header) = fitting::lost_header(&found.envelope, &copy) {
                self.add(FOR_HEADER, format!("{} would lose its header '{header}'", name()));
            }
            let load = loads.entry(&*found.queue.name).or_default();
            match fitting::size(&copy, transport) {
                Ok(bytes) if copy.delay.is_zero() => {
                    load.messages += 1;
                    load.bytes += bytes;
                }
                Ok(bytes) => load.delayed = load.delayed.max(Some(bytes)),
                Err(why) => self.add(FOR_MESSAGE, format!("{}: {why}", name())),
            }
        }
        Ok(loads)
    }

    /// A full queue would refuse messages, or confirm them and drop older ones.
    async fn check_length(
        &mut self,
        queue: &Queue,
        load: &Load,
        review: &Review,
        transport: &dyn Transport,
    ) -> Result<()> {
        let info = transport.queue_info(&queue.name).await?;
        let existing =
            if info.is_some() { transport.adopt_queue(queue).await? } else { Existing::Missing };
        if existing == Existing::Hidden {
            return Ok(());
        }
        let Queue { name, max_length, max_length_bytes, overflow, .. } =
            existing.found().unwrap_or(queue);
        let delayed = load.delayed.filter(|_| *overflow == Overflow::RejectPublish);
        let present = info.filter(|_| !review.purges(name)).map_or(0, |it| it.ready);
        let messages = present + load.messages + u64::from(delayed.is_some());
        let bytes = load.bytes + delayed.unwrap_or(0);
        if let Some(max) = max_length.filter(|max| messages > *max) {
            let needed = count_of_messages(messages);
            self.add(
                FOR_LENGTH,
                format!("The queue '{name}' needs room for {needed}, and takes at most {max}"),
            );
        } else if let Some(max) = max_length_bytes.filter(|max| bytes > *max) {
            self.add(
                FOR_LENGTH,
                format!("The queue '{name}' needs room for {bytes} bytes, and takes at most {max}"),
            );
        }
        Ok(())
    }

    /// The program will publish these from its new store.
    fn check_stored(&mut self, file: &Connection, transport: &dyn Transport) -> Result<()> {
        let broker = transport.capabilities();
        let mut check = |envelope: Envelope, place: &str| {
            if let Err(why) = fitting::size(&envelope, transport) {
                self.add(FOR_MESSAGE, format!("{} in {place}: {why}", name_of(&envelope)));
            }
        };
        let mut select = file.prepare("select data from postrider_store_outbox order by id")?;
        for data in select.query_map([], |row| row.get::<_, Vec<u8>>(0))? {
            if let Some(envelope) = relocation::message_of_outbox(&data?, transport) {
                check(envelope, "the outbox");
            }
        }
        let mut select =
            file.prepare("select key, data from postrider_store_items where kind = ?1")?;
        for (kind, place) in relocation::KINDS {
            let mut rows = select.query([kind])?;
            while let Some(row) = rows.next()? {
                let data = row.get::<_, Vec<u8>>(1)?.into();
                let item = Item { key: row.get(0)?, version: 1, data, due: None, owner: None };
                for envelope in relocation::messages_of_item(kind, &item, broker) {
                    check(envelope, place);
                }
            }
        }
        Ok(())
    }
}
