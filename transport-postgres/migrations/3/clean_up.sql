-- The clean-up. It reads nothing of an empty queue, and writes nothing unless it has work.

create index queues_expiry on postrider_broker.queues ((used / 1000 + expires)) where expires is not null;

create function postrider_broker.try_lock_clean_up() returns boolean language sql as $$
    select pg_try_advisory_xact_lock(hashtext('postrider_broker'), 3)
$$;

-- The IDs in `messages`, with one descent of the index for each. Those of deleted queues are among them.
create function postrider_broker.occupied_queues() returns setof bigint language plpgsql stable as $$
declare
    latest bigint := 0;
begin
    loop
        select queue into latest from postrider_broker.messages where queue > latest order by queue limit 1;
        exit when not found;
        return next latest;
    end loop;
end $$;

-- The same for `usage`.
create function postrider_broker.counted_queues() returns setof bigint language plpgsql stable as $$
declare
    latest bigint := 0;
begin
    loop
        select queue into latest from postrider_broker.usage where queue > latest order by queue limit 1;
        exit when not found;
        return next latest;
    end loop;
end $$;

-- Deletes a batch of the messages of a deleted queue. Returns whether there were any.
create function postrider_broker.sweep_queue(queue_id bigint) returns boolean language plpgsql as $$
declare
    has_swept boolean;
begin
    perform postrider_broker.begin_batch();
    delete from postrider_broker.messages where ctid = any(array(
        select ctid from postrider_broker.messages where queue = queue_id limit 10000 for update skip locked
    ));
    has_swept := found;
    perform postrider_broker.end_batch();
    return has_swept;
end $$;

-- Merges rows that have piled up. Deletes those of queues that are gone or empty, which also corrects their totals in
-- case the triggers were disabled. Only for the holder of the clean-up's lock. Returns whether more may be left.
create or replace function postrider_broker.tidy_usage() returns boolean language plpgsql as $$
declare
    total record;
    places tid[];
    has_more boolean := false;
begin
    for total in
        select * from postrider_broker.counted_queues() queue_id, lateral (
            select count(*) as parts, sum(messages)::bigint as messages, sum(bytes)::bigint as bytes,
                sum(delayed)::bigint as delayed,
                not exists (select from postrider_broker.queues where id = queue_id) as is_gone,
                count(*) < 50000 and not exists (
                    select from unnest(array[0, -1, -2]) state, lateral (
                        select from postrider_broker.messages where queue = queue_id and holder = state order by rank limit 1
                    ) head
                ) as is_empty
            from (select * from postrider_broker.usage where queue = queue_id limit 50000) part
        ) totals where is_gone or is_empty or parts > 10
    loop
        places := array(select ctid from postrider_broker.usage where queue = total.queue_id limit 50000 for update skip locked);
        has_more := has_more or cardinality(places) = 50000;
        if total.is_gone then
            delete from postrider_broker.usage where ctid = any(places);
        elsif total.is_empty then
            -- Rows may have come since they were added up.
            perform postrider_broker.merge_usage(total.queue_id, places, -total.messages, -total.bytes, -total.delayed);
            delete from postrider_broker.usage
            where queue = total.queue_id and writer = pg_current_xact_id() and (messages, bytes, delayed) = (0, 0, 0);
        else
            perform postrider_broker.merge_usage(total.queue_id, places, 0, 0, 0);
        end if;
    end loop;
    return has_more;
end $$;

create function postrider_broker.delete_expired_queues() returns void language plpgsql set lock_timeout = '10ms' as $$
declare
    moment bigint := postrider_broker.clock();
    q postrider_broker.queues;
begin
    for q in
        select * from postrider_broker.queues unused where expires is not null and used / 1000 + expires <= moment / 1000
            and not exists (select from postrider_broker.consumers where queue = unused.id)
    loop
        exit when not pg_try_advisory_xact_lock(hashtext('postrider_broker'), 2);
        begin
            delete from postrider_broker.queues where id = q.id and postrider_broker.has_expired(q);
        exception when lock_not_available then
            -- It counts as deleted anyway.
            exit when postrider_broker.clock() > moment + 100000;
        end;
    end loop;
end $$;

-- Does what is due, unless another session has just done so. Returns whether more is left.
create or replace function postrider_broker.clean_up(session_id bigint) returns boolean
language plpgsql set lock_timeout = '100ms' as $$
declare
    moment bigint := postrider_broker.clock();
    occupied bigint[];
    deadline bigint;
    has_more boolean := false;
    it record;
begin
    if not postrider_broker.try_lock_clean_up()
        -- A due time far ahead means that the clock was set back.
        or exists (select from postrider_broker.clean_ups where due between moment and moment + 1000000)
    then
        return false;
    end if;
    perform postrider_broker.skip_flush();
    occupied := array(select postrider_broker.occupied_queues());
    -- In random order, so that each has its turn although time is limited.
    for it in
        select queue_id, q, q.id is null as is_gone
        from unnest(occupied) queue_id left join postrider_broker.queues q on q.id = queue_id
        where q.id is null or postrider_broker.needs_tending(q.id, moment) or postrider_broker.may_overflow(q)
        order by random()
    loop
        deadline := coalesce(deadline, postrider_broker.clock() + 100000);
        has_more := case when it.is_gone then postrider_broker.sweep_queue(it.queue_id) else postrider_broker.tend(it.q) end
            or has_more;
        if postrider_broker.clock() > deadline then
            has_more := true;
            exit;
        end if;
    end loop;
    has_more := postrider_broker.tidy_usage() or has_more;
    -- Last, because these hold the lock of the topology until the commit.
    perform postrider_broker.reap(session_id);
    perform postrider_broker.delete_expired_queues();
    -- With few queues to look at, repeating that costs less than a write.
    if not has_more and (cardinality(occupied) > 50 or pg_current_xact_id_if_assigned() is not null) then
        update postrider_broker.clean_ups set due = moment + 200000
        where ctid = (select ctid from postrider_broker.clean_ups for update skip locked);
    end if;
    return has_more;
end $$;

