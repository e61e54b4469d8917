-- The function for users.

create function postrider_broker.new_id() returns text language sql as $$
    select (
        lpad(to_hex(postrider_broker.clock() / 1000), 12, '0') || '7'
        || substr(replace(gen_random_uuid()::text, '-', ''), 14)
    )::uuid::text
$$;

create function postrider_broker.wrapping_mul(a bigint, b numeric, plus int default 0) returns bigint
language sql immutable as $$
    select (mod(mod(a * b + plus, m) + m + half, m) - half)::bigint
    from (values (18446744073709551616, 9223372036854775808)) powers (m, half)
$$;

create function postrider_broker.shift_right(a bigint, bits int) returns bigint language sql immutable as $$
    select (a >> bits) & ((1::bigint << (64 - bits)) - 1)
$$;

-- The slot of the wire format, so that the events of a key reach one partition, whoever publishes them.
create function postrider_broker.key_slot(key text) returns int language plpgsql stable as $$
declare
    bytes bytea := convert_to(key, 'UTF8');
    hash bigint := x'cbf29ce484222325'::bigint;
    slot bigint;
    jump bigint := 0;
begin
    for n in 0 .. length(bytes) - 1 loop
        hash := postrider_broker.wrapping_mul(hash # get_byte(bytes, n), x'00000100000001b3'::bigint);
    end loop;
    hash := postrider_broker.wrapping_mul(hash # postrider_broker.shift_right(hash, 30), x'bf58476d1ce4e5b9'::bigint);
    hash := postrider_broker.wrapping_mul(hash # postrider_broker.shift_right(hash, 27), x'94d049bb133111eb'::bigint);
    hash := hash # postrider_broker.shift_right(hash, 31);
    while jump < 64 loop
        slot := jump;
        hash := postrider_broker.wrapping_mul(hash, 2862933555777941757, 1);
        jump := floor((slot + 1) * (2147483648::float8 / (postrider_broker.shift_right(hash, 33) + 1)));
    end loop;
    return slot;
end $$;

-- Submits a task to a queue, or publishes an event to an exchange, in the transaction of the caller. Returns the ID of
-- the message. The settings keep plans that were made for empty tables fast.
create function postrider_broker.publish(
    body jsonb,
    queue text default null,
    exchange text default null,
    routing_key text default null,
    type text default null,
    message_id text default null,
    correlation_id text default null,
    key text default null,
    priority int default null,
    delay interval default null,
    ttl interval default null,
    headers jsonb default null,
    notify boolean default false
) returns text language plpgsql
set enable_seqscan = off set enable_bitmapscan = off set enable_hashjoin = off set enable_mergejoin = off set jit = off
set plan_cache_mode = force_generic_plan
as $$
declare
    address text := coalesce(queue, routing_key, type);
    bytes bytea := convert_to(body::text, 'UTF8');
    max_size int := (select max_message_size from postrider_broker.settings);
    moment bigint := postrider_broker.clock();
    delay_ms numeric := ceil(extract(epoch from delay) * 1000);
    ttl_ms numeric := floor(extract(epoch from ttl) * 1000);
    mistake text;
    pairs jsonb;
    batch postrider_broker.messages[];
    q postrider_broker.queues;
    queue_ids bigint[];
begin
    -- A database with the encoding SQL_ASCII would store other bytes, and then fail to send them to any consumer.
    perform convert_to(concat_ws(' ', address, type, message_id, correlation_id, key, headers), 'UTF8');
    mistake := case
        when body is null then 'body is null'
        when (queue is null) = (exchange is null) or exchange = '' then 'name either a queue or an exchange'
        when queue is not null and routing_key is not null then 'routing_key needs an exchange'
        when address is null then 'an exchange needs a type or a routing_key'
        when address ~ E'[\r\n]' then 'the queue or routing key contains a line break'
        when greatest(octet_length(address), octet_length(type), octet_length(message_id), octet_length(correlation_id)) > 255
            then 'queue, routing_key, type, message_id and correlation_id can have at most 255 bytes'
        when priority not between 0 and 255 then 'priority must be from 0 to 255'
        when delay_ms not between 0 and 31622400000 then 'delay must be from 0 to 366 days'
        when ttl_ms not between 0 and 4294967295 then 'ttl must be from 0 to 49 days'
        when jsonb_typeof(headers) <> 'object' then 'headers must be an object'
        when coalesce(octet_length(headers::text), 0) + coalesce(octet_length(key), 0) > 60000
            then 'headers and key can have at most 60000 bytes'
    end;
    if mistake is null and exchange is not null and key is not null then
        headers := jsonb_build_object('postrider-key-slot', postrider_broker.key_slot(key)::text) || coalesce(headers, '{}');
    end if;
    if mistake is null and headers is not null then
        select jsonb_agg(jsonb_build_array(name, value)), min(case
            when octet_length(name) > 255 then 'the name of a header can have at most 255 bytes'
            when jsonb_typeof(value) not in ('string', 'boolean', 'null') and value::text !~ '^-?[0-9]{1,18}$'
                then format('the header %L must be a text, a whole number of up to 18 digits, a Boolean or null', name)
        end) into pairs, mistake from jsonb_each(headers) as header (name, value);
    end if;
    if mistake is not null then
        raise 'cannot publish: %', mistake using errcode = 'invalid_parameter_value';
    elsif octet_length(bytes) > max_size then
        raise 'cannot publish: the body has % bytes; the broker accepts at most %', octet_length(bytes), max_size
        using errcode = 'PR413';
    elsif exchange is not null
        and not exists (select from postrider_broker.exchanges x where x.name = exchange and not x.internal)
    then
        raise 'cannot publish: there is no exchange ''%'' for publishers', exchange
        using errcode = 'PR404', hint = 'Start a program that declares it.';
    end if;

    queue_ids := array(
        select id from postrider_broker.queues reached
        where id = any((select postrider_broker.route(coalesce(exchange, ''), address, postrider_broker.terms(pairs)))::bigint[])
            and not postrider_broker.has_expired(reached)
    );
    if queue is not null and queue_ids = '{}' then
        raise 'cannot publish: there is no queue ''%''', queue
        using errcode = 'PR404', hint = 'Start a worker, which declares it.';
    end if;
    message_id := coalesce(message_id, postrider_broker.new_id());
    batch := array[postrider_broker.new_message(
        coalesce(exchange, ''), address, priority, coalesce(delay_ms, 0)::bigint, ttl_ms::bigint,
        json_strip_nulls(json_build_object(
            'message_id', message_id, 'correlation_id', correlation_id, 'type', coalesce(type, address), 'key', key,
            'content_type', 'application/json', 'timestamp', json_build_array(moment / 1000000, moment % 1000000 * 1000)
        )),
        pairs, bytes
    )];
    -- The clean-up drops heads, because that could fail the transaction of the caller, or make it notify.
    for q in select * from postrider_broker.queues where id = any(queue_ids) loop
        if postrider_broker.admit(q, batch, '{1}') = '{}' then
            raise 'cannot publish: the queue ''%'' is full', q.name using errcode = 'PR429';
        elsif notify then
            perform postrider_broker.wake(q.id);
        end if;
    end loop;
    return message_id;
end $$;
