-- In the order in which commits lock the tables. Readers go on.
lock table postrider.events, postrider.journal, postrider.items, postrider.outbox in share row exclusive mode;

-- A writer that waits for these locks is a running instance of 0.1. An idle service, relay or projection has an item, and
-- writes at least every 4 seconds. Some commits give up a lock after 10 ms, and try again.
do $$
declare
    quiet_until constant timestamptz := clock_timestamp() + interval '6 seconds';
begin
    while clock_timestamp() < quiet_until and exists (select from postrider.items) loop
        perform from pg_locks
        where not granted and mode = 'RowExclusiveLock'
            and database = (select oid from pg_database where datname = current_database())
            and relation in (
                select oid from pg_class
                where relname in ('events', 'journal', 'items', 'outbox')
                    and relnamespace = (select oid from pg_namespace where nspname = 'postrider'));
        if found then
            raise object_in_use using message = 'an instance of Postrider 0.1 still uses this store, so nothing was migrated. '
                'Stop all instances, make a backup, and then migrate or start the new version';
        end if;
        perform pg_sleep(0.002);
    end loop;
end $$;

-- A stored wait for a task can lack the notice of that task's end. It is checked once.
update postrider.items set due = 'epoch' where kind = 'postrider.saga_mail' and key like 'task/%' and due is null;

-- An erasure can have left the origins of its events, which have personal data. An origin is a MessagePack map that begins with
-- the 16 bytes of `event_id`. No index has these, and a store's connection would compare each origin with each event.
set local enable_hashjoin = on;
delete from postrider.items origin
where kind = 'postrider.event_origin' and substr(data, 1, 12) = decode('82a86576656e745f6964c410', 'hex')
    and not exists (select from postrider.events where uuid_send(id) = substr(origin.data, 13, 16));

-- An instance of 0.1 checks the version of the tables only at its start. It takes this code for an outage, and keeps its
-- messages.
create function postrider.refuse_old_writer() returns trigger language plpgsql as $$
begin
    raise object_not_in_prerequisite_state using
        message = 'This store was migrated to Postrider 0.2, and refuses instances of 0.1. Stop this one, and update its program',
        hint = 'SQL of your own needs enable_seqscan = on.';
end $$;

-- Each connection of Postrider turns sequential scans off, and so does `commit_all` in the transaction of a user. Hand-written
-- SQL leaves them on, so these triggers ignore it.
create trigger refuse_old_writer before insert or update or delete on postrider.events for each statement
when (current_setting('postrider.store_format', true) is distinct from '7' and current_setting('enable_seqscan') = 'off')
execute function postrider.refuse_old_writer();

create trigger refuse_old_writer before insert or update or delete on postrider.journal for each statement
when (current_setting('postrider.store_format', true) is distinct from '7' and current_setting('enable_seqscan') = 'off')
execute function postrider.refuse_old_writer();

create trigger refuse_old_writer before insert or update or delete on postrider.items for each statement
when (current_setting('postrider.store_format', true) is distinct from '7' and current_setting('enable_seqscan') = 'off')
execute function postrider.refuse_old_writer();

create trigger refuse_old_writer before insert or update or delete on postrider.outbox for each statement
when (current_setting('postrider.store_format', true) is distinct from '7' and current_setting('enable_seqscan') = 'off')
execute function postrider.refuse_old_writer();

-- Applies changes as a part of the caller's transaction. Fails with the code PR409 if they conflict with earlier
-- changes.
create or replace function postrider.commit(changes jsonb) returns void language plpgsql as $$
declare
    conflict text;
begin
    -- The connection is the user's, so the format comes with the changes.
    perform set_config('postrider.store_format', coalesce(changes->>'format', ''), true);
    conflict := (postrider.commit_all(jsonb_build_array(changes)))[1];
    if conflict is not null then
        raise exception using errcode = 'PR409', message = conflict;
    end if;
end $$;

insert into postrider.migrations (version) values (3);
