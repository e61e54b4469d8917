use std::{
    fs::{self, File},
    io::Cursor,
    path::Path,
    process::Command,
    time::{Duration, SystemTime},
};

use postrider_core::ErrorKind;
use postrider_patterns::{ContentHash, Incoming, Outgoing, StreamError};

use crate::{
    streams::{
        CHUNK, Directory, SERVICE, limited, new_receiver, new_sender, payload, start_partially,
        wait_for_bytes,
    },
    support::{Fault, HOUR, SECOND, TIMEOUT, World, in_time, tests},
};

tests! {
    any_broker:
        receives_a_file_atomically,
        receiver_deletes_old_partial_files_at_start,
        abort_deletes_the_partial_file,
        restarted_receiver_resumes_its_file,
        changed_partial_file_is_received_again,
        rejects_a_second_transfer_of_the_same_stream,
        unwritable_path_is_an_internal_error,
        accepts_file_names_up_to_the_maximum_length,
        does_not_replace_a_pipe;
    in_memory:
        received_file_is_not_deleted_as_partial,
        partial_file_is_kept_during_an_alarm;
    in_real_time:
        sends_only_regular_files;
}

/// Larger than the interval at which the receiver records its progress, 8 MiB.
const HALF: usize = 12 * 1024 * 1024;

async fn receives_a_file_atomically(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let (receiver, _saves) = directory.start_saver(&receiving).await;
    let (sender, source) = (new_sender(&sending).await, directory.path().join("source"));
    // The second file replaces the first.
    for length in [0, 1_000_000] {
        let body = payload(length, 1);
        fs::write(&source, &body).unwrap();
        let outgoing = Outgoing::file(&source).await.unwrap();
        let receipt = sender.send(SERVICE, outgoing).await.unwrap();
        assert_eq!(receipt.hash, ContentHash::of(&body));
        assert!(fs::read(directory.target()).unwrap() == body);
        assert_eq!(directory.files(), ["film.mp4", "source"]);
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            let mode = fs::metadata(directory.target()).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
    }
    receiver.stop(TIMEOUT).await;
}

async fn receiver_deletes_old_partial_files_at_start(world: &World) {
    let (transport, directory) = (world.transport().await, Directory::new());
    let now = SystemTime::from(transport.env().timestamp());
    let id = transport.env().new_id();
    for (name, age) in [("old", 2 * HOUR), ("new", HOUR / 2)] {
        let file = directory.path().join(format!(".postrider-{id}-{name}.part"));
        File::create(file).unwrap().set_modified(now - age).unwrap();
    }
    let receiver = || new_receiver().on(|_, _| async { Ok(()) });
    let running = receiver().sweep(directory.path(), HOUR).start(&transport).await.unwrap();
    assert_eq!(directory.files(), [format!(".postrider-{id}-new.part")]);
    running.stop(TIMEOUT).await;
    let missing = receiver().sweep(directory.path().join("missing"), HOUR).start(&transport).await;
    assert_eq!(missing.unwrap_err().kind(), ErrorKind::Invalid);
}

async fn abort_deletes_the_partial_file(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let (receiver, mut saves) = directory.start_saver(&receiving).await;
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF, 1));
    let (transfer, _limit) = start_partially(&sender, &body, HALF, Outgoing::seekable).await;
    let mut progress = in_time(saves.recv()).await.unwrap();
    wait_for_bytes(&mut progress, HALF as u64).await;
    // The partial file and its progress.
    assert_eq!(directory.files().len(), 2, "{:?}", directory.files());
    transfer.abort("no");
    while in_time(progress.changed()).await.is_ok() {}
    assert_eq!(receiver.stop(TIMEOUT).await.still_running, 0);
    assert_eq!(directory.files(), [""; 0]);
}

async fn restarted_receiver_resumes_its_file(world: &World) {
    restart_receiver(world, |_| {}, true).await;
}

