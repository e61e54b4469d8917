-- Adding messages to queues, and what time does to them.

create function postrider_broker.rank_of(q postrider_broker.queues, priority smallint) returns bigint
language sql immutable as $$
    select -case q.kind
        when 'quorum' then least(coalesce(priority, 4), 31)
        else least(coalesce(priority, 0), coalesce(q.max_priority, 0))
    end::bigint
$$;

-- A quorum queue delivers returned messages first, in the order of their return. A classic queue keeps their places.
create function postrider_broker.rank_of_returned(q postrider_broker.queues, priority smallint, moment bigint)
returns bigint language sql immutable as $$
    select case q.kind when 'quorum' then moment - (1::bigint << 62) else postrider_broker.rank_of(q, priority) end
$$;

-- Such a queue counts as deleted, also before the clean-up comes.
create function postrider_broker.has_expired(q postrider_broker.queues) returns boolean language plpgsql as $$
begin
    -- At the start of the transaction, which may have declared the queue, or may not see newer consumers.
    if q.expires is null or extract(epoch from now()) * 1000000 <= q.used + q.expires * 1000 then
        return false;
    end if;
    -- One statement, because a consumer that leaves changes both tables.
    return exists (
        select from postrider_broker.queues where id = q.id and used = q.used
            and not exists (select from postrider_broker.consumers where queue = q.id)
            and not exists (select from postrider_broker.sessions where restoring_since <= q.used)
    );
end $$;

-- A message that is not stored yet. Its rank is its delay.
create function postrider_broker.new_message(
    exchange text, key text, priority int, delay bigint, ttl bigint, properties json, headers jsonb, body bytea
) returns postrider_broker.messages language sql immutable as $$
    select row(
        0, case when delay > 0 then -1 else 0 end, delay, 0, 0, 0, null, ttl, null, priority,
        exchange, key, properties, headers, null, null, null, body
    )::postrider_broker.messages
$$;

-- Copies the messages at these positions into a queue. Returns the positions for which it had room. Drops no head.
create function postrider_broker.admit(q postrider_broker.queues, batch postrider_broker.messages[], positions int[])
returns int[] language plpgsql as $$
declare
    moment bigint;
    ready bigint;
    bytes bigint;
begin
    if q.rejects_publishes and postrider_broker.is_limited(q) then
        positions := postrider_broker.fitting(q, batch, positions);
    end if;
    if positions = '{}' then
        return positions;
    end if;
    moment := postrider_broker.clock();
    perform postrider_broker.begin_batch();
    with stored as (
        insert into postrider_broker.messages
            (queue, holder, rank, failures, ttl, expires, priority, exchange, key, properties, headers, deaths, body)
        select
            q.id,
            case (m).holder when -1 then -1 else 0 end,
            case (m).holder when -1 then moment + (m).rank * 1000 else postrider_broker.rank_of(q, (m).priority) end,
            (m).failures,
            (m).ttl,
            case
                when (m).holder = -1 then null
                -- Without any time to live, a message still reaches a consumer that waits for it.
                when least((m).ttl, q.message_ttl) = 0 and n <= (select postrider_broker.demand(q)) then moment + 500000
                else moment + least((m).ttl, q.message_ttl) * 1000
            end,
            (m).priority, (m).exchange, (m).key, (m).properties, (m).headers, (m).deaths, (m).body
        from (select batch[p] as m, n from unnest(positions) with ordinality as list (p, n) offset 0) chosen
        returning holder, octet_length(body) as size
    )
    select count(*), coalesce(sum(size), 0) into ready, bytes from stored where holder = 0;
    perform postrider_broker.end_batch(q, ready, bytes, cardinality(positions) - ready);
    return positions;
end $$;

