-- The parameters are those of `send`, for one durable message to a queue, without a delay or a time to live. The result is `sent`.
with q as (
    select id, name, postrider_broker.rank_of(it, $3[1]::smallint) as rank from postrider_broker.queues it
    where name = $2[1] and expires is null and message_ttl is null and not postrider_broker.is_limited(it)
        and octet_length($8[1]) <= (select max_message_size from postrider_broker.settings)
), stored as (
    insert into postrider_broker.messages (queue, holder, rank, priority, exchange, key, properties, headers, body)
    select id, 0, rank, $3[1], '', $2[1], $6[1]::json, $7[1]::jsonb, $8[1] from q
    -- Only for a row, because `send` needs the triggers.
    where postrider_broker.begin_batch() is not null
), counted as (
    insert into postrider_broker.usage (queue, writer, messages, bytes, delayed)
    select id, pg_current_xact_id(), 1, octet_length($8[1]), 0 from q
), sent as (
    select 'stored' as outcome, '{1}'::int[] as positions, id as queue_id, name::text collate "default" as subject from q
    union all
    select * from postrider_broker.send($1, $2, $3, $4, $5, $6, $7, $8, $9) where not exists (select from q)
)
