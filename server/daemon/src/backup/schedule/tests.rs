//! Tests of the retention and the upload of scheduled backups.

use serde_json::json;

use super::*;
use crate::backup::s3::mock::{MockServer, Operation, Response, State};

fn series(directory: &Path, server: &str, cluster_id: &str) -> Series {
    Series {
        schedule: Schedule {
            bucket: None,
            directory: directory.to_owned(),
            interval: Duration::from_secs(3600),
            keep: 2,
            without_key: false,
        },
        server: server.to_owned(),
        cluster_id: cluster_id.to_owned(),
        store_space: StoreSpace::of(PathBuf::new()),
    }
}

fn at(hour: i64) -> Timestamp {
    Timestamp::from_second(hour * 3600).unwrap()
}

fn add(series: &Series, hour: i64) -> PathBuf {
    add_revision(series, hour, 1)
}

fn add_revision(series: &Series, hour: i64, revision: u64) -> PathBuf {
    let header = json!({
        "taken": "", "server": series.server, "revision": revision, "level": 1, "program": "", "cluster_cidr": "",
        "service_cidr": "", "cluster_domain": "", "cluster_dns": "", "scheduled_by": series.cluster_id,
    });
    let header = serde_json::from_value(header).unwrap();
    let write = |out: &mut dyn Write| super::super::file::write(&header, std::iter::empty(), out);
    series.add(at(hour), write).unwrap()
}

#[test]
fn retention_deletes_only_the_backups_of_this_server_and_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let notes = directory.path().join("s1-19690101T000000Z.backup");
    std::fs::write(&notes, "not a backup").unwrap();
    let foreign = [
        add(&series(directory.path(), "s1", "theirs"), 1),
        add(&series(directory.path(), "s1", ""), 0),
        add(&series(directory.path(), "s1-a", "ours"), 1),
        notes,
    ];
    assert_eq!(local.time_until_next(), Duration::ZERO);
    // Write three backups. The first has the same server name and time as a backup of another cluster in the same
    // directory, which must be neither overwritten nor deleted.
    let written = [1, 2, 3].map(|hour| add(&local, hour));
    assert_eq!(local.list().unwrap(), written[1..]);
    assert!(foreign.iter().all(|path| path.exists()));
    assert_eq!(Header::read(&foreign[0]).unwrap().scheduled_by, "theirs");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 6);
    assert!(local.time_until_next() > Duration::ZERO);
}

fn damage(backup: &Path) {
    let mut bytes = std::fs::read(backup).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(backup, bytes).unwrap();
}

#[test]
fn a_shortage_of_space_leaves_the_newest_intact_backup() {
    let directory = tempfile::tempdir().unwrap();
    let mut local = series(directory.path(), "s1", "ours");
    local.schedule.keep = 3;
    let written = [1, 2, 3].map(|hour| add(&local, hour));
    damage(&written[2]);

    local.store_space = StoreSpace::exhausted(directory.path());
    assert!(local.make_room().is_err());
    assert_eq!(local.list().unwrap(), written[1..2]);
}

#[tokio::test]
async fn a_damaged_backup_does_not_count_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let newest = add(&local, 1);
    let (last_backup, published) = watch::channel(None);
    assert!(local.resume(&last_backup).await > Duration::ZERO);
    assert!(last_backup.send_replace(None).is_some());

    damage(&newest);
    assert_eq!(local.resume(&last_backup).await, Duration::ZERO);
    assert!(published.borrow().is_none());
}

/// An hour in the year 2997.
const FUTURE: i64 = 9_000_000;

#[tokio::test]
async fn no_clock_changes_which_backups_are_kept_and_uploaded() {
    for hours in [
        [8, 9, 1],
        [1, FUTURE, 2],
        [FUTURE, 2, 1],
        [FUTURE + 1, FUTURE, 1],
    ] {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let server = MockServer::start(State::handle);
        let mut written = Vec::new();
        for (revision, hour) in (1..).zip(hours) {
            written.push(add_revision(&local, hour, revision));
            local.upload_newest(&server.bucket()).await.unwrap();
        }

        assert_eq!(local.list().unwrap(), written[1..]);
        let mut expected = [key(hours[1]), key(hours[2])];
        expected.sort();
        assert_eq!(keys(&server), expected);
    }
}