-- A shortcut for the most common batch, which has one address and neither delays nor times to live. Returns the queues
-- that it has reached, or null if it has done nothing because one of them has limits or the route depends on headers.
create function postrider_broker.send_plain(
    to_exchange text, to_key text, priorities int[], properties text[], headers text[], bodies bytea[]
) returns postrider_broker.queues[] language plpgsql as $$
declare
    queue_ids bigint[] := postrider_broker.route(to_exchange, to_key, null);
    reached postrider_broker.queues[] := array(
        select it from postrider_broker.queues it where id = any(queue_ids) and not postrider_broker.has_expired(it)
    );
    q postrider_broker.queues;
begin
    if queue_ids is null or exists (
        select from unnest(reached) it where postrider_broker.is_limited(it) or it.message_ttl is not null
    ) then
        return null;
    end if;
    foreach q in array reached loop
        perform postrider_broker.begin_batch();
        insert into postrider_broker.messages (queue, holder, rank, priority, exchange, key, properties, headers, body)
        select q.id, 0, postrider_broker.rank_of(q, priority::smallint), priority, to_exchange, to_key, p::json, h::jsonb, body
        from (select unnest(priorities), unnest(properties), unnest(headers), unnest(bodies)) list (priority, p, h, body);
        perform postrider_broker.end_batch(q, count(*), sum(octet_length(body))) from (select unnest(bodies)) list (body);
    end loop;
    return reached;
end $$;

-- Publishes a batch. Returns a row for each queue, and one without a queue for each other reason to refuse messages.
create function postrider_broker.send(
    exchanges text[], keys text[], priorities int[], delays bigint[], ttls bigint[], properties text[], headers text[],
    bodies bytea[], is_durable boolean
) returns table (outcome text, positions int[], queue_id bigint, subject text) language plpgsql as $$
declare
    max_size int := (select max_message_size from postrider_broker.settings);
    batch postrider_broker.messages[];
    refused int[] := '{}';
    reached postrider_broker.queues[];
    q postrider_broker.queues;
    route record;
begin
    if not is_durable then
        perform postrider_broker.skip_flush();
    end if;
    for outcome, positions, subject in
        select 'too large', array_agg(n::int), max_size::text
        from (select unnest(bodies), generate_subscripts(bodies, 1)) list (body, n)
        where octet_length(body) > max_size having count(*) > 0
        union all
        select case when x.internal then 'internal' else 'no exchange' end, named.members, named.name from (
            select name, array_agg(n::int) as members from unnest(exchanges) with ordinality as list (name, n)
            where name <> '' group by name
        ) named left join postrider_broker.exchanges x on x.name = named.name where x.internal is not false
    loop
        refused := refused || positions;
        return next;
    end loop;
    if refused = '{}' and exchanges[1] = all(exchanges) and keys[1] = all(keys) and 0 = all(delays)
        and array_remove(ttls, null) = '{}'
    then
        reached := postrider_broker.send_plain(exchanges[1], keys[1], priorities, properties, headers, bodies);
    end if;
    if reached is not null then
        return query select 'stored', array(select generate_series(1, cardinality(bodies))), id, name::text collate "default"
        from unnest(reached);
        return;
    end if;
    batch := array(
        select postrider_broker.new_message(x, k, priority, delay, ttl, p::json, h::jsonb, body)
        from unnest(exchanges, keys, priorities, delays, ttls, properties, headers, bodies)
            as list (x, k, priority, delay, ttl, p, h, body)
    );
    for route in select * from postrider_broker.route_all(batch) loop
        select * into q from postrider_broker.queues where id = route.queue_id;
        continue when not found or postrider_broker.has_expired(q);
        if refused <> '{}' then
            route.positions := array(select n from unnest(route.positions) n where n <> all(refused));
        end if;
        -- The only lock for which publishers wait. They take it in the order of the queues.
        if postrider_broker.is_limited(q) then
            perform pg_advisory_xact_lock(hashtextextended('postrider_broker', q.id));
            if postrider_broker.needs_tending(q.id, postrider_broker.clock()) then
                perform postrider_broker.tend(q);
            end if;
        end if;
        outcome := 'stored';
        queue_id := q.id;
        subject := q.name;
        positions := postrider_broker.admit(q, batch, route.positions);
        if postrider_broker.drop_head(q) > 0 then
            perform postrider_broker.forward(q);
        end if;
        return next;
        if cardinality(positions) < cardinality(route.positions) then
            outcome := 'full';
            positions := array(select unnest(route.positions) except select unnest(positions));
            return next;
        end if;
    end loop;
