-- Consumers. Whoever changes the messages that a consumer holds locks its row first.

create function postrider_broker.subscribe(
    session_id bigint, queue_name text, consumer_name text, max_held int, is_exclusive boolean,
    out consumer_id bigint, out queue_id bigint, out is_quorum boolean, out is_auto_delete boolean
) language plpgsql as $$
declare
    q postrider_broker.queues;
begin
    perform postrider_broker.lock_topology();
    perform postrider_broker.check_session(session_id);
    q := postrider_broker.find_queue(session_id, queue_name, true);
    if is_exclusive and q.single_active then
        raise 'a queue with a single active consumer cannot have an exclusive one' using errcode = 'PR423';
    elsif exists (select from postrider_broker.consumers where queue = q.id and not cancelled and exclusive) then
        raise 'the queue has an exclusive consumer' using errcode = 'PR423';
    elsif is_exclusive and exists (select from postrider_broker.consumers where queue = q.id and not cancelled) then
        raise 'an exclusive consumer was requested, but the queue has a consumer' using errcode = 'PR423';
    end if;
    -- The function `publish` may have left a surplus.
    perform postrider_broker.drop_head(q);
    insert into postrider_broker.consumers (session, queue, name, exclusive, prefetch)
    values (session_id, q.id, consumer_name, is_exclusive, max_held)
    returning id, queue, q.kind = 'quorum', q.auto_delete into consumer_id, queue_id, is_quorum, is_auto_delete;
end $$;

-- Returns a held message to its queue. With a delay, also of 0, this counts as a failure.
create function postrider_broker.give_back(q postrider_broker.queues, place tid, delay bigint) returns void
language plpgsql as $$
declare
    moment bigint := postrider_broker.clock();
    failed bigint;
begin
    if delay is not null then
        failed := (select failures + 1 from postrider_broker.messages where ctid = place);
        if failed > q.delivery_limit then
            update postrider_broker.messages set failures = failed where ctid = place returning ctid into place;
            perform postrider_broker.bury(q, place, 'delivery_limit');
            return;
        elsif delay = 0 and q.min_retry_delay is not null then
            delay := least(q.min_retry_delay::numeric * failed, q.max_retry_delay);
        end if;
    end if;
    update postrider_broker.messages set
        failures = coalesce(failed, failures),
        holder = case when delay > 0 then -1 else 0 end,
        rank = case when delay > 0 then moment + delay * 1000 else postrider_broker.rank_of_returned(q, priority, moment) end
    where ctid = place;
end $$;

-- The successor of a single active consumer gets the returned messages in their original order.
create function postrider_broker.restore_order(q postrider_broker.queues) returns void language plpgsql as $$
declare
    front bigint := postrider_broker.rank_of_returned(q, null, 0);
begin
    if q.single_active and q.kind = 'quorum' then
        update postrider_broker.messages set rank = front where ctid = any(array(
            select ctid from postrider_broker.messages where queue = q.id and holder = 0 and rank > front and rank < -255
            for update skip locked
        ));
    end if;
end $$;

-- How many messages a consumer may claim, so that those with room hold about equally many of a short queue.
-- One that has returned messages comes last, or it would keep getting what it cannot handle.
create function postrider_broker.share_of(
    c postrider_broker.consumers, wanted int, has_returned boolean, out share int, out leaves_some boolean
) language plpgsql stable as $$
declare
    others record;
    waiting int;
begin
    share := wanted;
    leaves_some := false;
    select count(*) as number, sum(held) as held, sum(prefetch - held) as room into others
    from postrider_broker.consumers where queue = c.queue and id <> c.id and not cancelled and held < prefetch;
    if others.number = 0 then
        return;
    end if;
    waiting := (
        select count(*) from (select from postrider_broker.messages where queue = c.queue and holder = 0 limit 2 * wanted) m
    );
    if waiting < 2 * wanted then
        share := least(wanted, greatest(
            case when not has_returned then ceil((waiting + others.held + c.held) / (others.number + 1.0)) - c.held end,
            waiting - others.room, 0
        ));
        leaves_some := share < least(wanted, waiting);
    end if;
