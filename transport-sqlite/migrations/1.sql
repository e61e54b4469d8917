-- The tables of the broker. Points in time are microseconds since 1970. Blobs other than bodies are MessagePack maps.
create table postrider_broker_migrations (version integer primary key) strict;

-- An open transport. It holds the lock of a file that has its ID as the name.
create table postrider_broker_sessions (
    id integer primary key,
    -- When another session has ended it, although its process may still run, and the topology that it must then restore.
    ended integer,
    topology blob
) strict;

create table postrider_broker_exchanges (
    name text primary key,
    definition blob not null
) strict, without rowid;

-- Autoincrement, because a queue that is declared again is another queue.
create table postrider_broker_queues (
    id integer primary key autoincrement,
    name text not null unique,
    definition blob not null,
    owner integer, -- The session of an exclusive queue.
    used integer not null, -- When it was declared last, or lost a consumer.
    due integer, -- When its next delay ends, or it or a message expires.
    position integer not null default 0, -- The last one that it has given out.
    turn integer not null default 0, -- The consumer that has received the last message.
    -- Counting the messages would take too long.
    ready integer not null default 0,
    delayed integer not null default 0,
    kept integer not null default 0,
    bytes integer not null default 0 -- Of the ready and the kept messages.
) strict;
create index postrider_broker_queues_due on postrider_broker_queues (due) where due is not null;
create index postrider_broker_queues_owner on postrider_broker_queues (owner) where owner is not null;

create table postrider_broker_bindings (
    exchange text not null,
    key text not null,
    to_queue integer not null, -- Whether the target is a queue.
    target text not null,
    arguments blob not null,
    primary key (exchange, key, to_queue, target, arguments)
) strict, without rowid;
create index postrider_broker_bindings_target on postrider_broker_bindings (target, to_queue);

create table postrider_broker_consumers (
    id integer primary key autoincrement,
    session integer not null,
    queue integer not null,
    exclusive integer not null,
    prefetch integer not null,
    held integer not null default 0,
    tag integer not null default 0, -- That of its last message.
    cancelled integer not null default 0 -- It receives no more messages, but may settle those that it holds.
) strict;
create index postrider_broker_consumers_queue on postrider_broker_consumers (queue);
create index postrider_broker_consumers_session on postrider_broker_consumers (session);

-- A row for each message and queue. It moves at each step, so the large parts are in another table.
create table postrider_broker_messages (
    queue integer not null,
    -- 0: ready, -1: delayed, -2: a dead letter that no queue has taken yet, else the consumer.
    holder integer not null,
    -- Ready: minus the priority, or less if it has returned to a quorum queue. Delayed or dead: when it is due. Held: the tag.
    rank integer not null,
    position integer not null,
    content integer not null,
    bytes integer not null,
    priority integer not null,
    attempts integer not null,
    failures integer not null,
    first_failed integer,
    ttl integer, -- Microseconds, from the time when it is first ready.
    expires integer,
    primary key (queue, holder, rank, position)
) strict, without rowid;
create index postrider_broker_messages_expires on postrider_broker_messages (queue, expires)
    where expires is not null and holder = 0;

create table postrider_broker_contents (
    id integer primary key,
    properties blob not null,
    body blob not null
) strict;

insert into postrider_broker_migrations (version) values (1);
