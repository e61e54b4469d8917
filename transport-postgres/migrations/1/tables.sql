-- The tables of the broker. Each operation of a transport is one call of a function, and so one transaction.
--
-- Points in time are microseconds since 1970 on the clock of the server. Durations are milliseconds.
-- Errors: PR404 missing, PR409 declared differently meanwhile, PR410 session ended, PR413 too large, PR423 locked,
-- PR429 full.
create schema postrider_broker;

create table postrider_broker.migrations (version int primary key);
insert into postrider_broker.migrations values (1);

create table postrider_broker.settings (
    is_only_row boolean primary key default true check (is_only_row),
    -- Bytes of a body.
    max_message_size int not null default 16777216 check (max_message_size between 1 and 268435456)
);
insert into postrider_broker.settings default values;

-- Whoever locks this row cleans up for all.
create table postrider_broker.clean_ups (
    is_only_row boolean primary key default true check (is_only_row),
    due bigint not null default 0
);
insert into postrider_broker.clean_ups default values;

-- A connected transport.
create table postrider_broker.sessions (
    -- Random, so that none is used again after a failover. Also the key of an advisory lock that the session holds.
    id bigint primary key,
    application text not null default current_setting('application_name'),
    started timestamptz not null default clock_timestamp(),
    lease_ends bigint not null,
    -- While it restores its topology, the queues that were used since then do not expire.
    restoring_since bigint,
    -- The processes of its connections. Null behind a pooler, where it holds no lock either.
    backends int[]
);

-- A crash or a failover empties this table, and so ends all sessions: it may have undone their claims, and a pooler can
-- hide it from them.
create unlogged table postrider_broker.intact_sessions (
    id bigint primary key references postrider_broker.sessions on delete cascade
);

create table postrider_broker.exchanges (
    name text collate "C" primary key,
    kind text not null check (kind in ('direct', 'topic', 'fanout', 'headers')),
    durable boolean not null default true,
    auto_delete boolean not null default false,
    internal boolean not null default false,
    alternate text collate "C"
);
insert into postrider_broker.exchanges (name, kind) values
    ('amq.direct', 'direct'), ('amq.topic', 'topic'), ('amq.fanout', 'fanout'),
    ('amq.headers', 'headers'), ('amq.match', 'headers');

create table postrider_broker.queues (
    id bigint generated always as identity primary key,
    name text collate "C" not null unique,
    kind text not null check (kind in ('classic', 'quorum')),
    durable boolean not null,
    exclusive boolean not null,
    auto_delete boolean not null,
    message_ttl bigint,
    expires bigint,
    max_length numeric,
    max_length_bytes numeric,
    rejects_publishes boolean not null,
    dead_exchange text collate "C",
    dead_key text collate "C",
    keeps_dead_letters boolean not null,
    delivery_limit bigint,
    min_retry_delay bigint,
    max_retry_delay bigint,
    max_priority smallint,
    single_active boolean not null,
    owner bigint references postrider_broker.sessions on delete cascade,
    -- When it was declared last, or lost a consumer.
    used bigint not null
);
create index on postrider_broker.queues (owner) where owner is not null;

create table postrider_broker.bindings (
    id bigint generated always as identity primary key,
    exchange text collate "C" not null references postrider_broker.exchanges on delete cascade,
    key text collate "C" not null,
    -- In the format of messages.headers.
    arguments jsonb not null,
    queue bigint references postrider_broker.queues on delete cascade,
    target text collate "C" references postrider_broker.exchanges on delete cascade,
    -- The others are derived for routing. The only routing key that matches, if there is one:
    exact_key text collate "C",
    -- With wildcards: how matching keys begin, which spares most regular expressions.
    prefix text collate "C",
    pattern text collate "C",
    -- By headers: a message needs all of these terms, or any.
    all_terms text[],
    any_terms text[],
    check ((queue is null) <> (target is null))
);
create index on postrider_broker.bindings (exchange, exact_key);
create index on postrider_broker.bindings (queue);
create index on postrider_broker.bindings (target);

create table postrider_broker.consumers (
    id bigint generated always as identity primary key,
    -- Without a cascade, because the messages of a consumer must return first.
    session bigint not null references postrider_broker.sessions,
    queue bigint not null references postrider_broker.queues on delete cascade,
    name text,
    exclusive boolean not null,
    prefetch int not null,
    held int not null default 0,
    -- It claims no more messages, but may settle those that it holds.
    cancelled boolean not null default false
) with (fillfactor = 20);
create index on postrider_broker.consumers (queue);
create index on postrider_broker.consumers (session);

-- A row for each message and queue. There is no foreign key, so that publishers lock no queues: the clean-up removes
-- what arrives while a queue is deleted.
create table postrider_broker.messages (
    queue bigint not null,
    -- 0: ready, -1: delayed, -2: a dead letter that is not forwarded yet, else the consumer.
    holder bigint not null,
    -- Ready: minus the priority, or less if it has returned to a quorum queue. Delayed or dead: when it is due. Held: 0.
    rank bigint not null,
    id bigint generated always as identity,
    attempts bigint not null default 0,
    failures bigint not null default 0,
    first_failed bigint,
    ttl bigint,
    expires bigint,
    priority smallint,
    exchange text collate "C" not null,
    key text collate "C" not null,
    -- An object. A text that contains NUL is {"text": Base64}, and a time is [seconds, nanoseconds].
    properties json not null,
    -- A list of [name, value]. Values that JSON lacks are {"float": text}, {"bytes": Base64}, {"time": time} and
    -- {"map": such a list}.
    headers jsonb,
    -- Its dead-letterings, the latest first. The header x-death only repeats them, because publishers can forge it.
    deaths jsonb,
    -- The queues that have a copy of this dead letter already.
    copied_to bigint[],
    -- Orders the messages of a consumer by their delivery.
    claimed bigint,
    body bytea not null,
    primary key (queue, holder, rank, id)
) with (
    -- A throttled autovacuum of a long queue would keep out the vacuums of the transports.
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000, autovacuum_vacuum_cost_delay = 0,
    vacuum_truncate = off, vacuum_index_cleanup = on
);
create index on postrider_broker.messages (queue, expires) where holder = 0 and expires is not null;

-- The rows of a queue add up to its waiting and its delayed messages, because counting those takes too long. Each
-- transaction writes rows of its own, so that none waits for another.
create table postrider_broker.usage (
    id bigint generated always as identity,
    queue bigint not null,
    writer xid8 not null,
    messages bigint not null,
    bytes bigint not null,
    delayed bigint not null,
    primary key (queue, writer, id)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000, vacuum_truncate = off);

create function postrider_broker.clock() returns bigint language sql as $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;

-- After a crash of the server, such a transaction may be undone.
create function postrider_broker.skip_flush() returns void language plpgsql as $$
begin
    perform set_config('synchronous_commit', 'off', true);
end $$;

-- Tells the consumers of a queue at the commit that they should claim. Notifying transactions commit one at a time.
create function postrider_broker.wake(queue_id bigint, except_consumer bigint default 0) returns void
language plpgsql as $$
begin
    if exists (select from postrider_broker.consumers where queue = queue_id and id <> except_consumer) then
        perform pg_notify('postrider_broker', queue_id::text);
    end if;
end $$;