end $$;

-- Settles messages and claims up to `wanted` others, whose order is `claimed`. Each of `returned` is rejected if it has a
-- reason, else retried if it has a delay, else released. `kept` is the number that the consumer holds after that.
-- With `shares`, `share_of` limits the claim, and gets `has_returned`.
--
-- The last row has no ID. It says in how many milliseconds more can be claimed, and whether some were left to others.
create function postrider_broker.take(
    session_id bigint, consumer_id bigint, acknowledged bigint[], returned bigint[], delays bigint[], reasons text[],
    kept int, wanted int, is_cancelled boolean, shares boolean, has_returned boolean
) returns table (
    id bigint, attempts bigint, failures bigint, first_failed bigint, ttl bigint, priority smallint,
    exchange text, key text, properties text, headers text, body bytea, claimed bigint, more_in bigint, leaves_some boolean
) language plpgsql as $$
#variable_conflict use_column
declare
    c postrider_broker.consumers;
    q postrider_broker.queues;
    moment bigint := postrider_broker.clock();
    place tid;
    places tid[] := '{}';
    expired tid[];
    locked int;
    bytes bigint;
begin
    perform postrider_broker.skip_flush();
    -- Behind a pooler, `disconnect` finds this transaction by the lock. Otherwise the session has the lock itself.
    perform pg_try_advisory_xact_lock_shared(session_id);
    select * into c from postrider_broker.consumers where id = consumer_id and session = session_id
        and exists (select from postrider_broker.intact_sessions where id = session_id) for no key update;
    if not found then
        perform postrider_broker.check_session(session_id);
        raise 'the queue was deleted' using errcode = 'PR404';
    end if;
    select * into q from postrider_broker.queues where id = c.queue;
    if acknowledged <> '{}' then
        -- With `any`, each row that the consumer holds would be compared with each ID.
        delete from postrider_broker.messages where ctid = any(array(
            select (select ctid from postrider_broker.messages where queue = q.id and holder = c.id and rank = 0 and id = done)
            from unnest(acknowledged) done
        ));
    end if;
    for n in 1 .. cardinality(returned) loop
        if delays[n] is null then
            select ctid into place from postrider_broker.messages
            where queue = q.id and holder = c.id and rank = 0 and id = returned[n];
        else
            update postrider_broker.messages set first_failed = coalesce(first_failed, moment)
            where queue = q.id and holder = c.id and rank = 0 and id = returned[n] returning ctid into place;
        end if;
        continue when not found;
        if reasons[n] is null then
            perform postrider_broker.give_back(q, place, delays[n]);
        else
            perform postrider_broker.bury(q, place, 'rejected', reasons[n]::jsonb);
        end if;
    end loop;
    if is_cancelled and returned <> '{}' then
        perform postrider_broker.restore_order(q);
    end if;
    moment := postrider_broker.clock();
    if wanted > 0 and postrider_broker.needs_tending(q.id, moment) then
        -- First, or messages for which it has room would be dropped.
        update postrider_broker.consumers set held = kept where id = c.id returning held into c.held;
        perform postrider_broker.tend(q);
    end if;

    leaves_some := false;
    if q.single_active then
        -- A cancelled consumer stays the active one until it has settled its messages.
        if exists (select from postrider_broker.consumers where queue = q.id and id < c.id) then
            wanted := 0;
        end if;
    elsif shares and wanted > 0 then
        select * into wanted, leaves_some from postrider_broker.share_of(
            row(c.id, c.session, c.queue, c.name, c.exclusive, c.prefetch, kept, c.cancelled), wanted, has_returned
        );
    end if;
    if wanted > 0 then
        -- Expired messages count towards the limit, or each claim would read all of them.
        select coalesce(array_agg(ctid order by rank, id) filter (where is_live and bytes_before < 8388608), '{}'),
            sum(size) filter (where is_live and bytes_before < 8388608), array_agg(ctid) filter (where not is_live), count(*)
        into places, bytes, expired, locked from (
            select *, sum(size) over (order by rank, id rows unbounded preceding) - size as bytes_before from (
                select ctid, rank, id, octet_length(body) as size, (expires >= moment) is not false as is_live
                from postrider_broker.messages where queue = q.id and holder = 0
                order by rank, id limit wanted for update skip locked
            ) head
        ) sized;
        foreach place in array coalesce(expired, '{}') loop
            perform postrider_broker.bury(q, place, 'expired');
        end loop;
        if places <> '{}' then
            perform postrider_broker.begin_batch();
            return query
            update postrider_broker.messages m set holder = c.id, rank = 0, attempts = attempts + 1, claimed = moment + n
            from unnest(places) with ordinality as list (spot, n) where m.ctid = spot
            returning id, attempts, failures, first_failed, ttl, priority, exchange::text collate "default",
                key::text collate "default", properties::text, headers::text, body, claimed, null::bigint, null::boolean;
            perform postrider_broker.end_batch(q, -cardinality(places), -bytes);
        end if;
        more_in := case when locked > cardinality(places) then 0 else (
            select greatest(rank - moment, 0) / 1000 + 1 from postrider_broker.messages where queue = q.id and holder = -1
            order by rank limit 1
        ) end;
    end if;
    kept := kept + cardinality(places);
    if (c.held, c.cancelled) <> (kept, is_cancelled) then
        update postrider_broker.consumers set held = kept, cancelled = is_cancelled where id = c.id;
    end if;
    -- Only now, because dead letters can come back to this queue and push out messages that were being claimed.
    if returned <> '{}' or expired is not null then
        perform postrider_broker.drop_head(q);
        perform postrider_broker.forward(q);
        perform postrider_broker.wake(q.id, c.id);
    end if;
    return next;
