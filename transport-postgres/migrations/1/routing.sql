-- Finding the queues of a message.

-- What bindings can ask of headers: each name alone, and with its value.
create function postrider_broker.terms(headers jsonb) returns text[] language plpgsql immutable as $$
begin
    return array(select unnest(array[(pair -> 0)::text, pair::text]) from jsonb_array_elements(headers) pair);
end $$;

-- Returns each queue once. Without terms, it returns null if the route depends on headers.
create function postrider_broker.route(source text, routing_key text, terms text[]) returns bigint[]
language plpgsql stable as $$
declare
    -- The empty key has no words.
    words text collate "C" := case routing_key when '' then '' else '.' || routing_key end;
    sources text[] := array[source];
    visited int := 0;
    reached bigint[] := '{}';
    x postrider_broker.exchanges;
    queue_ids bigint[];
    targets text[];
begin
    if source = '' then
        return array(select id from postrider_broker.queues where name = routing_key);
    end if;
    while visited < cardinality(sources) loop
        visited := visited + 1;
        select * into x from postrider_broker.exchanges where name = sources[visited];
        continue when not found;
        if x.kind = 'headers' and terms is null then
            return null;
        end if;
        select array_agg(queue) filter (where queue is not null), array_agg(target) filter (where target is not null)
        into queue_ids, targets
        from (
            select queue, target from postrider_broker.bindings where exchange = x.name and exact_key = routing_key
            union all
            select queue, target from postrider_broker.bindings where exchange = x.name and exact_key is null and case
                when not starts_with(routing_key, prefix) then false
                when pattern is not null then words ~ pattern
                else coalesce(terms @> all_terms, terms && any_terms, true)
            end
        ) matching;
        reached := reached || queue_ids;
        if queue_ids is null and targets is null then
            targets := array[x.alternate];
        end if;
        if targets[1] is not null then
            sources := sources || array(select distinct t from unnest(targets) t where t <> all(sources));
        end if;
    end loop;
    if cardinality(reached) < 2 then
        return reached;
    end if;
    return array(select distinct unnest(reached));
end $$;

-- Returns the queues by ID, each with the positions of its messages in the batch. Routes each address once.
create function postrider_broker.route_all(batch postrider_broker.messages[])
returns table (queue_id bigint, positions int[]) language plpgsql stable as $$
begin
    return query
    with addresses as materialized (
        select m.exchange, m.key, array_agg(m.ordinality::int) as members,
            postrider_broker.route(m.exchange, m.key, null) as queue_ids
        from unnest(batch) with ordinality m group by m.exchange, m.key
    ), copies as (
        select n, unnest(coalesce(
            a.queue_ids, postrider_broker.route(a.exchange, a.key, postrider_broker.terms((batch[n]).headers))
        )) as queue
        from addresses a, unnest(a.members) n
    )
    select queue, array_agg(n order by n) from copies group by queue order by queue;
end $$;

