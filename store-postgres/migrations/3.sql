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

-- The origin of an event was an item: a MessagePack map with the 16 bytes of `event_id`, and then `origin`. An erasure can have left
-- one without its event. No index has the IDs, and a store's connection would compare each origin with each event.
alter table postrider.events add column origin bytea;
set local enable_hashjoin = on;
update postrider.events event set origin = substr(item.data, 36) from postrider.items item
where item.kind = 'postrider.event_origin' and substr(item.data, 1, 12) = decode('82a86576656e745f6964c410', 'hex')
    and uuid_send(event.id) = substr(item.data, 13, 16);

-- The key of a task is due by itself, at the latest when no task can need it.
delete from postrider.items where kind in ('postrider.event_origin', 'postrider.task_key_end');
update postrider.items set kind = 'postrider.task_spare' where kind = 'postrider.task_key' and key like '%.spare';

-- Instances of 0.1 have built these beside the scripts. An index of the user can have one of their names.
do $$
declare
    old regclass;
begin
    for old in
        select indexrelid from pg_index join pg_class on pg_class.oid = indexrelid
        where indrelid = pg_typeof(null::postrider.items)::text::regclass
            and relname in ('items_status', 'items_newest', 'items_task_due', 'items_waiting')
            and indkey[0] = 0 and indnatts >= 3 and indpred is not null and not indisunique
    loop
        execute format('drop index %s', old);
    end loop;
end $$;

alter table postrider.items
    add column key1 bytea, add column key2 bytea, add column key3 bytea, add column key4 bytea, add column key5 bytea;
create index items_key1 on postrider.items (kind, key1, key) where key1 is not null;
create index items_key2 on postrider.items (kind, key2, key) where key2 is not null;
create index items_key3 on postrider.items (kind, key3, key) where key3 is not null;
create index items_key4 on postrider.items (kind, key4, key) where key4 is not null;
create index items_key5 on postrider.items (kind, key5, key) where key5 is not null;

-- As in `items_lane`, the expression keeps other indexes from the statements for this one.
create index items_backlog on postrider.items ((kind || ''), tenant, lane)
    where owner is null and kind || '' in ('saga', 'postrider.parked_task', 'postrider.task_dispatch');
create index events_category on postrider.events (left(stream, strpos(stream, '/')), position);

-- These events may have fields that a program has removed since.
insert into postrider.items (kind, key, version, data)
select 'postrider.unchecked_events', '', 1, convert_to(position::text, 'UTF8')
from postrider.events order by position desc limit 1;

-- Only Rust can compute the index keys of the stored tasks and sagas. A store does that before it opens, while this item exists.
insert into postrider.items (kind, key, version, data)
select 'postrider.upgrade', '', 1, ''
where exists (select from postrider.items where kind in ('postrider.task', 'saga', 'finished_saga', 'postrider.saga_trace'));

-- An instance of 0.1 checks the version of the tables only at its start. It takes this code for an outage, and keeps its
-- messages.
--
-- Each connection of Postrider turns sequential scans off, and so does `commit_all` in the transaction of a user. Hand-written
-- SQL leaves them on, and is ignored. The server would parse a trigger's `when` again for each statement, which is slower.
create function postrider.refuse_old_writer() returns trigger language plpgsql as $$
begin
    if current_setting('postrider.store_format', true) is distinct from '7' and current_setting('enable_seqscan') = 'off' then
        raise object_not_in_prerequisite_state using
            message = 'This store was migrated to Postrider 0.2, and refuses instances of 0.1. Stop this one, and update its program',
            hint = 'SQL of your own needs enable_seqscan = on.';
    end if;
    return null;
end $$;

create trigger refuse_old_writer before insert or update or delete on postrider.events
for each statement execute function postrider.refuse_old_writer();

create trigger refuse_old_writer before insert or update or delete on postrider.journal
for each statement execute function postrider.refuse_old_writer();

create trigger refuse_old_writer before insert or update or delete on postrider.items
for each statement execute function postrider.refuse_old_writer();

create trigger refuse_old_writer before insert or update or delete on postrider.outbox
for each statement execute function postrider.refuse_old_writer();

