-- The running totals of queues. Whoever adds, claims, returns or removes messages records that here.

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

-- Merges rows that have piled up, and forgets messages that were deleted by hand when their queue is empty. Only for the
-- holder of the clean-up's lock, or two would make the same correction. Returns whether more may be left.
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

