-- Dead letters, with the headers of RabbitMQ.

create function postrider_broker.death_headers(headers jsonb, deaths jsonb, reason jsonb) returns jsonb
language plpgsql immutable as $$
declare
    history jsonb := (
        select jsonb_agg(jsonb_build_object('map', jsonb_build_array(
            jsonb_build_array('count', d -> 'count'),
            jsonb_build_array('reason', d -> 'reason'),
            jsonb_build_array('queue', d -> 'queue'),
            jsonb_build_array('time', jsonb_build_object('time', jsonb_build_array(d -> 'time', 0))),
            jsonb_build_array('exchange', d -> 'exchange'),
            jsonb_build_array('routing-keys', jsonb_build_array(d -> 'key'))
        ) || case when d ->> 'ttl' is null then '[]'
            else jsonb_build_array(jsonb_build_array('original-expiration', d ->> 'ttl')) end
        ) order by n)
        from jsonb_array_elements(deaths) with ordinality as list (d, n)
    );
begin
    return (
        select jsonb_agg(jsonb_build_array(name, value) order by place) from (
            -- Of two headers with one name, the one with the higher precedence stays.
            select distinct on (name) name, value, min(n) over (partition by name) as place from (
                select pair -> 0, pair -> 1, n, 1 from jsonb_array_elements(headers) with ordinality as old (pair, n)
                union all
                select to_jsonb(name), value, 1000000 + n, precedence from (values
                    ('x-death', history, 1, 2),
                    ('x-first-death-queue', deaths -> -1 -> 'queue', 2, 0),
                    ('x-first-death-reason', deaths -> -1 -> 'reason', 3, 0),
                    ('x-first-death-exchange', deaths -> -1 -> 'exchange', 4, 0),
                    ('x-last-death-queue', deaths -> 0 -> 'queue', 5, 2),
                    ('x-last-death-reason', deaths -> 0 -> 'reason', 6, 2),
                    ('x-last-death-exchange', deaths -> 0 -> 'exchange', 7, 2),
                    ('postrider-reason', reason, 8, 2)
                ) as added (name, value, n, precedence) where value is not null
            ) as candidates (name, value, n, precedence)
            order by name, precedence desc
        ) merged
    );
end $$;

-- Turns a message that the caller has locked into a dead letter, to be forwarded.
create function postrider_broker.bury(q postrider_broker.queues, place tid, cause text, reason jsonb default null)
returns void language plpgsql as $$
declare
    moment bigint := postrider_broker.clock();
    death jsonb := jsonb_build_object('queue', q.name, 'reason', cause);
    earlier jsonb;
    history jsonb;
    m record;
begin
    if q.dead_exchange is null then
        delete from postrider_broker.messages where ctid = place;
        return;
    end if;
    select exchange, key, ttl, deaths into m from postrider_broker.messages where ctid = place;
    select jsonb_agg(d) filter (where d @> death) -> 0, jsonb_agg(d order by n) filter (where not d @> death)
    into earlier, history from jsonb_array_elements(m.deaths) with ordinality as list (d, n);
    death := coalesce(earlier, death || jsonb_build_object('exchange', m.exchange, 'key', m.key, 'ttl', m.ttl))
        || jsonb_build_object('count', coalesce((earlier -> 'count')::bigint, 0) + 1, 'time', moment / 1000000);
    history := jsonb_build_array(death) || coalesce(history, '[]');
    update postrider_broker.messages set
        holder = -2, rank = moment, ttl = null, expires = null, deaths = history,
        exchange = q.dead_exchange, key = coalesce(q.dead_key, key),
        headers = postrider_broker.death_headers(headers, history, reason)
    where ctid = place;
end $$;

-- Whether a message has died in this queue before, and nobody has rejected it since.
create function postrider_broker.is_cycle(deaths jsonb, queue_name text) returns boolean language sql immutable as $$
    select coalesce((
        select d ->> 'reason' <> 'rejected' from jsonb_array_elements(deaths) with ordinality as list (d, n)
        where d ->> 'queue' = queue_name or d ->> 'reason' = 'rejected' order by n limit 1
    ), false)
$$;

-- Moves a batch of dead letters to their queues. Returns whether all of them have left, and there were any.
create function postrider_broker.forward(q postrider_broker.queues, depth int default 0) returns boolean
language plpgsql as $$
declare
    moment bigint := postrider_broker.clock();
    next_attempt bigint := moment + 1000000;
    batch postrider_broker.messages[];
    destination postrider_broker.queues;
    route record;
    offered int[];
    stored int[];
    refused int[] := '{}';
    letter postrider_broker.messages;
    have_left boolean := true;
    n int;
begin
    -- Dead letters can push out others in turn. The clean-up continues long chains.
    if q.dead_exchange is null or depth > 4 then
        return false;
    end if;
    with due as (
        select ctid, rank, id, octet_length(body) as size from postrider_broker.messages
        where queue = q.id and holder = -2 and rank <= moment order by rank, id limit 200 for update skip locked
    ), chosen as (
        select ctid, rank, id, sum(size) over (order by rank, id) - size as bytes_before from due
    ), postponed as (
        update postrider_broker.messages m set rank = next_attempt
        where ctid = any(array(select ctid from chosen where bytes_before < 8388608)) returning m
    )
    select array_agg(m order by array_position(array(select id from chosen order by rank, id), (m).id))
    into batch from postponed;
    if batch is null then
        return false;
    end if;
    for route in select * from postrider_broker.route_all(batch) loop
        select * into destination from postrider_broker.queues where id = route.queue_id;
        continue when not found or postrider_broker.has_expired(destination);
        offered := array(
            select p from unnest(route.positions) p
            where destination.id <> all(coalesce((batch[p]).copied_to, '{}'))
                and not postrider_broker.is_cycle((batch[p]).deaths, destination.name)
        );
        stored := postrider_broker.admit(destination, batch, offered);
        if postrider_broker.drop_head(destination) > 0 then
            perform postrider_broker.forward(destination, depth + 1);
        end if;
        refused := refused || array(select unnest(offered) except select unnest(stored));
        foreach n in array stored loop
            letter := batch[n];
            letter.copied_to := letter.copied_to || destination.id;
            batch[n] := letter;
        end loop;
        if stored <> '{}' then
            perform postrider_broker.wake(destination.id);
        end if;
    end loop;
    for p in 1 .. cardinality(batch) loop
        letter := batch[p];
        if q.keeps_dead_letters and (letter.copied_to is null or p = any(refused)) then
            have_left := false;
            update postrider_broker.messages set copied_to = letter.copied_to
            where queue = q.id and holder = -2 and rank = next_attempt and id = letter.id
                and copied_to is distinct from letter.copied_to;
        else
            delete from postrider_broker.messages
            where queue = q.id and holder = -2 and rank = next_attempt and id = letter.id;
        end if;
    end loop;
    return have_left;
end $$;