-- Only instances of 0.1 call it with these parameters. Without it, they would fail for a missing function, and not say why.
create or replace function postrider.commit_group(
    awaited text, wait_ms int, locked_keys text[],
    expected_streams text[], expected_versions bigint[],
    event_streams text[], event_versions bigint[], event_ids uuid[], event_types text[], event_type_versions bigint[],
    event_times timestamptz[], event_data bytea[],
    continued_journals text[], continued_numbers bigint[],
    entry_journals text[], entry_numbers bigint[], entry_data bytea[],
    deleted_journals text[],
    item_actions text[], item_kinds text[], item_keys text[], item_versions bigint[], item_data bytea[],
    item_dues timestamptz[], item_owners uuid[], item_tenants text[], item_lanes text[],
    message_keys text[], message_data bytea[], message_tenants text[],
    published bigint[]
) returns text[] language plpgsql as $$
begin
    delete from postrider.outbox where false; -- Runs the trigger.
    return null;
end $$;

-- Applies the events, journal entries and items of one set of changes. Returns the reason if it conflicts with earlier
-- changes. If some of it was written before, it fails with the code PR409 instead, so that the transaction is rolled back.
create or replace function postrider.apply(changes jsonb) returns text language plpgsql as $$
declare
    conflict text;
    written boolean := false;
    change jsonb;
    expected text;
    bytes bytea;
    keys bytea[];
    list text; -- a stream or journal
    next bigint; -- a number in it
    newest bigint; -- the highest position of all events
    placed bigint;
