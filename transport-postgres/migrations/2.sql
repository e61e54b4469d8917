-- A copy of the tables has the sessions of the original, whose processes it must leave alone.

-- Ends the connections of a frozen or unreachable process, if they work on these tables. The server has one list of
-- processes for all databases, and a database has one set of advisory locks for all schemas.
create or replace function postrider_broker.disconnect(s postrider_broker.sessions) returns void language plpgsql as $$
declare
    this_database oid := (select oid from pg_database where datname = current_database());
    this_schema pg_namespace;
    pids int[];
begin
    select n.* into this_schema from pg_namespace n join pg_type t on t.typnamespace = n.oid where t.oid = pg_typeof(s);
    if s.backends is null then
        pids := array(
            select pid from pg_locks
            where locktype = 'advisory' and objsubid = 1 and (classid::bigint << 32 | objid::bigint) = s.id
                and database = this_database and pid <> pg_backend_pid()
        );
    else
        pids := array(
            select pid from pg_stat_activity
            where pid = any(s.backends) and backend_start <= s.started and datid = this_database and pid <> pg_backend_pid()
        );
    end if;
    -- The statements of a session name its schema. Without `track_activities`, only its locks show that.
    if exists (
        select from pg_stat_activity where pid = any(pids) and query ~ (' "?' || this_schema.nspname || '"?[.]')
    ) or exists (
        select from pg_locks join pg_class c on c.oid = relation where pid = any(pids) and c.relnamespace = this_schema.oid
    ) then
        perform pg_terminate_backend(pid) from unnest(pids) pid;
    end if;
exception when insufficient_privilege then
    -- Those of other users end by their TCP timeout.
    null;
end $$;

insert into postrider_broker.migrations (version) values (-2);