end $$;

-- Wakes the consumers of other sessions, after the commit of the messages.
create function postrider_broker.announce(session_id bigint, queue_ids bigint[]) returns void language plpgsql as $$
begin
    perform postrider_broker.skip_flush();
    perform pg_notify('postrider_broker', announced::text) from unnest(queue_ids) announced
    where exists (select from postrider_broker.consumers where queue = announced and session <> session_id);
end $$;

create function postrider_broker.needs_tending(queue_id bigint, moment bigint) returns boolean
language plpgsql stable as $$
begin
    -- With an order, the planner cannot expect an early match from a scan of all ready messages.
    return (select rank from postrider_broker.messages where queue = queue_id and holder = -1 and rank <= moment
            order by rank limit 1) is not null
        or (select rank from postrider_broker.messages where queue = queue_id and holder = -2 and rank <= moment
            order by rank limit 1) is not null
        or (select expires from postrider_broker.messages where queue = queue_id and holder = 0 and expires < moment
            order by expires limit 1) is not null;
end $$;

-- Handles a batch of the due, expired, surplus and dead messages of a queue. Returns whether more may be left.
create function postrider_broker.tend(q postrider_broker.queues) returns boolean language plpgsql as $$
declare
    moment bigint := postrider_broker.clock();
    promoted int;
    bytes bigint;
    dropped int;
    places tid[];
    locked int;
    expired tid[];
    place tid;
begin
    select array_agg(ctid) filter (where bytes_before < 8388608), sum(size) filter (where bytes_before < 8388608), count(*)
    into places, bytes, locked from (
        select ctid, size, sum(size) over (order by rank, id rows unbounded preceding) - size as bytes_before from (
            select ctid, rank, id, octet_length(body) as size from postrider_broker.messages
            where queue = q.id and holder = -1 and rank <= moment order by rank, id limit 1000 for update skip locked
        ) head
    ) sized;
    perform postrider_broker.begin_batch();
    -- New rows, because a message gets its place in the queue when it is due. A retried one has had its place.
    with due as (
        delete from postrider_broker.messages where ctid = any(places) and attempts = 0 returning *
    )
    insert into postrider_broker.messages
        (queue, holder, rank, ttl, expires, priority, exchange, key, properties, headers, body)
    select queue, 0, postrider_broker.rank_of(q, priority), ttl, moment + least(ttl, q.message_ttl) * 1000 + case
            when least(ttl, q.message_ttl) = 0 and (select postrider_broker.demand(q)) > 0 then 500000 else 0
        end, priority, exchange, key, properties, headers, body
    from due order by due.rank, due.id;
    get diagnostics promoted = row_count;
    with retried as (
        update postrider_broker.messages set holder = 0, rank = postrider_broker.rank_of_returned(q, priority, rank)
        where ctid = any(places) and attempts > 0 returning 1
    )
    select promoted + count(*) into promoted from retried;
    perform postrider_broker.end_batch(q, promoted, bytes, -promoted);
    expired := array(
        select ctid from (
            select ctid, expires, id from postrider_broker.messages where queue = q.id and holder = 0 and expires < moment
            order by expires limit 200 for update skip locked
        ) m order by expires, id
    );
    foreach place in array expired loop
        perform postrider_broker.bury(q, place, 'expired');
    end loop;
    dropped := postrider_broker.drop_head(q);
    if promoted > 0 then
        perform postrider_broker.wake(q.id);
    end if;
    return postrider_broker.forward(q) or locked = 1000 or promoted < locked or cardinality(expired) = 200
        or dropped = 2000;
end $$;

