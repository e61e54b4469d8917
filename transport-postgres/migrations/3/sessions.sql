-- The end of sessions, beside transactions that lock their rows.

-- Returns the messages of those consumers of an ended session that nobody has locked.
create function postrider_broker.release_unlocked(session_id bigint) returns void
language plpgsql set lock_timeout = '1ms' as $$
declare
    consumer_id bigint;
begin
    for consumer_id in
        select c.id from postrider_broker.consumers c join postrider_broker.queues q on q.id = c.queue
        where c.session = session_id and q.owner is null order by c.id
    loop
        begin
            perform postrider_broker.unsubscribe(session_id, consumer_id, true);
        exception when lock_not_available then
            null;
        end;
    end loop;
end $$;

-- Ends the sessions that are not intact, whose lock is free, or whose lease is over. A session cannot test its own lock.
--
-- A lock on its row may have kept a session from renewing its lease. So a lease that is over first becomes the negative
-- of the current time, which needs the same lock, and the session has one more second from then.
create or replace function postrider_broker.reap(session_id bigint) returns void
language plpgsql set lock_timeout = '100ms' as $$
declare
    moment bigint := postrider_broker.clock();
    it record;
begin
    for it in
        select s, id, lease_ends, is_gone from postrider_broker.sessions s, lateral (
            select case
                when s.id = session_id then false
                when not exists (select from postrider_broker.intact_sessions where id = s.id) then true
                else backends is not null and pg_try_advisory_xact_lock_shared(s.id)
            end as is_gone
        ) test
        where is_gone or id <> session_id and lease_ends < moment and abs(moment + lease_ends) >= 1000000
    loop
        begin
            if not it.is_gone then
                -- It may have renewed its lease meanwhile.
                perform from postrider_broker.sessions where id = it.id and lease_ends = it.lease_ends for update skip locked;
                continue when not found;
                if it.lease_ends > 0 then
                    update postrider_broker.sessions set lease_ends = -postrider_broker.clock() where id = it.id;
                    continue;
                end if;
                -- From here on, it can renew nothing, and does not mistake a lost consumer for a deleted queue.
                delete from postrider_broker.intact_sessions where id = it.id;
            end if;
            perform postrider_broker.disconnect(it.s);
            perform postrider_broker.lock_topology();
            begin
                perform postrider_broker.end_session(it.id, true);
            exception when lock_not_available then
                perform postrider_broker.release_unlocked(it.id);
            end;
        exception when lock_not_available then
            -- The next clean-up tries again.
            null;
        end;
    end loop;
end $$;

