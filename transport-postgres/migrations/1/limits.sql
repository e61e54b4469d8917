-- Length limits. They apply to the ready messages for which no consumer has room.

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

-- Returns those of the positions for whose messages a queue that rejects publishes has room.
create function postrider_broker.fitting(q postrider_broker.queues, batch postrider_broker.messages[], positions int[])
returns int[] language plpgsql stable as $$
declare
    total record := postrider_broker.usage_of(q.id);
    demand bigint;
    claimed bigint;
    waiting numeric;
    bytes numeric := (select coalesce(sum(octet_length((batch[p]).body)), 0) from unnest(positions) p);
    size int;
    n int;
    fitting int[] := '{}';
begin
    if not postrider_broker.exceeds(q, total.messages + cardinality(positions), total.bytes + bytes) then
        return positions;
    end if;
    demand := postrider_broker.demand(q);
    select count(*), total.messages - count(*), total.bytes - coalesce(sum(m.size), 0) into claimed, waiting, bytes from (
        select octet_length(body) as size from postrider_broker.messages where queue = q.id and holder = 0
        order by rank, id limit demand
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

-- False if the queue certainly has no head to drop.
create function postrider_broker.may_overflow(q postrider_broker.queues) returns boolean language plpgsql stable as $$
declare
    total record;
begin
    if q.rejects_publishes or not postrider_broker.is_limited(q) then
        return false;
    end if;
    total := postrider_broker.usage_of(q.id);
    -- A queue that goes with its last consumer makes no dead letters of what that returns.
    return postrider_broker.exceeds(q, total.messages, total.bytes) and not (
        q.auto_delete and coalesce((select bool_and(cancelled) from postrider_broker.consumers where queue = q.id), false)
    );
end $$;

-- Dead-letters the first messages of a queue that drops its head, until it keeps its limits. Returns their number, which
-- is at most 2,000. The clean-up drops the others.
create function postrider_broker.drop_head(q postrider_broker.queues) returns int language plpgsql as $$
declare
    head record;
    passed bigint := 0;
    passed_bytes bigint := 0;
    dropped int := 0;
begin
    if not postrider_broker.may_overflow(q) then
        return 0;
    end if;
    -- One statement, so that a concurrent claim changes the demand, the usage and the messages together.
    for head in
        select ctid, octet_length(body) as size, (select postrider_broker.demand(q)) as demand,
            (select messages from postrider_broker.usage_of(q.id)) as messages,
            (select bytes from postrider_broker.usage_of(q.id)) as bytes
        from postrider_broker.messages where queue = q.id and holder = 0 order by rank, id
    loop
        exit when dropped = 2000 or not postrider_broker.exceeds(q, head.messages - passed, head.bytes - passed_bytes);
        if passed >= head.demand then
            -- One by one, because consumers would pass over locked messages that stay.
            perform from postrider_broker.messages where ctid = head.ctid for update skip locked;
            if found then
                perform postrider_broker.bury(q, head.ctid, 'maxlen');
                dropped := dropped + 1;
            end if;
        end if;
        passed := passed + 1;
        passed_bytes := passed_bytes + head.size;
    end loop;
    return dropped;
end $$;