end $$;

-- Deletes an auto-delete queue whose consumers are all cancelled.
create function postrider_broker.delete_if_abandoned(queue_id bigint) returns void language plpgsql as $$
begin
    perform postrider_broker.lock_topology();
    delete from postrider_broker.queues where id = queue_id and auto_delete
        and not exists (select from postrider_broker.consumers where queue = queue_id and not cancelled);
end $$;

-- Removes a consumer, and returns the messages that it holds.
create function postrider_broker.unsubscribe(session_id bigint, consumer_id bigint, has_failed boolean) returns void
language plpgsql as $$
declare
    q postrider_broker.queues;
    queue_id bigint;
    was_cancelled boolean;
    place tid;
begin
    perform postrider_broker.lock_topology();
    delete from postrider_broker.consumers where id = consumer_id and session = session_id
    returning queue, cancelled into queue_id, was_cancelled;
    perform postrider_broker.delete_if_abandoned(queue_id);
    select * into q from postrider_broker.queues where id = queue_id;
    if not found then
        return;
    elsif q.expires is not null then
        update postrider_broker.queues set used = postrider_broker.clock() where id = q.id;
    end if;
    foreach place in array array(
        select ctid from postrider_broker.messages where queue = q.id and holder = consumer_id
        order by claimed
    ) loop
        perform postrider_broker.give_back(q, place, case when has_failed then 0 end);
    end loop;
    -- It has returned its buffer already, which follows these messages.
    if was_cancelled then
        perform postrider_broker.restore_order(q);
    end if;
    perform postrider_broker.drop_head(q);
    perform postrider_broker.forward(q);
    perform postrider_broker.wake(q.id);
end $$;

-- Returns those of the queues that have messages to claim, and the negatives of those that were deleted.
create function postrider_broker.poll(queue_ids bigint[]) returns bigint[] language plpgsql as $$
declare
    moment bigint := postrider_broker.clock();
begin
    return array(
        select case when q.id is null then -polled else polled end
        from unnest(queue_ids) polled left join postrider_broker.queues q on q.id = polled
        where q.id is null
            or (select rank from postrider_broker.messages where queue = polled and holder = 0
                order by rank limit 1) is not null
            or (select rank from postrider_broker.messages where queue = polled and holder = -1
                order by rank limit 1) < moment + 250000
    );
end $$;

