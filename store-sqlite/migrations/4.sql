-- Finds stored tasks and sagas without reading the others, whichever release has written them. Each entry slows its writer,
-- so the states that all work passes through have as few as possible.

-- The record of a task is a MessagePack map that begins with its status. x'737461747573' is `status`, and the first four
-- letters of the value follow: x'71756575' is `queu`, x'72756e6e' is `runn` and x'646f6e65' is `done`. They begin at byte 10,
-- except in the rare record with more than 15 fields.
create index postrider_items_task_status on postrider_items (substr(data, instr(data, x'737461747573') + 7, 4), key)
    where kind = 'postrider.task'
    and case substr(data, 10, 4) when x'71756575' then owner is null when x'646f6e65' then 0 else 1 end;

-- The time is `updated_at`, as text up to the seconds.
create index postrider_items_task_newest on postrider_items (
    substr(data, instr(data, x'737461747573') + 7, 4), substr(data, instr(data, x'5aaa757064617465645f6174') + 13, 19), key)
    where kind = 'postrider.task'
    and case substr(data, 10, 4) when x'71756575' then 0 when x'646f6e65' then 0 when x'72756e6e' then 0 else 1 end;

-- The owner stands for the queue of an unfinished task.
create index postrider_items_task_due on postrider_items (owner, due, key)
    where owner is not null and kind = 'postrider.task';

-- The state of a saga is JSON. x'66', x'75' and x'73' stand for the groups forward, undone and stuck. The time is `started_at`,
-- or `ended_at` of a finished saga. A saga with an owner changes at each step, and is found by the index of owners.
create index postrider_items_saga_newest on postrider_items (
    kind,
    case substr(data, instr(data, cast(',"status":"' as blob)) + 11, 7) when cast('complet' as blob) then x'66'
        when cast('running' as blob) then x'66' when cast('compens' as blob) then x'75' else x'73' end,
    ifnull(case kind when 'saga' then substr(data, instr(data, cast(',"started_at":' as blob)) + 14, 13)
        else substr(data, instr(data, cast(',"ended_at":' as blob)) + 12, 13) end, x''),
    key)
    where case kind when 'saga' then owner is null when 'finished_saga' then 1 else 0 end;

create index postrider_items_waiting on postrider_items (kind, tenant, lane)
    where owner is null
    and case kind when 'saga' then 1 when 'postrider.parked_task' then 1 when 'postrider.task_dispatch' then 1 else 0 end;

insert into postrider_migrations (version) values (-4);