async fn changed_partial_file_is_received_again(world: &World) {
    let change = |file: &Path| {
        let mut bytes = fs::read(file).unwrap();
        bytes[1_000] ^= 1;
        fs::write(file, bytes).unwrap();
    };
    restart_receiver(world, change, false).await;
}

/// Restarts the receiver of half a file, after `change` has changed the partial file.
async fn restart_receiver(world: &World, change: fn(&Path), resumes: bool) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let (receiver, mut saves) = directory.start_saver(&receiving).await;
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF + 5, 2));
    let (mut transfer, limit) = start_partially(&sender, &body, HALF, Outgoing::seekable).await;
    wait_for_bytes(&mut in_time(saves.recv()).await.unwrap(), HALF as u64).await;
    assert_eq!(receiver.stop(Duration::ZERO).await.released, 1);
    let (files, prefix) = (directory.files(), format!(".postrider-{}-", transfer.id()));
    assert!(files.len() == 2 && files.iter().all(|name| name.starts_with(&prefix)), "{files:?}");
    change(&directory.path().join(&files[0]));

    let (receiver, mut saves) = directory.start_saver(&world.transport().await).await;
    let mut progress = in_time(saves.recv()).await.unwrap();
    // The source cannot be read further yet.
    let resumed = *in_time(progress.wait_for(|progress| progress.bytes > 0)).await.unwrap();
    assert_eq!(resumed.resumed == 1, resumes);
    assert!(!resumes || resumed.bytes >= 8 * 1024 * 1024, "{resumed:?}");
    limit.set(u64::MAX);
    assert_eq!(in_time(transfer.finish()).await.unwrap().hash, ContentHash::of(&body));
    assert!(fs::read(directory.target()).unwrap() == body);
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), ["film.mp4"]);
}

async fn partial_file_is_kept_during_an_alarm(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let (receiver, mut saves) = directory.start_saver(&receiving).await;
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF, 2));
    let (mut transfer, limit) = start_partially(&sender, &body, HALF, Outgoing::seekable).await;
    wait_for_bytes(&mut in_time(saves.recv()).await.unwrap(), HALF as u64).await;
    world.begin(Fault::Alarm).await;
    // A frame is due every two seconds, so that the receiver waits for the broker.
    tokio::time::sleep(3 * SECOND).await;
    receiver.stop(Duration::ZERO).await;
    assert_eq!(directory.files().len(), 2, "{:?}", directory.files());

    world.end(Fault::Alarm).await;
    limit.set(u64::MAX);
    let (receiver, _saves) = directory.start_saver(&world.transport().await).await;
    assert_eq!(in_time(transfer.finish()).await.unwrap().hash, ContentHash::of(&body));
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), ["film.mp4"]);
}

async fn rejects_a_second_transfer_of_the_same_stream(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let (receiver, _saves) = directory.start_saver(&receiving).await;
    let (sender, body) = (new_sender(&sending).await, payload(60 * CHUNK, 2));
    let (mut first, limit) = start_partially(&sender, &body, 30 * CHUNK, Outgoing::seekable).await;
    let second = Outgoing::seekable(Cursor::new(body.clone())).with_id(first.id());
    assert!(matches!(sender.start(SERVICE, second), Err(StreamError::Busy(_))));
    limit.set(u64::MAX);
    in_time(first.finish()).await.unwrap();
    let other = Outgoing::seekable(Cursor::new(body.slice(..10)));
    in_time(sender.send(SERVICE, other)).await.unwrap();
    assert!(fs::read(directory.target()).unwrap() == body[..10]);
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), ["film.mp4"]);
}

