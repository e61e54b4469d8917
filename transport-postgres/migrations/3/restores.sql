-- A dump can leave out the rows of any table, and a restore into existing tables runs their triggers.

-- Returns the messages whose consumers have no row.
create function postrider_broker.release_orphans(q postrider_broker.queues) returns void language plpgsql as $$
declare
    latest bigint := 0;
begin
    loop
        select holder into latest from postrider_broker.messages where queue = q.id and holder > latest order by holder limit 1;
        exit when not found;
        continue when exists (select from postrider_broker.consumers where id = latest);
        perform postrider_broker.give_back(q, place, 0) from unnest(array(
            select ctid from postrider_broker.messages where queue = q.id and holder = latest order by claimed for update
        )) place;
    end loop;
end $$;

-- Counts a queue again if its totals are missing, or if one was not written by the transaction that it names. Longer
-- queues would delay the start, and are corrected when they are empty.
create function postrider_broker.recount(q postrider_broker.queues) returns void language plpgsql as $$
declare
    lack record;
begin
    if (select bool_and(xmin = writer::xid) from postrider_broker.usage where queue = q.id) then
        return;
    end if;
    -- One statement, so that both sums are of one moment.
    select sum(rows) as rows, sum(messages)::bigint as messages, sum(bytes)::bigint as bytes, sum(delayed)::bigint as delayed
    into lack from (
        (select 1 as rows, postrider_broker.counts(q, holder)::int as messages,
            postrider_broker.counts(q, holder)::int * octet_length(body) as bytes, (holder = -1)::int as delayed
        from postrider_broker.messages where queue = q.id and holder <= 0 limit 5000000)
        union all
        select 0, -messages, -bytes, -delayed from postrider_broker.usage where queue = q.id
    ) parts;
    if lack.rows < 5000000 then
        perform postrider_broker.merge_usage(
            q.id, array(select ctid from postrider_broker.usage where queue = q.id for update skip locked),
            lack.messages, lack.bytes, lack.delayed
        );
    end if;
end $$;

-- Runs before a session opens. Returns whether another one is in the last second of its lease; see `reap`.
create function postrider_broker.repair(previous bigint) returns boolean language plpgsql as $$
declare
    q postrider_broker.queues;
begin
    perform postrider_broker.skip_flush();
    -- Otherwise another session has come first.
    if postrider_broker.try_lock_clean_up() then
        for q in
            select it.* from postrider_broker.occupied_queues() queue_id join postrider_broker.queues it on it.id = queue_id
        loop
            perform postrider_broker.recount(q);
            perform postrider_broker.release_orphans(q);
        end loop;
    end if;
    perform postrider_broker.reap(previous);
    return exists (select from postrider_broker.sessions where lease_ends < 0 and id <> previous);
end $$;

