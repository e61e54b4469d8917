-- The parameters and the result are those of `take`, for a consumer that wants messages and settles none.
with c as (
    select it.* from postrider_broker.consumers it
    where id = $2 and session = $1 and pg_try_advisory_xact_lock_shared($1) is not null
        and exists (select from postrider_broker.intact_sessions where id = $1)
        and (select not (single_active or postrider_broker.is_limited(q)) from postrider_broker.queues q where id = it.queue)
    for no key update skip locked
), head as materialized (
    -- Delayed and dead messages come first, and need `take`. So does a second ready one.
    select array(
        select ctid from postrider_broker.messages where queue = c.queue and holder <= 0 order by holder, rank, id limit 2
    ) as places
    from c
    where case
        when not $10 or not exists (select from postrider_broker.consumers where queue = c.queue and id <> c.id) then true
        else (postrider_broker.share_of(row(c.id, c.session, c.queue, c.name, c.exclusive, c.prefetch, $7, c.cancelled), $8, $11)).share > 0
    end
), claimed as (
    update postrider_broker.messages set holder = $2, rank = 0, attempts = attempts + 1, claimed = postrider_broker.clock()
    where ctid = (
        select ctid from postrider_broker.messages
        where ctid = (select places[1] from head where cardinality(places) = 1) and holder = 0 and expires is null
        for update skip locked
    )
        -- Only for a row, because `take` needs the triggers.
        and postrider_broker.begin_batch() || set_config('synchronous_commit', 'off', true) is not null
    returning *
), counted as (
    insert into postrider_broker.usage (queue, writer, messages, bytes, delayed)
    select queue, pg_current_xact_id(), -1, -octet_length(body), 0 from claimed
), held as (
    update postrider_broker.consumers set held = $7 + 1 where id = $2 and exists (select from claimed)
)
select id, attempts, failures, first_failed, ttl, priority, exchange::text collate "default", key::text collate "default",
    properties::text, headers::text, body, claimed, null::bigint as more_in, null::boolean as leaves_some
from claimed
union all
select null, null, null, null, null, null, null, null, null, null, null, null, null, false from claimed
union all
select * from postrider_broker.take($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) where not exists (select from claimed)
