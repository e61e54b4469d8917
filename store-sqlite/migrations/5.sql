-- An instance of 0.1 checks the version of the tables only at its start. New names keep a running one from all data.
alter table postrider_events rename to postrider_store_events;
alter table postrider_journal rename to postrider_store_journal;
alter table postrider_items rename to postrider_store_items;
alter table postrider_outbox rename to postrider_store_outbox;

-- Under the old names, each statement fails with the cause. That of `json_extract` is the only general error with a chosen
-- text. 0.1 takes such an error for an outage, and keeps its messages. After `raise`, it would dead-letter them.
create view postrider_items (
    rowid, position, stream, id, type, type_version, time, name, number, kind, key, version, data, due, owner, tenant, lane)
as select 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0
limit json_extract('{}', 'This store was migrated to Postrider 0.2, and refuses instances of 0.1. Stop this one, and update its program');
create view postrider_events as select * from postrider_items;
create view postrider_journal as select * from postrider_items;
create view postrider_outbox as select * from postrider_items;

-- For the writes that no read precedes.
create trigger postrider_events_delete instead of delete on postrider_events begin select * from postrider_items; end;
create trigger postrider_items_update instead of update on postrider_items begin select * from postrider_items; end;
create trigger postrider_journal_delete instead of delete on postrider_journal begin select * from postrider_items; end;
create trigger postrider_outbox_delete instead of delete on postrider_outbox begin select * from postrider_items; end;
create trigger postrider_outbox_insert instead of insert on postrider_outbox begin select * from postrider_items; end;

-- A stored wait for a task can lack the notice of that task's end. It is checked once.
update postrider_store_items set due = 0 where kind = 'postrider.saga_mail' and key glob 'task/*' and due is null;

-- These have read the status and the time from the bytes of a record.
drop index postrider_items_saga_group;
drop index postrider_items_task_status;
drop index postrider_items_task_newest;
drop index postrider_items_task_due;
drop index postrider_items_saga_newest;

-- The origin of an event was an item: a MessagePack map with the 16 bytes of `event_id`, and then `origin`. An erasure can have left
-- one without its event.
alter table postrider_store_events add column origin blob;
create index postrider_events_id on postrider_store_events (id);
update postrider_store_events set origin = substr(item.data, 36) from postrider_store_items item
where item.kind = 'postrider.event_origin' and substr(item.data, 1, 12) = x'82a86576656e745f6964c410'
    and id = substr(item.data, 13, 16);
drop index postrider_events_id;

-- The key of a task is due by itself, at the latest when no task can need it.
delete from postrider_store_items where kind in ('postrider.event_origin', 'postrider.task_key_end');
update postrider_store_items set kind = 'postrider.task_spare' where kind = 'postrider.task_key' and key glob '*.spare';

alter table postrider_store_items add column key1 blob;
alter table postrider_store_items add column key2 blob;
alter table postrider_store_items add column key3 blob;
alter table postrider_store_items add column key4 blob;
alter table postrider_store_items add column key5 blob;
create index postrider_items_key1 on postrider_store_items (kind, key1, key) where key1 is not null;
create index postrider_items_key2 on postrider_store_items (kind, key2, key) where key2 is not null;
create index postrider_items_key3 on postrider_store_items (kind, key3, key) where key3 is not null;
create index postrider_items_key4 on postrider_store_items (kind, key4, key) where key4 is not null;
create index postrider_items_key5 on postrider_store_items (kind, key5, key) where key5 is not null;
create index postrider_events_category on postrider_store_events (substr(stream, 1, instr(stream, '/')), position);

-- These events may have fields that a program has removed since.
insert into postrider_store_items (kind, key, version, data)
select 'postrider.unchecked_events', '', 1, cast(cast(position as text) as blob)
from postrider_store_events order by position desc limit 1;

-- Only Rust can compute the index keys of the stored tasks and sagas. A store does that before it opens, while this item exists.
insert into postrider_store_items (kind, key, version, data)
select 'postrider.upgrade', '', 1, x''
where exists (
    select 1 from postrider_store_items where kind in ('postrider.task', 'saga', 'finished_saga', 'postrider.saga_trace'));

delete from postrider_store_items where kind = 'postrider.clock' and key = 'checked';

insert into postrider_migrations (version) values (5);