async fn unwritable_path_is_an_internal_error(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let target = directory.path().join("missing").join("film.mp4");
    let receiver = new_receiver().on(move |incoming: Incoming, _| {
        let target = target.clone();
        async move {
            let saved = incoming.save_to(target).await;
            assert!(matches!(&saved, Err(StreamError::Io { .. })));
            saved?;
            Ok(())
        }
    });
    let receiver = receiver.start(&receiving).await.unwrap();
    let sender = new_sender(&sending).await;
    let sent = sender.send(SERVICE, Outgoing::seekable(Cursor::new("x"))).await;
    assert_eq!(sent.unwrap_err().code(), "INTERNAL");
    receiver.stop(TIMEOUT).await;

    // A directory at the path fails the transfer before the source is read.
    fs::create_dir(directory.target()).unwrap();
    let (receiver, _saves) = directory.start_saver(&receiving).await;
    let (source, _limit) = limited(payload(10 * CHUNK, 1));
    let sent = in_time(sender.send(SERVICE, Outgoing::seekable(source))).await;
    assert_eq!(sent.unwrap_err().code(), "INTERNAL");
    receiver.stop(TIMEOUT).await;
    assert_eq!(directory.files(), ["film.mp4"]);
}

async fn accepts_file_names_up_to_the_maximum_length(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let path = directory.path().to_owned();
    let receiver = new_receiver().on(move |incoming: Incoming, _| {
        let target = path.join(incoming.name().unwrap_or_default());
        async move { Ok(incoming.save_to(target).await.map(drop)?) }
    });
    let receiver = receiver.start(&receiving).await.unwrap();
    let (sender, body) = (new_sender(&sending).await, payload(2 * HALF, 3));
    let named =
        |length| Outgoing::seekable(Cursor::new(body.clone())).with_name("n".repeat(length));
    let error = in_time(sender.send(SERVICE, named(256))).await.unwrap_err();
    assert_eq!((error.code(), directory.files().len()), ("INTERNAL", 0));
    let receipt = in_time(sender.send(SERVICE, named(255))).await.unwrap();
    assert_eq!(receipt.hash, ContentHash::of(&body));
    assert_eq!(directory.files(), ["n".repeat(255)]);
    receiver.stop(TIMEOUT).await;
}

fn make_pipe(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
}

async fn does_not_replace_a_pipe(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    make_pipe(&directory.target());
    let (receiver, _saves) = directory.start_saver(&receiving).await;
    let sender = new_sender(&sending).await;
    let sent = in_time(sender.send(SERVICE, Outgoing::seekable(Cursor::new("x")))).await;
    assert_eq!(sent.unwrap_err().code(), "INTERNAL");
    receiver.stop(TIMEOUT).await;
    assert!(!fs::metadata(directory.target()).unwrap().is_file());
    assert_eq!(directory.files(), ["film.mp4"]);
}

async fn received_file_is_not_deleted_as_partial(world: &World) {
    let (sending, receiving) = (world.transport().await, world.transport().await);
    let directory = Directory::new();
    let receiver = || {
        let path = directory.path().to_owned();
        new_receiver().on(move |incoming: Incoming, _| {
            let target = path.join(incoming.file_name().unwrap());
            async move { Ok(incoming.save_to(target).await.map(drop)?) }
        })
    };
    let running = receiver().start(&receiving).await.unwrap();
    let name = format!("x.{}.part", sending.env().new_id());
    let outgoing = Outgoing::seekable(Cursor::new("precious")).with_name(name.clone());
    new_sender(&sending).await.send(SERVICE, outgoing).await.unwrap();
    running.stop(TIMEOUT).await;
    let file = File::options().write(true).open(directory.path().join(&name)).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let sweeping = receiver().sweep(directory.path(), Duration::ZERO);
    sweeping.start(&receiving).await.unwrap().stop(TIMEOUT).await;
    assert_eq!(directory.files(), [name]);
}

async fn sends_only_regular_files(_: &World) {
    let directory = Directory::new();
    let missing = directory.path().join("missing");
    for path in [directory.path(), &missing] {
        assert!(matches!(Outgoing::file(path).await, Err(StreamError::Io { .. })));
    }
    #[cfg(unix)]
    {
        make_pipe(&directory.target());
        for path in [&*directory.target(), Path::new("/dev/zero")] {
            let error = in_time(Outgoing::file(path)).await.unwrap_err();
            assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        }
    }
}
