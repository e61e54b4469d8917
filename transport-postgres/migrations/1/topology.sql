-- Queues, exchanges and bindings.

-- Changes of the topology, of consumers and of sessions take turns, so they cannot deadlock. Messages pass meanwhile.
create function postrider_broker.lock_topology() returns void language sql as $$
    select pg_advisory_xact_lock(hashtext('postrider_broker'), 2)
$$;

create function postrider_broker.check_session(session_id bigint) returns void language plpgsql as $$
begin
    if not exists (select from postrider_broker.intact_sessions where id = session_id) then
        raise 'the server has ended the session' using errcode = 'PR410';
    end if;
end $$;

-- Returns nulls for a missing queue, unless it is required.
create function postrider_broker.find_queue(session_id bigint, queue_name text, is_required boolean default false)
returns postrider_broker.queues language plpgsql as $$
declare
    q postrider_broker.queues;
begin
    select * into q from postrider_broker.queues where name = queue_name;
    if postrider_broker.has_expired(q) then
        perform postrider_broker.lock_topology();
        delete from postrider_broker.queues unused where id = q.id and postrider_broker.has_expired(unused);
        select * into q from postrider_broker.queues where name = queue_name;
    end if;
    if q.owner <> session_id then
        raise 'the queue ''%'' is exclusive to another connection', queue_name using errcode = 'PR423';
    elsif q.id is null and is_required then
        perform postrider_broker.check_session(session_id);
        raise 'there is no such queue; declare it first' using errcode = 'PR404';
    end if;
    return q;
end $$;

-- The clean-up removes the rest of a long queue.
create function postrider_broker.after_queue_deleted() returns trigger language plpgsql as $$
begin
    perform postrider_broker.begin_batch();
    delete from postrider_broker.messages where ctid = any(array(
        select ctid from postrider_broker.messages where queue = old.id limit 10000 for update skip locked
    ));
    perform postrider_broker.end_batch();
    perform pg_notify('postrider_broker', (-old.id)::text);
    return null;
end $$;
create trigger deleted after delete on postrider_broker.queues
for each row execute function postrider_broker.after_queue_deleted();

create function postrider_broker.after_binding_deleted() returns trigger language plpgsql as $$
begin
    delete from postrider_broker.exchanges where name = old.exchange and auto_delete
        and not exists (select from postrider_broker.bindings where exchange = old.exchange);
    return null;
end $$;
create trigger deleted after delete on postrider_broker.bindings
for each row execute function postrider_broker.after_binding_deleted();

-- A binding is an object with exchange, key, arguments, and the name of a queue or a target.
create function postrider_broker.find_binding(binding jsonb) returns bigint language plpgsql stable as $$
begin
    return (
        select id from (
            select * from postrider_broker.bindings
            where queue = (select id from postrider_broker.queues where name = binding ->> 'queue')
            union all
            select * from postrider_broker.bindings where target = binding ->> 'target'
            offset 0
        ) b where exchange = binding ->> 'exchange' and key = binding ->> 'key' and arguments = binding -> 'arguments'
    );
end $$;

create function postrider_broker.bind(session_id bigint, binding jsonb) returns void language plpgsql as $$
declare
    b postrider_broker.bindings;
    exchange_kind text := (select kind from postrider_broker.exchanges where name = binding ->> 'exchange');
    words text[] := string_to_array(binding ->> 'key', '.');
    rule text;
    terms text[];
begin
    b.queue := (postrider_broker.find_queue(session_id, binding ->> 'queue')).id;
    b.target := (select name from postrider_broker.exchanges where name = binding ->> 'target');
    if exchange_kind is null or b.queue is null and b.target is null then
        raise 'the queue or exchange of the binding does not exist; declare it too' using errcode = 'PR404';
    elsif postrider_broker.find_binding(binding) is not null then
        return;
    end if;
    if exchange_kind = 'topic' and words && '{*,#}' then
        b.prefix := array_to_string(words[:least(array_position(words, '*'), array_position(words, '#')) - 1], '.');
        b.pattern := '^' || (
            select string_agg(case word
                when '*' then '[.][^.]*'
                when '#' then '(?:[.].*)?'
                else '[.]' || regexp_replace(word, E'[][\\\\^$|?*+(){}]', E'\\\\\\&', 'g')
            end, '' order by n) from unnest(words) with ordinality as list (word, n)
        ) || '$';
    elsif exchange_kind in ('direct', 'topic') then
        b.exact_key := binding ->> 'key';
    elsif exchange_kind = 'headers' then
        rule := coalesce(
            (select pair ->> 1 from jsonb_array_elements(binding -> 'arguments') pair where pair ->> 0 = 'x-match'), 'all'
        );
        -- A null only asks for the name.
        terms := array(
            select case pair -> 1 when 'null' then (pair -> 0)::text else pair::text end
            from jsonb_array_elements(binding -> 'arguments') pair
            where pair ->> 0 <> 'x-match' and (rule like '%-with-x' or pair ->> 0 not like 'x-%')
        );
        if rule like 'all%' then
            b.all_terms := terms;
        else
            b.any_terms := terms;
        end if;
    end if;
    insert into postrider_broker.bindings
        (exchange, key, arguments, queue, target, exact_key, prefix, pattern, all_terms, any_terms)
    values (
        binding ->> 'exchange', binding ->> 'key', binding -> 'arguments', b.queue, b.target,
        b.exact_key, b.prefix, b.pattern, b.all_terms, b.any_terms
    );
end $$;

