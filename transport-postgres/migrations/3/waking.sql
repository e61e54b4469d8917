-- Who learns of messages. Only as many consumers are woken as messages wait, and polls read only queues with messages.

-- The consumers that should claim next: those that hold the fewest, and of these the one that has rested longest.
create function postrider_broker.next_consumers(queue_id bigint, number int, except_consumer bigint) returns bigint[]
language plpgsql stable as $$
begin
    if (select single_active from postrider_broker.queues where id = queue_id) then
        return '{}';
    end if;
    return array(
        select c.id from postrider_broker.consumers c
        where queue = queue_id and c.id <> except_consumer and not cancelled and held < prefetch
            -- Notifications do not pass a pooler.
            and (select backends is not null from postrider_broker.sessions where id = c.session)
        order by held, age(c.xmin) desc limit number
    );
end $$;

-- The payload `7` wakes all consumers of the queue 7, and `7:3,5` only these two. Transports that know only the first
-- form read `+7` as such, and the others ignore it. If a chosen consumer is frozen, the others poll.
create or replace function postrider_broker.wake(queue_id bigint, except_consumer bigint default 0) returns void
language plpgsql as $$
declare
    listeners int := (select count(*) from postrider_broker.consumers where queue = queue_id and id <> except_consumer);
    wanted int;
    chosen bigint[];
begin
    -- At stricter levels, reading the messages would fail concurrent publishers.
    if listeners > 1 and current_setting('transaction_isolation') = 'read committed' then
        wanted := (
            select greatest(count(*), 1) from (
                select from postrider_broker.messages where queue = queue_id and holder = 0
                order by rank, id limit least(listeners, 100)
            ) ready
        );
        if wanted < least(listeners, 100) then
            chosen := postrider_broker.next_consumers(queue_id, wanted, except_consumer);
        end if;
    end if;
    if cardinality(chosen) = wanted then
        perform pg_notify('postrider_broker', '+' || queue_id),
            pg_notify('postrider_broker', queue_id || ':' || array_to_string(chosen, ','));
    elsif listeners > 0 then
        perform pg_notify('postrider_broker', queue_id::text);
    end if;
end $$;

create or replace function postrider_broker.announce(session_id bigint, queue_ids bigint[]) returns void
language plpgsql set lock_timeout = '100ms' as $$
begin
    perform postrider_broker.skip_flush();
    perform postrider_broker.wake(announced) from unnest(queue_ids) announced
    where exists (select from postrider_broker.consumers where queue = announced and session <> session_id);
end $$;

-- Returns those of the queues in which the session should claim. Their IDs must ascend: the search leaps between them and
-- the queues that have messages, so the shorter of both lists determines its cost.
create function postrider_broker.poll_messages(session_id bigint, queue_ids bigint[]) returns bigint[]
language plpgsql stable as $$
declare
    news bigint[] := '{}';
    n int := 1;
    occupied bigint;
    due_in bigint;
begin
    while n <= cardinality(queue_ids) loop
        select queue into occupied from postrider_broker.messages where queue >= queue_ids[n] order by queue limit 1;
        exit when not found;
        n := width_bucket(occupied, queue_ids) + 1;
        continue when queue_ids[n - 1] <> occupied;
        select coalesce(
            (select -1000000 from postrider_broker.messages where queue = occupied and holder = 0 order by rank limit 1),
            (select rank from postrider_broker.messages where queue = occupied and holder = -1 order by rank limit 1)
                - postrider_broker.clock()
        ) into due_in;
        continue when (due_in < 250000) is not true;
        -- Until a message is due, one consumer that waits for it is enough.
        if due_in <= 0 or not exists (
            select from postrider_broker.consumers
            where id = (postrider_broker.next_consumers(occupied, 1, 0))[1] and session <> session_id
        ) then
            news := news || occupied;
        end if;
    end loop;
    return news;
end $$;

-- Some transports renew their lease behind it on one connection.
alter function postrider_broker.poll set lock_timeout = '100ms';