#[test]
fn a_file_from_the_future_neither_counts_nor_delays_the_next_backup() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let future = std::fs::File::open(add(&local, FUTURE)).unwrap();
    future
        .set_modified(SystemTime::now() + Duration::from_secs(86_400))
        .unwrap();
    assert!(local.newest_time().is_none());
    assert_eq!(local.time_until_next(), Duration::ZERO);

    let current = add(&local, 1);
    assert_eq!(local.list().unwrap().pop(), Some(current));
}

#[test]
fn the_time_of_a_backup_follows_a_correction_of_the_clock() {
    let ahead = BackupTime {
        wall_clock: SystemTime::now() + Duration::from_secs(86_400),
        monotonic: Instant::now(),
    };
    assert!(ahead.wall_clock() <= SystemTime::now());
}

#[test]
fn the_store_takes_the_space_of_all_backups_but_the_newest() {
    let directory = tempfile::tempdir().unwrap();
    let mut local = series(directory.path(), "s1", "ours");
    let [_, newest] = [1, 2].map(|hour| add(&local, hour));
    local.store_space = StoreSpace::exhausted(directory.path());

    let error = local.add(at(3), |_| Ok(())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    assert_eq!(local.list().unwrap(), [newest]);
}

#[test]
fn a_failed_backup_is_an_error_and_deletes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let written = [1, 2].map(|hour| add(&local, hour));
    let full = |_: &mut dyn Write| Err(ErrorKind::StorageFull.into());
    assert!(local.add(at(3), full).is_err());
    let truncated = |out: &mut dyn Write| out.write_all(b"trireme backup 1\n");
    assert!(local.add(at(4), truncated).is_err());
    assert_eq!(local.list().unwrap(), written);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
}

fn key(hour: i64) -> String {
    format!("ours/s1-{}{EXTENSION}", at(hour).strftime(TIME_FORMAT))
}

fn put(server: &MockServer, key: &str, content: &[u8]) {
    let mut state = server.state();
    state.objects.insert(key.to_owned(), content.to_vec());
}

fn keys(server: &MockServer) -> Vec<String> {
    server.state().objects.keys().cloned().collect()
}

#[tokio::test]
async fn retention_deletes_only_the_oldest_uploads_of_this_server() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let server = MockServer::start(State::handle);
    let foreign = key(1).replace("s1", "s2");
    for key in [key(1), key(2), key(3), foreign.clone()] {
        put(&server, &key, b"older");
    }

    add(&local, 4);
    local.upload_newest(&server.bucket()).await.unwrap();
    assert_eq!(keys(&server), [key(3), key(4), foreign]);
}

#[tokio::test]
async fn an_unverified_upload_deletes_nothing_even_when_it_is_retried() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let server = MockServer::start(|state, request| match request.operation {
        Operation::Get => Response::error(403, "AccessDenied"),
        _ => state.handle(request),
    });
    put(&server, &key(1), b"older");
    put(&server, &key(2), b"older");

    add(&local, 3);
    for _ in 0..2 {
        assert!(local.upload_newest(&server.bucket()).await.is_err());
        assert_eq!(server.state().count(Operation::Delete), 0);
    }
}

#[tokio::test]
async fn an_existing_upload_is_replaced_only_if_it_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let server = MockServer::start(State::handle);
    let content = std::fs::read(add(&local, 1)).unwrap();
    put(&server, &key(1), &content[..10]);

    for _ in 0..2 {
        local.upload_newest(&server.bucket()).await.unwrap();
        assert_eq!(server.state().objects[&key(1)], content);
        assert_eq!(server.state().count(Operation::Put), 1);
    }
}

#[tokio::test]
async fn an_existing_upload_survives_a_proxy_that_alters_downloads() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let server = MockServer::start(|state, request| match request.operation {
        Operation::Get => Response::new(200, "<html>Sign in</html>"),
        _ => state.handle(request),
    });
    let content = std::fs::read(add(&local, 1)).unwrap();
    put(&server, &key(1), &content);

    assert!(local.upload_newest(&server.bucket()).await.is_err());
    assert_eq!(server.state().objects[&key(1)], content);
}

#[tokio::test]
async fn a_damaged_local_file_is_not_uploaded() {
    let directory = tempfile::tempdir().unwrap();
    let local = series(directory.path(), "s1", "ours");
    let server = MockServer::start(State::handle);
    let path = add(&local, 1);
    let content = std::fs::read(&path).unwrap();
    std::fs::write(&path, &content[..content.len() - 1]).unwrap();

    assert!(local.upload_newest(&server.bucket()).await.is_err());
    assert!(keys(&server).is_empty());
}