begin
    -- The loops use no index into their lists, because each turn would then copy the whole list.
    <<changes>>
    begin
        for change in select jsonb_array_elements(changes->'expected_streams') loop
            next := 1 + coalesce((
                select version from postrider.events where stream = change->>0 order by version desc limit 1), 0);
            if next <> 1 + (change->>1)::bigint then
                conflict := format('the stream %L is at version %s, not %s', change->>0, next - 1, change->>1);
                exit changes;
            end if;
        end loop;

        for change in select jsonb_array_elements(changes->'expected_items') loop
            perform from postrider.items item
            where item.kind = change->>'kind' and item.key = change->>'key' and item.version = (change->>'version')::bigint
            for share;
            if not found then
                conflict := format('the item %L of the kind %L is not at version %s', change->>'key', change->>'kind',
                    change->>'version');
                exit changes;
            end if;
        end loop;

        for change in select jsonb_array_elements(changes->'events') loop
            list := change->>'stream';
            next := change->>'version';
            bytes := decode(change->>'data', 'base64');
            newest := coalesce((select max(position) from postrider.events), 0);
            insert into postrider.events (stream, version, id, type, type_version, time, data, origin)
            select list, next, (change->>'id')::uuid, change->>'type', (change->>'type_version')::bigint,
                (change->>'time')::timestamptz, bytes, decode(change->>'origin', 'base64')
            where next = 1 or exists (
                select from postrider.events last where last.stream = list and last.version = next - 1)
            on conflict do nothing
            returning position into placed;
            -- The sequence can be behind, as after logical replication, and the user of the store may not set it. No projection
            -- would see an event behind a newer one.
            if not found or placed <= newest then
                delete from postrider.events where position = placed;
                insert into postrider.events (position, stream, version, id, type, type_version, time, data, origin)
                overriding system value
                select newest + 1, list, next, (change->>'id')::uuid, change->>'type', (change->>'type_version')::bigint,
                    (change->>'time')::timestamptz, bytes, decode(change->>'origin', 'base64')
                where next = 1 or exists (
                    select from postrider.events last where last.stream = list and last.version = next - 1)
                on conflict do nothing;
            end if;
            if not found then
                conflict := format('the next event of the stream %L has not the version %s', list, next);
                exit changes;
            end if;
            written := true;
        end loop;

        for list in select jsonb_array_elements_text(changes->'erased_streams') loop
            delete from postrider.events where stream = list;
            written := written or found;
        end loop;

        for change in select jsonb_array_elements(changes->'appends') loop
            list := change->>'journal';
            next := change->>'number';
            bytes := decode(change->>'data', 'base64');
            insert into postrider.journal (name, number, data)
            select list, next, bytes
            where next = 1 or exists (
                -- The lock makes a concurrent deletion of the journal wait.
                select from postrider.journal last where last.name = list and last.number = next - 1 for key share)
            on conflict do nothing;
            if not found then
                conflict := format('the next entry of the journal %L is not %s', list, next);
                exit changes;
            end if;
            written := true;
        end loop;

        for list in select jsonb_array_elements_text(changes->'deleted_journals') loop
            -- Again for entries that another transaction appended while this one waited for it.
            loop
                delete from postrider.journal where name = list;
                exit when not found;
                written := true;
            end loop;
        end loop;

        for change in select jsonb_array_elements(changes->'items') loop
            keys := array[decode(change->>'key1', 'base64'), decode(change->>'key2', 'base64'),
                decode(change->>'key3', 'base64'), decode(change->>'key4', 'base64'),
                decode(change->>'key5', 'base64')];
            expected := change->>'expected';
            bytes := decode(change->>'data', 'base64');
            if expected = 'absent' then
                -- Also if the item is to be deleted, because only an insertion excludes concurrent ones.
                insert into postrider.items (kind, key, version, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
                values (change->>'kind', change->>'key', 1, coalesce(bytes, ''), (change->>'due')::timestamptz,
                    (change->>'owner')::uuid, coalesce(change->>'tenant', ''), coalesce(change->>'lane', ''),
                    keys[1], keys[2], keys[3], keys[4], keys[5])
                on conflict do nothing;
            elsif bytes is null then
                delete from postrider.items item
                where item.kind = change->>'kind' and item.key = change->>'key'
                    and (expected is null or item.version = expected::bigint);
            elsif expected is null then
                insert into postrider.items as item (kind, key, version, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
                values (change->>'kind', change->>'key', 1, bytes, (change->>'due')::timestamptz,
                    (change->>'owner')::uuid, coalesce(change->>'tenant', ''), coalesce(change->>'lane', ''),
                    keys[1], keys[2], keys[3], keys[4], keys[5])
                on conflict (kind, key) do update
                set version = item.version + 1, data = excluded.data, due = excluded.due, owner = excluded.owner,
                    tenant = coalesce(change->>'tenant', item.tenant), lane = coalesce(change->>'lane', item.lane),
                    key1 = keys[1], key2 = keys[2], key3 = keys[3], key4 = keys[4], key5 = keys[5];
            else
                update postrider.items item
                set version = item.version + 1, data = bytes, due = (change->>'due')::timestamptz,
                    owner = (change->>'owner')::uuid,
                    tenant = coalesce(change->>'tenant', item.tenant), lane = coalesce(change->>'lane', item.lane),
                    key1 = keys[1], key2 = keys[2], key3 = keys[3], key4 = keys[4], key5 = keys[5]
                where item.kind = change->>'kind' and item.key = change->>'key' and item.version = expected::bigint;
            end if;
            if expected is not null and not found then
                conflict := format('the item %L of the kind %L is not %s', change->>'key', change->>'kind',
                    case expected when 'absent' then expected else 'at version ' || expected end);
                exit changes;
            end if;
            if expected = 'absent' and bytes is null then
                delete from postrider.items item where item.kind = change->>'kind' and item.key = change->>'key';
            end if;
            written := true;
        end loop;
        return null;
    end;
    if written then
        raise exception using errcode = 'PR409', message = conflict;
    end if;
    return conflict;
end $$;

-- Commits a group with one statement for each kind of change. The arrays are the columns of the changes, whose order must
-- not matter. Returns no locks after success. Otherwise it changes nothing, and returns the result of `lock_group`, or null
-- for a conflict or a locked row.
create function postrider.commit_group(
    awaited text, wait_ms int, locked_keys text[],
    expected_streams text[], expected_versions bigint[],
    required_kinds text[], required_keys text[], required_versions bigint[],
    event_streams text[], event_versions bigint[], event_ids uuid[], event_types text[], event_type_versions bigint[],
    event_times timestamptz[], event_data bytea[], event_origins bytea[],
    continued_journals text[], continued_numbers bigint[],
    entry_journals text[], entry_numbers bigint[], entry_data bytea[],
    deleted_journals text[],
    item_actions text[], item_kinds text[], item_keys text[], item_versions bigint[], item_data bytea[],
    item_dues timestamptz[], item_owners uuid[], item_tenants text[], item_lanes text[],
    item_keys1 bytea[], item_keys2 bytea[], item_keys3 bytea[], item_keys4 bytea[], item_keys5 bytea[],
    message_keys text[], message_data bytea[], message_tenants text[],
    published bigint[]
) returns text[] language plpgsql set lock_timeout = '10ms' as $$
declare
    held text[];
    count bigint;
    i int;
    has_many_keys boolean;
    is_behind boolean;
begin
    if awaited is not null or cardinality(locked_keys) > 0 or cardinality(expected_streams) > 0 then
        held := postrider.lock_group(awaited, wait_ms, locked_keys, cardinality(expected_streams) > 0);
        if cardinality(held) > 0 then
            return held;
        end if;
    end if;
    if cardinality(locked_keys) > 0 then
        -- See `commit_all`.
        begin
            has_many_keys := not pg_try_advisory_xact_lock(hashtext('postrider'), 0);
            raise sqlstate 'PR000';
        exception when sqlstate 'PR000' then
        end;
        if has_many_keys then
            return null;
        end if;
    end if;

    if cardinality(required_keys) > 0 then
        perform from (select unnest(required_kinds) as kind, unnest(required_keys) as key, unnest(required_versions) as version) required
        where not exists (
            select from postrider.items item
            where item.kind = required.kind and item.key = required.key and item.version = required.version for share);
        if found then
            return null;
        end if;
    end if;

    if cardinality(expected_streams) > 0 then
        perform from (select unnest(expected_streams) as stream, unnest(expected_versions) as version) expected
        where expected.version <> coalesce((
            select last.version from postrider.events last where last.stream = expected.stream
            order by last.version desc limit 1), 0);
        if found then
            return null;
        end if;
        -- The subquery does not see the new rows.
        with new as (
            insert into postrider.events (stream, version, id, type, type_version, time, data, origin)
            select unnest(event_streams), unnest(event_versions), unnest(event_ids), unnest(event_types),
                unnest(event_type_versions), unnest(event_times), unnest(event_data), unnest(event_origins)
            returning position
        )
        select min(position) <= (select max(position) from postrider.events) into is_behind from new;
        if is_behind then
            raise sqlstate 'PR409'; -- `apply` places them.
        end if;
    end if;

    if cardinality(continued_journals) > 0 then
        -- The lock makes a concurrent deletion of the journal wait.
        perform from (select unnest(continued_journals) as name, unnest(continued_numbers) as number) continued
        where not exists (
            select from postrider.journal last where last.name = continued.name and last.number = continued.number
            for key share);
        if found then
            raise sqlstate 'PR409';
        end if;
    end if;
    if cardinality(entry_journals) > 0 then
        insert into postrider.journal (name, number, data)
        select unnest(entry_journals), unnest(entry_numbers), unnest(entry_data);
    end if;
    -- Again for entries that another transaction appended while this one waited for it.
    while cardinality(deleted_journals) > 0 loop
        delete from postrider.journal where name = any (deleted_journals);
        exit when not found;
    end loop;

    if 'create' = any (item_actions) then
        insert into postrider.items (kind, key, version, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
        select kind, key, 1, data, due, owner, coalesce(tenant, ''), coalesce(lane, ''), key1, key2, key3, key4, key5
        from (
            select unnest(item_actions), unnest(item_kinds), unnest(item_keys), unnest(item_data), unnest(item_dues),
                unnest(item_owners), unnest(item_tenants), unnest(item_lanes),
                unnest(item_keys1), unnest(item_keys2), unnest(item_keys3), unnest(item_keys4), unnest(item_keys5)
        ) change(action, kind, key, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
        where action = 'create';
    end if;
    if 'put' = any (item_actions) then
        insert into postrider.items as item (kind, key, version, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
        select kind, key, 1, data, due, owner, coalesce(tenant, ''), coalesce(lane, ''), key1, key2, key3, key4, key5
        from (
            select unnest(item_actions), unnest(item_kinds), unnest(item_keys), unnest(item_data), unnest(item_dues),
                unnest(item_owners), unnest(item_tenants), unnest(item_lanes),
                unnest(item_keys1), unnest(item_keys2), unnest(item_keys3), unnest(item_keys4), unnest(item_keys5)
        ) change(action, kind, key, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
        where action = 'put'
        on conflict (kind, key) do update
        set version = item.version + 1, data = excluded.data, due = excluded.due, owner = excluded.owner,
            tenant = case when excluded.tenant || excluded.lane = '' then item.tenant else excluded.tenant end,
            lane = case when excluded.tenant || excluded.lane = '' then item.lane else excluded.lane end,
            key1 = excluded.key1, key2 = excluded.key2, key3 = excluded.key3, key4 = excluded.key4, key5 = excluded.key5;
    end if;
    -- The subqueries find each row by its key. A join could be planned for a small table, and later read all of a large one.
    if 'update' = any (item_actions) then
        update postrider.items item
        set version = item.version + 1, data = change.data, due = change.due, owner = change.owner,
            tenant = coalesce(change.tenant, item.tenant), lane = coalesce(change.lane, item.lane),
            key1 = change.key1, key2 = change.key2, key3 = change.key3, key4 = change.key4, key5 = change.key5
        from (
            select unnest(item_actions), unnest(item_kinds), unnest(item_keys), unnest(item_versions), unnest(item_data),
                unnest(item_dues), unnest(item_owners), unnest(item_tenants), unnest(item_lanes),
                unnest(item_keys1), unnest(item_keys2), unnest(item_keys3), unnest(item_keys4), unnest(item_keys5)
        ) change(action, kind, key, version, data, due, owner, tenant, lane, key1, key2, key3, key4, key5)
        where change.action = 'update' and item.version = change.version and item.ctid = (
            select old.ctid from postrider.items old where old.kind = change.kind and old.key = change.key);
        get diagnostics count = row_count;
        if count <> cardinality(array_positions(item_actions, 'update')) then
            raise sqlstate 'PR409';
        end if;
    end if;
    if 'delete' = any (item_actions) then
        delete from postrider.items item
        using (
            select unnest(item_actions), unnest(item_kinds), unnest(item_keys), unnest(item_versions)
        ) change(action, kind, key, version)
        where change.action = 'delete' and item.version = change.version and item.ctid = (
            select old.ctid from postrider.items old where old.kind = change.kind and old.key = change.key);
        get diagnostics count = row_count;
        if count <> cardinality(array_positions(item_actions, 'delete')) then
            raise sqlstate 'PR409';
        end if;
    end if;
    -- These have no expected count that would reveal a row that another transaction has just moved.
    foreach i in array array_positions(item_actions, 'discard') loop
        delete from postrider.items where kind = item_kinds[i] and key = item_keys[i];
    end loop;

    if cardinality(message_keys) > 0 then
        insert into postrider.outbox (key, data, tenant)
        select unnest(message_keys), unnest(message_data), unnest(message_tenants);
    end if;
    if cardinality(published) > 0 then
        delete from postrider.outbox where id = any (published);
    end if;
    return '{}';
exception when sqlstate 'PR409' or unique_violation or lock_not_available then
    return null;
end $$;

-- Returns the positions of the events that no queue of the broker in this database would get, and that have no earlier message in the
-- outbox. `exchanges` is null for other messages. If it returns any, no binding is added until the transaction ends, so a program
-- that subscribes and then reads the store misses nothing.
create function postrider.unwanted_events(keys text[], exchanges text[], routing_keys text[]) returns int[]
language plpgsql set lock_timeout = '10ms' as $$
declare
    broker constant text := 'postrider' || '_broker';
    address record;
    is_unwanted boolean;
    unwanted int[] := '{}';
begin
    execute format('lock table %I.bindings in share mode nowait', broker);
    for address in
        select exchange, routing_key, array_agg(n::int) as positions
        from unnest(keys, exchanges, routing_keys) with ordinality as event (key, exchange, routing_key, n)
        where exchange is not null
            and (select id from postrider.outbox earlier where earlier.key = event.key order by key, id limit 1) is null
        group by exchange, routing_key
    loop
        -- A relay declares a missing exchange again.
        execute format('select cardinality(%1$I.route($1, $2, null)) = 0 from %1$I.exchanges where name = $1', broker)
        into is_unwanted using address.exchange, address.routing_key;
        if is_unwanted then
            unwanted := unwanted || address.positions;
        end if;
    end loop;
    if unwanted = '{}' then
        raise sqlstate 'PR000'; -- Frees the lock.
    end if;
    return unwanted;
exception when others then
    -- A locked or missing broker must not stop the commit.
    return '{}';
end $$;

-- Applies changes as a part of the caller's transaction. Fails with the code PR409 if they conflict with earlier
-- changes.
create or replace function postrider.commit(changes jsonb) returns void language plpgsql as $$
declare
    conflict text;
begin
    -- The connection is the user's, so the format comes with the changes.
    perform set_config('postrider.store_format', coalesce(changes->>'format', ''), true);
    -- Some pools leave a dropped transaction open, and it would keep the lock of all events, or that of a handler's reply.
    if (changes @? '$.events[*]' or changes @? '$.expected_streams[*]' or changes @? '$.erased_streams[*]'
        or changes @? '$.items[*] ? (@.kind == "postrider.step_result"
            || (@.kind == "idempotency_key" || @.kind == "postrider.task") && @.expected.type() == "number")')
        and current_setting('idle_in_transaction_session_timeout') = '0'
    then
        perform set_config('idle_in_transaction_session_timeout', '15s', true);
    end if;
    conflict := (postrider.commit_all(jsonb_build_array(changes)))[1];
    if conflict is not null then
        raise exception using errcode = 'PR409', message = conflict;
    end if;
end $$;

insert into postrider.migrations (version) values (3);
