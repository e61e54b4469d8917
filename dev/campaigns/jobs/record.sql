-- Each start of a handler. The times are taken in the handler, and `ended` is null if it was killed.
create table runs (
    number bigint generated always as identity primary key,
    task text not null,
    queue text not null,
    key text not null,
    program int not null,
    program_of_task int not null,
    -- Before this time the task or the process did not exist, so no limit has admitted the run yet.
    not_before timestamptz not null,
    started timestamptz not null,
    ended timestamptz
);
create index on runs (task);

-- The rows that handlers commit with their results. No constraint prevents a second one.
create table effects (run bigint not null);

-- Each commit of a tick. Handlers cannot count that, because a message may be delivered twice.
create table ticks (mark text not null);

create function record_tick() returns trigger language plpgsql as $$
begin
    insert into public.ticks select matched[1] from regexp_matches(encode(new.data, 'escape'), '(tick \d+ \w+ \d+);') matched;
    return null;
end $$;

create trigger record_tick after insert on postrider.outbox for each row execute function record_tick();
