//! Tests of the store quota, and of the disk space that a store uses.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use futures_util::future::join_all;
use trireme_raft::{Alarm, ProposeError, Timing};
use trireme_state::Command;

use crate::fleet::space::{delete, eventually, random_bytes};
use crate::fleet::{Fleet, put, value, wait_until};

const OBJECT_BYTES: usize = 256 << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_quota_rejects_growth_until_objects_are_deleted() {
    const QUOTA_BYTES: u64 = 8 << 20;
    let mut fleet = Fleet::of_three(Timing {
        quota_bytes: QUOTA_BYTES,
        ..Timing::default()
    })
    .await;
    let leader = fleet.at(fleet.leader().await);
    let follower = fleet.at(leader.id() % 3 + 1);
    for key in ["/lease", "/pod"] {
        follower.propose(put(key, "{}")).await.unwrap();
    }
    // The first rejection can be temporary, because the write buffers count towards the quota until they are flushed.
    let stored = QUOTA_BYTES as usize / OBJECT_BYTES;
    for n in 0..stored - 8 {
        let create = || follower.propose(put(format!("/big/{n}"), random_bytes(OBJECT_BYTES)));
        eventually("a write below the quota succeeds", async || {
            create().await.is_ok()
        })
        .await;
    }
    let last = || follower.propose(put("/big/last", random_bytes(10 * OBJECT_BYTES)));
    eventually("the last write succeeds", async || last().await.is_ok()).await;
    for replica in [leader, follower] {
        wait_until(replica, "the alarm is raised", |status| {
            status.alarms.contains(&Alarm::QuotaExceeded)
        })
        .await;
        let measurements = replica.measurements();
        assert_eq!(measurements.quota_bytes, QUOTA_BYTES);
        assert!(measurements.store_bytes >= QUOTA_BYTES, "{measurements:?}");
        for growth in [put("/new", "1"), put("/pod", vec![b'x'; 2000])] {
            match replica.propose(growth).await {
                Err(ProposeError::QuotaExceeded(reason)) => {
                    assert!(reason.contains("--store-quota-mib"), "{reason}")
                }
                unexpected => panic!("{unexpected:?}"),
            }
        }
    }
    assert_eq!(value(follower, "/new"), None);

    let terminating = format!(
        r#"{{"deletionTimestamp":"now","status":"{}"}}"#,
        "x".repeat(2000)
    );
    let revision = follower.revision();
    for command in [
        put("/lease", r#"{"renewTime":"now"}"#),
        put("/pod", terminating),
        Command::Compact { revision },
    ] {
        follower.propose(command).await.unwrap();
    }
    follower.propose(delete("/big/last")).await.unwrap();
    for replica in [leader, follower] {
        wait_until(replica, "the alarm clears", |status| {
            status.alarms.is_empty()
        })
        .await;
    }
    follower.propose(put("/new", "1")).await.unwrap();
    fleet.converged().await;
    fleet.kill_all().await;
}

/// Collects the allocated size of each file below `path` by inode, so that hard links count once.
fn collect_sizes(path: &Path, sizes: &mut BTreeMap<u64, u64>) {
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => collect_sizes(&entry.path(), sizes),
            Ok(metadata) => drop(sizes.insert(metadata.ino(), metadata.blocks() * 512)),
            // The store has deleted the file in the meantime.
            Err(_) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_use_follows_live_data() {
    let mut fleet = Fleet::new(Timing::default());
    fleet.start(1).await;
    let replica = fleet.at(1).clone();
    let path = fleet.path(1);
    replica.initialize(fleet.members.clone()).await.unwrap();
    let used_mib = || {
        let mut sizes = BTreeMap::new();
        collect_sizes(&path, &mut sizes);
        sizes.values().sum::<u64>() >> 20
    };
    // The overwrites span several times as many revisions as one `Compact` command deletes.
    for _ in 0..64 {
        let overwrite = |n| replica.propose(put(format!("/k{n}"), random_bytes(24 << 10)));
        for written in join_all((0..64).map(overwrite)).await {
            written.unwrap();
        }
    }
    let before = used_mib();
    assert!(before > 150, "{before} MiB");
    let kept = value(&replica, "/k7").unwrap();
    let revision = replica.revision();
    assert_eq!(
        replica.compacted(),
        0,
        "the history must be kept while there is space"
    );
    replica
        .propose(Command::Compact { revision })
        .await
        .unwrap();
    eventually("the store shrinks", async || used_mib() < 32).await;
    println!("disk use fell from {before} MiB to {} MiB", used_mib());

    // The checkpoint and the purged log must still be usable, both by a new member and after a restart.
    fleet.start(2).await;
    replica
        .add_learner(2, fleet.members[&2].clone())
        .await
        .unwrap();
    drop(replica);
    fleet.converged().await;
    fleet.kill(1).await;
    fleet.start(1).await;
    for id in [1, 2] {
        assert_eq!(value(fleet.at(id), "/k7").as_ref(), Some(&kept));
    }
    fleet.kill_all().await;
}