-- Returns the rows of those exchanges and queues that exist, by name, and for each binding whether it exists.
create function postrider_broker.inspect(session_id bigint, exchange_names text[], queue_names text[], bindings jsonb)
returns jsonb language plpgsql as $$
begin
    return jsonb_build_object(
        'exchanges', (select jsonb_object_agg(name, x) from postrider_broker.exchanges x where name = any(exchange_names)),
        'queues', (
            select jsonb_object_agg(q.name, q)
            from unnest(queue_names) wanted, postrider_broker.find_queue(session_id, wanted) q where q.id is not null
        ),
        'bindings', (
            select jsonb_agg(postrider_broker.find_binding(binding) is not null order by n)
            from jsonb_array_elements(bindings) with ordinality as list (binding, n)
        )
    );
end $$;

-- Creates all that is missing, or nothing. Exchanges and queues are objects with the names of their columns.
-- Returns the IDs of the queues.
create function postrider_broker.declare(session_id bigint, exchanges jsonb, queues jsonb, bindings jsonb)
returns bigint[] language plpgsql as $$
declare
    queue_ids bigint[] := '{}';
    wanted jsonb;
    x postrider_broker.exchanges;
    q postrider_broker.queues;
begin
    perform postrider_broker.lock_topology();
    perform postrider_broker.check_session(session_id);
    for wanted in select jsonb_array_elements(exchanges) loop
        select * into x from postrider_broker.exchanges where name = wanted ->> 'name';
        if not found then
            insert into postrider_broker.exchanges select * from jsonb_populate_record(x, wanted);
        elsif not to_jsonb(x) @> wanted then
            raise 'the exchange ''%'' exists with different arguments', x.name using errcode = 'PR409';
        end if;
    end loop;
    for wanted in select jsonb_array_elements(queues) loop
        q := postrider_broker.find_queue(session_id, wanted ->> 'name');
        if q.id is null then
            q := jsonb_populate_record(q, wanted);
            q.owner := case when q.exclusive then session_id end;
            q.used := postrider_broker.clock();
            insert into postrider_broker.queues overriding user value select q.* returning id into q.id;
        elsif not to_jsonb(q) @> wanted then
            raise 'the queue ''%'' exists with different arguments', q.name using errcode = 'PR409';
        elsif q.expires is not null then
            update postrider_broker.queues set used = postrider_broker.clock() where id = q.id;
        end if;
        queue_ids := queue_ids || q.id;
    end loop;
    for wanted in select jsonb_array_elements(bindings) loop
        perform postrider_broker.bind(session_id, wanted);
    end loop;
    return queue_ids;
end $$;

-- Returns the IDs of the deleted queues.
create function postrider_broker.remove(session_id bigint, exchange_names text[], queue_names text[], bindings jsonb)
returns bigint[] language plpgsql as $$
declare
    queue_ids bigint[];
begin
    perform postrider_broker.lock_topology();
    queue_ids := array(
        select q.id from unnest(queue_names) wanted, postrider_broker.find_queue(session_id, wanted) q
        where q.id is not null
    );
    delete from postrider_broker.bindings
    where id = any(array(select postrider_broker.find_binding(jsonb_array_elements(remove.bindings))));
    delete from postrider_broker.exchanges where name = any(exchange_names);
    delete from postrider_broker.queues where id = any(queue_ids);
    return queue_ids;
end $$;

-- Returns no row for a missing queue.
create function postrider_broker.queue_info(session_id bigint, queue_name text)
returns table (ready bigint, unsettled bigint, delayed bigint, consumers bigint) language plpgsql as $$
declare
    q postrider_broker.queues := postrider_broker.find_queue(session_id, queue_name);
begin
    if q.id is null then
        return;
    elsif postrider_broker.needs_tending(q.id, postrider_broker.clock()) or postrider_broker.may_overflow(q) then
        perform postrider_broker.skip_flush();
        perform postrider_broker.tend(q);
    end if;
    return query select
        greatest(sum(u.messages) - (
            select count(*) from postrider_broker.messages where queue = q.id and holder = -2 and postrider_broker.counts(q, -2)
        ), 0)::bigint,
        coalesce(c.held, 0), greatest(sum(u.delayed), 0)::bigint, c.active
    from (
        select sum(held) as held, count(*) filter (where not cancelled) as active
        from postrider_broker.consumers where queue = q.id
    ) c left join postrider_broker.usage u on u.queue = q.id group by c.held, c.active;
end $$;

-- Deletes a batch of the ready messages and kept dead letters up to an ID, or else up to the newest one.
create function postrider_broker.purge(session_id bigint, queue_name text, inout newest bigint, out purged bigint)
language plpgsql as $$
declare
    q postrider_broker.queues := postrider_broker.find_queue(session_id, queue_name, true);
    counted bigint;
    bytes bigint;
begin
    if newest is null then
        perform postrider_broker.tend(q);
        newest := (select max(id) from postrider_broker.messages where queue = q.id);
    end if;
    perform postrider_broker.begin_batch();
    with deleted as (
        delete from postrider_broker.messages where ctid = any(array(
            select ctid from postrider_broker.messages where queue = q.id and holder in (0, -2) and id <= newest
            limit 50000 for update skip locked
        )) returning postrider_broker.counts(q, holder) as counts, octet_length(body) as size
    )
    select count(*), count(*) filter (where counts), sum(size) filter (where counts) into purged, counted, bytes from deleted;
    perform postrider_broker.end_batch(q, -counted, -bytes);
end $$;

