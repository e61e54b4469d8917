-- The running totals of queues. Triggers keep them, so that they also follow what an operator changes by hand.

create function postrider_broker.is_limited(q postrider_broker.queues) returns boolean language sql immutable as $$
    select q.max_length is not null or q.max_length_bytes is not null
$$;

-- Whether a message counts as waiting. A dead letter that is not forwarded yet takes room only in a queue that rejects.
create function postrider_broker.counts(q postrider_broker.queues, holder bigint) returns boolean
language sql immutable as $$
    select holder = 0 or holder = -2 and q.rejects_publishes and postrider_broker.is_limited(q)
$$;

-- Only for a queue with a length limit. Three ranges, so that a transaction that publishes many messages does not pass
-- over the rows that it has replaced.
create function postrider_broker.usage_of(queue_id bigint, out messages numeric, out bytes numeric)
language plpgsql stable as $$
declare
    me xid8 := coalesce(pg_current_xact_id_if_assigned(), '0');
begin
    select coalesce(sum(u.messages), 0), coalesce(sum(u.bytes), 0) into messages, bytes from (
        select * from postrider_broker.usage where queue = queue_id and writer < me
        union all
        (select * from postrider_broker.usage where queue = queue_id and writer = me order by id desc limit 1)
        union all
        select * from postrider_broker.usage where queue = queue_id and writer > me
    ) u;
end $$;

-- Replaces rows that the caller has locked or written by one, and adds to it.
create function postrider_broker.merge_usage(queue_id bigint, places tid[], more bigint, more_bytes bigint, more_delayed bigint)
returns void language plpgsql as $$
begin
    with replaced as (delete from postrider_broker.usage where ctid = any(places) returning *)
    insert into postrider_broker.usage (queue, writer, messages, bytes, delayed)
    select queue_id, pg_current_xact_id(), coalesce(sum(messages), 0) + more, coalesce(sum(bytes), 0) + more_bytes,
        coalesce(sum(delayed), 0) + more_delayed
    from replaced;
end $$;

-- Adds to the usage of a queue. Waits for nobody.
create function postrider_broker.record_usage(
    q postrider_broker.queues, more bigint, more_bytes bigint, more_delayed bigint default 0
) returns void language plpgsql as $$
declare
    me xid8 := pg_current_xact_id();
    places tid[];
begin
    -- Without reading where possible, because that fails concurrent publishers at the level serializable.
    if not postrider_broker.is_limited(q)
        or not q.rejects_publishes and current_setting('transaction_isolation') = 'serializable'
    then
        insert into postrider_broker.usage (queue, writer, messages, bytes, delayed)
        values (q.id, me, more, more_bytes, more_delayed);
        return;
    end if;
    -- Each publisher reads these rows, so they must stay few.
    places := array(select ctid from postrider_broker.usage where queue = q.id and writer = me order by id desc limit 1);
    -- At stricter levels, a concurrent change would fail the transaction of the user.
    if places = '{}' and current_setting('transaction_isolation') = 'read committed' then
        places := array(select ctid from postrider_broker.usage where queue = q.id and writer < me for update skip locked);
    end if;
    perform postrider_broker.merge_usage(q.id, places, more, more_bytes, more_delayed);
end $$;

create function postrider_broker.record_row(queue_id bigint, holder bigint, size int, change int) returns void
language plpgsql as $$
declare
    q postrider_broker.queues;
begin
    if holder > 0 then
        return;
    end if;
    select * into q from postrider_broker.queues where id = queue_id;
    if not found then
        return;
    elsif holder = -1 then
        perform postrider_broker.record_usage(q, 0, 0, change);
    elsif postrider_broker.counts(q, holder) then
        perform postrider_broker.record_usage(q, change, change * size);
    end if;
end $$;

-- The settings force index scans. With sequential scans of `usage`, a change of many rows would take quadratic time.
create function postrider_broker.after_message_changed() returns trigger language plpgsql
set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
begin
    if tg_op in ('UPDATE', 'DELETE') then
        perform postrider_broker.record_row(old.queue, old.holder, octet_length(old.body), -1);
    end if;
    if tg_op in ('UPDATE', 'INSERT') then
        perform postrider_broker.record_row(new.queue, new.holder, octet_length(new.body), 1);
    end if;
    if tg_op = 'TRUNCATE' then
        delete from postrider_broker.usage where true;
    end if;
    return null;
end $$;
create trigger changed after insert or update of queue, holder, body on postrider_broker.messages for each row
when (current_setting('postrider_broker.in_batch', true) is distinct from 'on')
execute function postrider_broker.after_message_changed();
create trigger deleted after delete on postrider_broker.messages for each row
when (old.holder <= 0 and current_setting('postrider_broker.in_batch', true) is distinct from 'on')
execute function postrider_broker.after_message_changed();
create trigger truncated after truncate on postrider_broker.messages
execute function postrider_broker.after_message_changed();

-- Turns the triggers off until `end_batch`, because a record for each row would cost more than the row.
create function postrider_broker.begin_batch() returns text language sql as $$
    select set_config('postrider_broker.in_batch', 'on', true)
$$;

-- Records what the batch has changed in its queue.
create function postrider_broker.end_batch(
    q postrider_broker.queues default null, more bigint default 0, more_bytes bigint default 0, more_delayed bigint default 0
) returns void language plpgsql as $$
begin
    perform set_config('postrider_broker.in_batch', 'off', true);
    if more <> 0 or more_delayed <> 0 then
        perform postrider_broker.record_usage(q, more, more_bytes, more_delayed);
    end if;
end $$;

-- Merges rows that have piled up, and corrects the totals of empty queues, in case the triggers were disabled. Only for
-- the holder of the clean-up's lock, or two would make the same correction. Returns whether more may be left.
create function postrider_broker.tidy_usage() returns boolean language plpgsql as $$
declare
    total record;
    places tid[];
    has_more boolean := false;
begin
    for total in
        select q.id as queue, totals.* from postrider_broker.queues q, lateral (
            select count(*) as parts, sum(messages)::bigint as messages, sum(bytes)::bigint as bytes,
                sum(delayed)::bigint as delayed,
                count(*) between 1 and 49999 and (sum(messages), sum(bytes), sum(delayed)) <> (0, 0, 0) and not exists (
                    select from unnest(array[0, -1, -2]) state, lateral (
                        select from postrider_broker.messages where queue = q.id and holder = state order by rank limit 1
                    ) head
                ) as is_wrong
            from (select * from postrider_broker.usage where queue = q.id limit 50000) part
        ) totals where is_wrong or parts > 10
    loop
        places := array(select ctid from postrider_broker.usage where queue = total.queue limit 50000 for update skip locked);
        has_more := has_more or cardinality(places) = 50000;
        if total.is_wrong then
            perform postrider_broker.merge_usage(total.queue, places, -total.messages, -total.bytes, -total.delayed);
        else
            perform postrider_broker.merge_usage(total.queue, places, 0, 0, 0);
        end if;
    end loop;
    return has_more;
end $$;

