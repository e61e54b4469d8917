use std::path::PathBuf;

use tempfile::TempDir;

use super::*;
use crate::identity::beside;

fn database() -> (TempDir, PathBuf, Handle) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let mut handle = Handle::open_for_writing(&path).unwrap();
    write(&mut handle, "create table postrider_rows (data blob)").unwrap();
    write(&mut handle, INSERT).unwrap();
    (folder, path, handle)
}

const INSERT: &str = "insert into postrider_rows values (1)";

fn write(handle: &mut Handle, sql: &str) -> rusqlite::Result<()> {
    let _turn = handle.begin_writing(Duration::ZERO)?;
    handle.execute_batch(&format!("{sql}; commit"))
}

/// Counts the rows in a copy of the database without its log.
fn rows_in_file_alone(path: &Path) -> u32 {
    let copy = path.with_file_name("copy.db");
    fs::copy(path, &copy).unwrap();
    let sql = "select count(*) from postrider_rows";
    Connection::open(copy).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

#[test]
fn the_last_connection_leaves_only_the_database() {
    let (folder, path, handle) = database();
    handle.file().record_stall(chrono::DateTime::UNIX_EPOCH);
    let others = [(); 8].map(|()| Handle::open_for_writing(&path).unwrap());
    thread::scope(|scope| {
        for handle in others.into_iter().chain([handle]) {
            scope.spawn(|| drop(handle));
        }
    });
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
    assert_eq!(rows_in_file_alone(&path), 1);
}

#[test]
fn the_database_is_complete_although_a_connection_of_the_user_stays_open() {
    let (_folder, path, handle) = database();
    let user = Connection::open(&path).unwrap();
    user.execute(INSERT, []).unwrap();
    drop(handle);
    assert_eq!(rows_in_file_alone(&path), 2);
}

#[test]
fn commits_reach_the_drive_on_macos() {
    let (_folder, _, handle) = database();
    assert_eq!(handle.query_row("pragma fullfsync", [], |row| row.get(0)), Ok(true));
}

#[test]
fn the_log_shrinks_after_a_long_reader() {
    let (_folder, path, mut handle) = database();
    let log_bytes = || fs::metadata(beside(&path, "-wal")).unwrap().len();
    let reader = Connection::open(&path).unwrap();
    reader.execute_batch("begin; select count(*) from postrider_rows").unwrap();
    connection::set(&handle, "pragma synchronous = off").unwrap();
    write(
        &mut handle,
        &format!("insert into postrider_rows values (zeroblob({}))", log::MAX_BYTES),
    )
    .unwrap();
    handle.tend_log();
    assert!(log_bytes() > log::MAX_BYTES);
    drop(reader);
    handle.log_tended = Interval::default();
    handle.tend_log();
    assert_eq!(log_bytes(), 0);
}

#[cfg(unix)]
mod lost_files {
    use postrider_core::ErrorKind;

    use super::*;
    use crate::explain;

    #[test]
    fn nothing_is_confirmed_after_the_loss_of_any_of_the_three_files() {
        for (suffix, is_replaced) in [("", false), ("", true), ("-wal", false), ("-shm", true)] {
            let (_folder, path, mut handle) = database();
            let turn = handle.begin_writing(Duration::ZERO).unwrap();
            fs::remove_file(beside(&path, suffix)).unwrap();
            if is_replaced {
                fs::write(beside(&path, suffix), "").unwrap();
            }
            handle.execute_batch(&format!("{INSERT}; commit")).unwrap();
            drop(turn);
            let during = explain("commit", &handle.check_commit().unwrap_err());
            let later = explain("commit", &write(&mut handle, INSERT).unwrap_err());
            assert_eq!([during.kind(), later.kind()], [ErrorKind::Unknown, ErrorKind::Closed]);
            assert!(later.message().contains(&format!("shop.db{suffix}' was deleted")), "{later}");
            assert!(handle.check_before_reading().is_err());
        }
    }

    #[test]
    fn the_commits_in_a_deleted_log_are_saved() {
        let (_folder, path, handle) = database();
        for suffix in ["-wal", "-shm"] {
            fs::remove_file(beside(&path, suffix)).unwrap();
        }
        assert_eq!(Handle::open(&path).unwrap_err().kind(), ErrorKind::Closed);
        handle.check().unwrap_err();
        assert_eq!(rows_in_file_alone(&beside(&path, "-rescued")), 1);
        drop(handle);
        let refusal = Handle::open(&path).unwrap_err();
        assert!(refusal.message().contains("shop.db-rescued"), "{refusal}");
    }

    /// The log has a row before and a row after the snapshot of the returned reader. They are in different tables.
    fn log_with_reader(path: &Path, handle: &mut Handle) -> Connection {
        write(handle, "delete from postrider_rows; create table postrider_later (data)").unwrap();
        assert!(connection::truncate_log(handle.connection_mut()));
        write(handle, INSERT).unwrap();
        let reader = Connection::open(path).unwrap();
        reader.execute_batch("begin; select count(*) from postrider_rows").unwrap();
        write(handle, "insert into postrider_later values (1)").unwrap();
        reader
    }

    /// Follows the advice of the error.
    fn assert_is_saved(path: &Path) {
        for suffix in ["-wal", "-shm"] {
            let _may_be_missing = fs::remove_file(beside(path, suffix));
        }
        fs::rename(beside(path, "-rescued"), path).unwrap();
        let sql =
            "select (select count(*) from postrider_rows), (select count(*) from postrider_later),
            (select integrity_check from pragma_integrity_check)";
        let found = Handle::open(path).unwrap().query_row(sql, [], |row| row.try_into());
        assert_eq!(found, Ok((1, 1, "ok".to_owned())));
    }

    #[test]
    fn a_deleted_log_is_saved_beside_a_reader_that_never_ends() {
        use std::os::unix::fs::PermissionsExt;
        let mut meanwhile: Vec<fn(&Path, &Handle)> = vec![|_, _| {}, |path, _| {
            // As a connection that is opened after the deletion.
            fs::write(beside(path, "-wal"), "").unwrap();
        }];
        if cfg!(target_os = "linux") {
            // As another program, which moves the pages that the reader allows.
            meanwhile.push(|_, handle| assert!(log::checkpoint(handle).unwrap().is_some()));
        }
        for event in meanwhile {
            let (folder, path, mut handle) = database();
            let reader = log_with_reader(&path, &mut handle);
            fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();
            fs::remove_file(beside(&path, "-wal")).unwrap();
            event(&path, &handle);
            handle.check().unwrap_err();
            drop(handle);
            drop(reader);
            assert_is_saved(&path);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
            assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
        }
    }

    #[test]
    fn a_connection_that_reads_only_after_the_rescue_cannot_damage_the_copy() {
        let (_folder, path, mut handle) = database();
        drop(log_with_reader(&path, &mut handle));
        let idle = Connection::open(&path).unwrap();
        idle.execute_batch("pragma foreign_keys = on").unwrap();
        fs::remove_file(beside(&path, "-wal")).unwrap();
        drop(handle);
        let _may_fail = idle.execute_batch(&format!("{INSERT}; pragma wal_checkpoint(truncate)"));
        drop(idle);
        assert_is_saved(&path);
    }

    #[test]
    fn a_failed_rescue_changes_nothing_and_is_repeated() {
        let (_folder, path, mut handle) = database();
        drop(log_with_reader(&path, &mut handle));
        // It takes the place of the copy's folder.
        fs::write(beside(&path, "-rescue.tmp"), "").unwrap();
        let before = fs::read(&path).unwrap();
        fs::remove_file(beside(&path, "-wal")).unwrap();
        handle.check().unwrap_err();
        assert!(fs::read(&path).unwrap().eq(&before), "the file has changed");
        fs::remove_file(beside(&path, "-rescue.tmp")).unwrap();
        drop(handle);
        assert_is_saved(&path);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn other_connections_cannot_commit_to_a_deleted_log() {
        let (_folder, path, handle) = database();
        let user = Connection::open(&path).unwrap();
        user.execute(INSERT, []).unwrap();
        user.busy_timeout(Duration::ZERO).unwrap();
        fs::remove_file(beside(&path, "-wal")).unwrap();
        handle.check().unwrap_err();
        assert!(user.execute(INSERT, []).is_err_and(|error| is_locked(&error)));
        assert_eq!(rows_in_file_alone(&beside(&path, "-rescued")), 2);
    }

    #[test]
    fn an_old_log_does_not_damage_a_restored_database() {
        let (folder, path, mut handle) = database();
        let backup = folder.path().join("backup.db");
        handle.execute("vacuum into ?1", [backup.to_str()]).unwrap();
        // The clock of a file system can be too coarse to show the restore otherwise.
        let database = fs::File::options().write(true).open(&path).unwrap();
        database.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
        write(&mut handle, INSERT).unwrap();
        for suffix in ["-wal", "-shm"] {
            fs::remove_file(beside(&path, suffix)).unwrap();
        }
        fs::copy(&backup, &path).unwrap();
        drop(handle);
        assert_eq!(fs::read(&path).unwrap(), fs::read(&backup).unwrap());
    }
}
