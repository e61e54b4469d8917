-- Sessions, and the clean-up that they share.

-- Returns the messages of a session in the transaction that deletes it, with its exclusive queues.
create function postrider_broker.end_session(session_id bigint, has_failed boolean) returns void language plpgsql as $$
declare
    consumer_id bigint;
begin
    perform postrider_broker.lock_topology();
    -- First, so that their messages do not become dead letters.
    delete from postrider_broker.queues where owner = session_id;
    for consumer_id in select id from postrider_broker.consumers where session = session_id order by id loop
        perform postrider_broker.unsubscribe(session_id, consumer_id, has_failed);
    end loop;
    delete from postrider_broker.sessions where id = session_id;
end $$;

-- The connections of a frozen or unreachable process stay open. One that is sending messages to it even holds locks.
create function postrider_broker.disconnect(s postrider_broker.sessions) returns void language plpgsql as $$
begin
    perform pg_terminate_backend(pid) from pg_stat_activity
    where pid = any(s.backends) and backend_start <= s.started and pid <> pg_backend_pid();
    if s.backends is null then
        perform pg_terminate_backend(pid) from pg_locks
        where locktype = 'advisory' and objsubid = 1 and (classid::bigint << 32 | objid::bigint) = s.id
            and database = (select oid from pg_database where datname = current_database()) and pid <> pg_backend_pid();
    end if;
exception when insufficient_privilege then
    -- Those of other users end by their TCP timeout.
    null;
end $$;

-- Ends the sessions that are not intact, whose lease is over or whose lock is free. A session cannot test its own lock.
create function postrider_broker.reap(session_id bigint) returns void language plpgsql set lock_timeout = '200ms' as $$
declare
    moment bigint := postrider_broker.clock();
    s postrider_broker.sessions;
begin
    for s in
        select * from postrider_broker.sessions other where case
            when id = session_id then false
            when lease_ends < moment then true
            when not exists (select from postrider_broker.intact_sessions where id = other.id) then true
            else backends is not null and pg_try_advisory_xact_lock_shared(id)
        end
    loop
        begin
            perform postrider_broker.lock_topology();
            -- It may have renewed its lease meanwhile.
            perform from postrider_broker.sessions where id = s.id and lease_ends = s.lease_ends for update;
            if found then
                perform postrider_broker.disconnect(s);
                perform postrider_broker.end_session(s.id, true);
            end if;
        exception when lock_not_available then
            -- The next clean-up tries again.
            null;
        end;
    end loop;
end $$;

-- Also ends the previous session of the transport, which frees its exclusive queues. Returns the maximum size of a body.
create function postrider_broker.open_session(session_id bigint, previous bigint, lease bigint, backend_ids int[])
returns int language plpgsql as $$
begin
    if previous is not null then
        perform postrider_broker.disconnect(s) from postrider_broker.sessions s where id = previous;
        perform postrider_broker.end_session(previous, true);
    end if;
    perform postrider_broker.reap(session_id);
    if backend_ids is not null then
        perform pg_advisory_lock(session_id);
    end if;
    insert into postrider_broker.sessions (id, lease_ends, backends)
    values (session_id, postrider_broker.clock() + lease * 1000, backend_ids);
    insert into postrider_broker.intact_sessions values (session_id);
    return (select max_message_size from postrider_broker.settings);
end $$;

create function postrider_broker.renew(session_id bigint, lease bigint) returns void language plpgsql as $$
begin
    perform postrider_broker.skip_flush();
    update postrider_broker.sessions set lease_ends = postrider_broker.clock() + lease * 1000 where id = session_id;
    perform postrider_broker.check_session(session_id);
end $$;

create function postrider_broker.suspend_expiry(session_id bigint, is_suspended boolean) returns void
language plpgsql as $$
begin
    perform postrider_broker.skip_flush();
    update postrider_broker.sessions set restoring_since = case when is_suspended then postrider_broker.clock() end
    where id = session_id;
end $$;

-- The IDs of deleted queues lie between those of the others. Stable, so that a statement cannot see the rows of a new
-- queue without the queue.
create function postrider_broker.gaps() returns table (low bigint, high bigint) language sql stable as $$
    select * from (
        select lag(id, 1, 0::bigint) over (order by id) as low, id as high
        from (select id from postrider_broker.queues union all select 9223372036854775807) ids
    ) gap where high - low > 1
$$;

-- Deletes a batch of the rows of deleted queues. Returns whether any messages were among them.
create function postrider_broker.sweep() returns boolean language plpgsql as $$
declare
    has_swept boolean;
begin
    perform postrider_broker.begin_batch();
    delete from postrider_broker.messages where ctid = any(array(
        select orphan.ctid from postrider_broker.gaps(), lateral (
            select ctid from postrider_broker.messages where queue > low and queue < high limit 10000 for update skip locked
        ) orphan limit 10000
    ));
    has_swept := found;
    perform postrider_broker.end_batch();
    -- In the order in which `truncate` locks the tables.
    delete from postrider_broker.usage where ctid = any(array(
        select orphan.ctid from postrider_broker.gaps(), lateral (
            select ctid from postrider_broker.usage where queue > low and queue < high limit 10000 for update skip locked
        ) orphan limit 10000
    ));
    return has_swept;
end $$;

-- Does what is due, unless another session has just done so. Returns whether more is left.
create function postrider_broker.clean_up(session_id bigint) returns boolean language plpgsql as $$
declare
    moment bigint := postrider_broker.clock();
    deadline bigint;
    has_more boolean;
    q postrider_broker.queues;
begin
    perform postrider_broker.skip_flush();
    -- A due time far ahead means that the clock was set back.
    perform from postrider_broker.clean_ups where due not between moment and moment + 1000000 for update skip locked;
    if not found then
        return false;
    end if;
    has_more := postrider_broker.sweep();
    -- In random order, so that each has its turn although time is limited.
    for q in
        select * from postrider_broker.queues candidate
        where postrider_broker.needs_tending(id, moment) or postrider_broker.may_overflow(candidate) order by random()
    loop
        deadline := coalesce(deadline, postrider_broker.clock() + 100000);
        has_more := postrider_broker.tend(q) or has_more;
        if postrider_broker.clock() > deadline then
            has_more := true;
            exit;
        end if;
    end loop;
    has_more := postrider_broker.tidy_usage() or has_more;
    -- Last, because these hold the lock of the topology until the commit.
    perform postrider_broker.reap(session_id);
    for q in select * from postrider_broker.queues unused where expires is not null and postrider_broker.has_expired(unused) loop
        exit when not pg_try_advisory_xact_lock(hashtext('postrider_broker'), 2);
        if postrider_broker.has_expired(q) then
            delete from postrider_broker.queues where id = q.id;
        end if;
    end loop;
    update postrider_broker.clean_ups set due = case when has_more then 0 else moment + 200000 end where is_only_row;
    return has_more;
end $$;

