-- Replaced functions call the new ones, so their users need these too, whatever the default privileges are.
do $$
declare
    it record;
begin
    for it in
        select added.oid::regprocedure as signature, case grantee when 0 then 'public' else grantee::regrole::text end as role
        from pg_namespace n
        join pg_proc model on model.pronamespace = n.oid and model.proname = 'wake'
        join pg_proc added on added.pronamespace = n.oid and added.proname in (
            'next_consumers', 'poll_messages', 'acknowledge', 'lock_head', 'put_back', 'release_unlocked',
            'try_lock_clean_up', 'occupied_queues', 'counted_queues', 'sweep_queue', 'delete_expired_queues',
            'release_orphans', 'recount', 'repair'
        ), aclexplode(coalesce(model.proacl, acldefault('f', model.proowner)))
        where n.nspname = 'postrider_broker'
    loop
        execute format('grant execute on function %s to %s', it.signature, it.role);
    end loop;
end $$;

insert into postrider_broker.migrations (version) values (-3);
