-- Finds the sagas that are stuck or undone, whichever release has stored them. Other sagas have no entry.
create index postrider_items_saga_group on postrider_items (
    kind,
    ifnull(substr(data, instr(data, cast(',"status":"' as blob)) + 11, 7), x'') = cast('compens' as blob),
    key, tenant, lane)
    where (kind = 'saga' or kind = 'finished_saga')
    and ifnull(substr(data, instr(data, cast(',"status":"' as blob)) + 11, 7), x'')
        not in (cast('running' as blob), cast('complet' as blob));

insert into postrider_migrations (version) values (-3);
