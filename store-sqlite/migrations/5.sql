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

-- An erasure can have left the origins of its events, which have personal data. An origin is a MessagePack map that begins with
-- the 16 bytes of `event_id`.
delete from postrider_store_items
where kind = 'postrider.event_origin' and substr(data, 1, 12) = x'82a86576656e745f6964c410'
    and substr(data, 13, 16) not in (select id from postrider_store_events);

delete from postrider_store_items where kind = 'postrider.clock' and key = 'checked';

insert into postrider_migrations (version) values (5);
