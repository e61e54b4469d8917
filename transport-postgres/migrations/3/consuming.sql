-- Claims and settlements.

create function postrider_broker.acknowledge(c postrider_broker.consumers, ids bigint[]) returns void
language plpgsql as $$
declare
    low bigint;
    high bigint;
begin
    select min(done), max(done) into low, high from unnest(ids) done;
    if high - low < 16 * cardinality(ids) then
        -- One scan of the index. `is true` makes the list a hash table instead of a join.
        delete from postrider_broker.messages
        where queue = c.queue and holder = c.id and rank = 0 and id between low and high
            and (id in (select unnest(ids))) is true;
    else
        delete from postrider_broker.messages where ctid = any(array(
            select (select ctid from postrider_broker.messages where queue = c.queue and holder = c.id and rank = 0 and id = done)
            from unnest(ids) done
        ));
    end if;
end $$;

-- Locks up to `wanted` ready messages. `places` are those to claim, in order, of about 8 MiB at most.
--
-- It passes over locked messages, unless that would break the order of the queue. If it finds no others and `insists`,
-- it waits too, so that the transport learns of a lock that lasts.
create function postrider_broker.lock_head(
    q postrider_broker.queues, wanted int, moment bigint, insists boolean,
    out places tid[], out bytes bigint, out expired tid[], out locked int
) language plpgsql as $$
declare
    first_expiry bigint;
begin
    if not q.single_active then
        select array_agg(ctid), sum(size), min(expires) into places, bytes, first_expiry from (
            select ctid, octet_length(body) as size, expires from postrider_broker.messages where queue = q.id and holder = 0
            order by rank, id limit wanted for update skip locked
        ) head;
    end if;
    if places is null and (insists or q.single_active) then
        select array_agg(ctid), sum(size), min(expires) into places, bytes, first_expiry from (
            select ctid, octet_length(body) as size, expires from postrider_broker.messages where queue = q.id and holder = 0
            order by rank, id limit wanted for update
        ) head;
    end if;
    locked := cardinality(places);
    if bytes >= 8388608 or first_expiry < moment then
        select array_agg(ctid order by rank, id) filter (where is_live and bytes_before < 8388608),
            sum(size) filter (where is_live and bytes_before < 8388608),
            array_agg(ctid order by rank, id) filter (where not is_live)
        into places, bytes, expired from (
            select *, sum(size) over (order by rank, id rows unbounded preceding) - size as bytes_before from (
                select ctid, rank, id, octet_length(body) as size, (expires >= moment) is not false as is_live
                from postrider_broker.messages where ctid = any(places)
            ) head
        ) sized;
    end if;
    places := coalesce(places, '{}');
end $$;

-- Settles messages and claims others. The first script describes the parameters and the result.
create or replace function postrider_broker.take(
    session_id bigint, consumer_id bigint, acknowledged bigint[], returned bigint[], delays bigint[], reasons text[],
    kept int, wanted int, is_cancelled boolean, shares boolean, has_returned boolean
) returns table (
    id bigint, attempts bigint, failures bigint, first_failed bigint, ttl bigint, priority smallint,
    exchange text, key text, properties text, headers text, body bytea, claimed bigint, more_in bigint, leaves_some boolean
) language plpgsql set lock_timeout = '100ms' as $$
#variable_conflict use_column
declare
    c postrider_broker.consumers;
    q postrider_broker.queues;
    moment bigint := postrider_broker.clock();
    only_claims boolean := acknowledged = '{}' and returned = '{}';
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
        perform postrider_broker.acknowledge(c, acknowledged);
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
        select * into places, bytes, expired, locked from postrider_broker.lock_head(q, wanted, moment, only_claims);
        foreach place in array coalesce(expired, '{}') loop
            perform postrider_broker.bury(q, place, 'expired');
        end loop;
        if places <> '{}' then
            perform postrider_broker.begin_batch();
            -- A binary search finds the position of each row. A join would restart the scan for each, with a system call.
            return query
            with list as (
                select array_agg(spot) as spots, array_agg(n) as positions
                from (select * from unnest(places) with ordinality as it (spot, n) order by spot) sorted
            )
            update postrider_broker.messages set holder = c.id, rank = 0, attempts = attempts + 1,
                claimed = moment + (select positions from list)[width_bucket(ctid, (select spots from list))]
            where ctid = any(places)
            returning id, attempts, failures, first_failed, ttl, priority, exchange::text collate "default",
                key::text collate "default", properties::text, headers::text, body, claimed, null::bigint, null::boolean;
            perform postrider_broker.end_batch(q, -cardinality(places), -bytes);
        end if;
        more_in := case when locked > cardinality(places) then 0 else (
            select greatest(rank - moment, 0) / 1000 + 1 from postrider_broker.messages where queue = q.id and holder = -1
            order by rank limit 1
        ) end;
        -- Or each consumer that has once waited for a delayed message would wait for all later ones.
        if more_in > 0 and only_claims and places = '{}' then
            more_in := case when c.id = all(postrider_broker.next_consumers(q.id, 1, 0)) then more_in end;
        end if;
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
    elsif leaves_some and only_claims and not has_returned then
        -- The others may not have been woken.
        perform postrider_broker.wake(q.id, c.id);
    end if;
    return next;
end $$;

-- Undoes claims of messages that the application has not seen. They get their places back, and count no attempt.
create function postrider_broker.put_back(session_id bigint, consumer_id bigint, ids bigint[]) returns void
language plpgsql as $$
declare
    q postrider_broker.queues;
    number int;
    bytes bigint;
begin
    perform postrider_broker.skip_flush();
    select it.* into q from postrider_broker.consumers c join postrider_broker.queues it on it.id = c.queue
    where c.id = consumer_id and c.session = session_id for no key update of c;
    perform postrider_broker.begin_batch();
    with ready as (
        update postrider_broker.messages set holder = 0, attempts = attempts - 1, rank = case attempts
            when 1 then postrider_broker.rank_of(q, priority)
            else postrider_broker.rank_of_returned(q, priority, claimed)
        end
        where queue = q.id and holder = consumer_id and (id in (select unnest(ids))) is true
        returning octet_length(body) as size
    )
    select count(*), sum(size) into number, bytes from ready;
    perform postrider_broker.end_batch(q, number, bytes);
    update postrider_broker.consumers set held = held - number where id = consumer_id;
    perform postrider_broker.wake(q.id, consumer_id);
end $$;

