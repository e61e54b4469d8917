-- Length limits. They apply to the ready messages for which no consumer has room.

create function postrider_broker.is_limited(q postrider_broker.queues) returns boolean language sql immutable as $$
    select q.max_length is not null or q.max_length_bytes is not null
$$;

create function postrider_broker.exceeds(q postrider_broker.queues, messages numeric, bytes numeric) returns boolean
language sql immutable as $$
    select coalesce(messages > q.max_length or bytes > q.max_length_bytes, false)
$$;

-- The number of messages that consumers are about to claim.
create function postrider_broker.demand(q postrider_broker.queues) returns bigint language plpgsql stable as $$
begin
    return (
        select coalesce(sum(prefetch - held) filter (where not cancelled), 0)
        from (
            select * from postrider_broker.consumers where queue = q.id
            order by id limit case when q.single_active then 1 end
        ) active
    );
end $$;

-- False if the queue certainly has room for so much more.
create function postrider_broker.may_overflow(q postrider_broker.queues, more bigint, more_bytes bigint) returns boolean
language plpgsql stable as $$
begin
    return (
        select postrider_broker.exceeds(q, coalesce(sum(messages), 0) + more, coalesce(sum(bytes), 0) + more_bytes)
        from postrider_broker.usage where queue = q.id
    );
end $$;

-- Adds to the usage of a queue, or with nulls counts it again. Waits for nobody: a row that stays only overestimates.
create function postrider_broker.record_usage(queue_id bigint, more bigint, more_bytes bigint) returns void
language plpgsql as $$
begin
    with replaced as (
        delete from postrider_broker.usage where ctid = any(array(
            select ctid from postrider_broker.usage
            -- At stricter levels, a concurrent change would fail the transaction of the user.
            where queue = queue_id and current_setting('transaction_isolation') = 'read committed'
            for update skip locked
        )) returning messages, bytes
    )
    insert into postrider_broker.usage (queue, messages, bytes)
    select queue_id, coalesce(sum(messages), 0) + more, coalesce(sum(bytes), 0) + more_bytes
    from replaced having more is not null
    union all
    select queue_id, count(*), coalesce(sum(octet_length(body)), 0)
    from postrider_broker.messages where queue = queue_id and more is null having more is null;
end $$;

-- Returns those of the positions for whose messages a queue that rejects publishes has room.
create function postrider_broker.fitting(q postrider_broker.queues, batch postrider_broker.messages[], positions int[])
returns int[] language plpgsql stable as $$
declare
    demand bigint := postrider_broker.demand(q);
    claimed bigint := 0;
    waiting bigint;
    bytes bigint;
    size int;
    n int;
    fitting int[] := '{}';
begin
    if demand > 0 then
        claimed := (
            select count(*) from (select from postrider_broker.messages where queue = q.id and holder = 0 limit demand) m
        );
    end if;
    select count(*), coalesce(sum(m.size), 0) into waiting, bytes from (
        (select octet_length(body) as size from postrider_broker.messages where queue = q.id and holder = 0
            order by rank, id offset demand)
        union all
        select octet_length(body) from postrider_broker.messages where queue = q.id and holder = -2
    ) m;
    foreach n in array positions loop
        size := octet_length((batch[n]).body);
        continue when postrider_broker.exceeds(q, waiting + 1, bytes + size);
        fitting := fitting || n;
        if claimed < demand then
            claimed := claimed + 1;
        else
            waiting := waiting + 1;
            bytes := bytes + size;
        end if;
    end loop;
    return fitting;
end $$;

-- Dead-letters the first messages of a queue that drops its head, until it keeps its limits.
create function postrider_broker.drop_head(q postrider_broker.queues) returns void language plpgsql as $$
declare
    head record;
begin
    if q.rejects_publishes or not postrider_broker.is_limited(q) or not postrider_broker.may_overflow(q, 0, 0) then
        return;
    end if;
    -- One statement, so that a concurrent claim changes the demand and the messages together.
    for head in
        select ctid, count(*) over from_last as waiting, sum(size) over from_last as bytes from (
            select ctid, rank, id, octet_length(body) as size from postrider_broker.messages
            where queue = q.id and holder = 0 order by rank, id offset postrider_broker.demand(q)
        ) m window from_last as (order by rank desc, id desc rows unbounded preceding) order by rank, id
    loop
        exit when not postrider_broker.exceeds(q, head.waiting, head.bytes);
        -- One by one, because consumers would pass over locked messages that stay.
        perform from postrider_broker.messages where ctid = head.ctid for update skip locked;
        if found then
            perform postrider_broker.bury(q, head.ctid, 'maxlen');
        end if;
    end loop;
    perform postrider_broker.record_usage(q.id, null, null);
end $$;

