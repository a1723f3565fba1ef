//! Tests that a salvage of a damaged store returns each key's current value, or reports that it could not.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tempfile::TempDir;
use trireme_raft::Timing;
use trireme_raft::salvage::{Loss, salvage};
use trireme_state::View;

use crate::fleet::{Fleet, put};

type Pairs = BTreeMap<Bytes, Bytes>;
/// The files of a store, by relative path.
type Image = BTreeMap<PathBuf, Vec<u8>>;

const KEYS: usize = 150;

/// Returns the current versions of all keys.
fn live_pairs(view: &dyn View) -> Pairs {
    view.scan(b"l", b"m").map(Result::unwrap).collect()
}

fn image_of(store: &Path) -> Image {
    let directories = [store.to_owned(), store.join("db")];
    let entries = directories.iter().flat_map(|path| path.read_dir().unwrap());
    let files = entries.map(|entry| entry.unwrap().path());
    files
        .filter(|path| path.is_file())
        .map(|path| {
            let name = path.strip_prefix(store).unwrap().to_owned();
            (name, std::fs::read(path).unwrap())
        })
        .collect()
}

/// Returns a store whose keys have versions in two SST files and in the WAL, and its current content.
async fn written_store() -> (Image, Pairs) {
    let mut random = StdRng::seed_from_u64(1);
    let mut fleet = Fleet::new(Timing::default());
    let mut expected = Pairs::new();
    // Each start flushes the previous WAL to SST files.
    for (round, step) in [1, 7, 31].into_iter().enumerate() {
        fleet.start(1).await;
        if round == 0 {
            let members = BTreeMap::from([(1, fleet.members[&1].clone())]);
            fleet.at(1).initialize(members).await.unwrap();
        }
        for number in (0..KEYS).step_by(step) {
            let mut value = vec![0; 2000];
            random.fill_bytes(&mut value);
            let write = put(format!("/key/{number:03}"), value);
            fleet.at(1).propose(write).await.unwrap();
        }
        fleet
            .at(1)
            .with_state(&mut |view| expected = live_pairs(view));
        fleet.kill(1).await;
    }
    (image_of(&fleet.path(1)), expected)
}

/// Salvages a store, and asserts that its files are unchanged.
fn salvage_image(image: &Image) -> std::io::Result<(Pairs, Vec<Loss>)> {
    let store = TempDir::new().unwrap();
    std::fs::create_dir(store.path().join("db")).unwrap();
    for (path, bytes) in image {
        std::fs::write(store.path().join(path), bytes).unwrap();
    }

    let scratch = TempDir::new().unwrap();
    let salvaged = salvage(store.path(), scratch.path());
    assert!(image_of(store.path()) == *image, "the store was modified");
    let salvaged = salvaged?;
    let mut pairs = Pairs::new();
    salvaged.with_state(&mut |view| pairs = live_pairs(view));
    Ok((pairs, salvaged.losses))
}

/// Returns true if `loss` accounts for a key that is missing, or that has another value.
fn explains(loss: &Loss, key: &Bytes, is_missing: bool) -> bool {
    match loss {
        Loss::Gap { after, before } => {
            is_missing
                && after.as_ref().is_none_or(|after| after < key)
                && before.as_ref().is_none_or(|before| key < before)
        }
        Loss::Outdated(outdated) => outdated == key,
        Loss::RecentWrites(_) | Loss::Unverified(_) => true,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_difference_after_a_flipped_bit_is_reported() {
    let (image, expected) = written_store().await;
    assert_eq!(salvage_image(&image).unwrap(), (expected.clone(), vec![]));

    let mut random = StdRng::seed_from_u64(2);
    let mut partial_results = 0;
    let is_data = |path: &&PathBuf| {
        let name = path.to_str().unwrap();
        [".sst", ".log", "MANIFEST"]
            .iter()
            .any(|part| name.contains(part))
            && !image[*path].is_empty()
    };
    for path in image.keys().filter(is_data) {
        for _ in 0..4 {
            let mut damaged = image.clone();
            let file = damaged.get_mut(path).unwrap();
            let offset = random.random_range(0..file.len());
            file[offset] ^= 1;
            let case = format!("{}, byte {offset}", path.display());

            let (pairs, losses) = salvage_image(&damaged).expect(&case);
            for (key, value) in &expected {
                let found = pairs.get(key);
                let is_explained = |loss| explains(loss, key, found.is_none());
                assert!(
                    found == Some(value) || losses.iter().any(is_explained),
                    "{case}: {key:?} differs, but the losses are {losses:?}"
                );
            }
            // A block holds nine values at most.
            let has_only_lost_blocks = !losses
                .iter()
                .any(|loss| matches!(loss, Loss::Unverified(_)));
            if has_only_lost_blocks {
                assert!(pairs.len() + 9 >= KEYS, "{case}: {} keys", pairs.len());
            }
            partial_results += usize::from(pairs != expected);
        }
    }
    assert!(partial_results > 0, "no damage affected a key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_or_truncated_file_is_reported() {
    let (image, expected) = written_store().await;
    let is_needed = |path: &&PathBuf| {
        let name = path.to_str().unwrap();
        [".sst", "MANIFEST", "CURRENT"]
            .iter()
            .any(|part| name.contains(part))
    };
    for path in image.keys().filter(is_needed) {
        let mut missing = image.clone();
        let file = missing.remove(path).unwrap();
        let mut truncated = image.clone();
        truncated.insert(path.clone(), file[..file.len() / 2].to_vec());

        for damaged in [missing, truncated] {
            let case = path.display().to_string();
            let (pairs, losses) = salvage_image(&damaged).expect(&case);
            assert!(!pairs.is_empty(), "{}", path.display());
            assert!(
                pairs == expected || !losses.is_empty(),
                "{}",
                path.display()
            );
        }
    }
}

/// Asserts that a store is salvaged completely when `CURRENT` is damaged, or when the manifest is truncated.
fn assert_complete_without_manifest(image: Image, expected: &Pairs) {
    let is_manifest = |path: &&PathBuf| path.to_str().unwrap().contains("MANIFEST");
    let manifest = image.keys().rfind(is_manifest).unwrap();
    let mut damages = vec![(PathBuf::from("db/CURRENT"), b"garbage".to_vec())];
    for quarters in 0..4 {
        let length = image[manifest].len() * quarters / 4;
        damages.push((manifest.clone(), image[manifest][..length].to_vec()));
    }

    for (path, content) in damages {
        let case = format!("{} of {} bytes", path.display(), content.len());
        let mut damaged = image.clone();
        damaged.insert(path, content);
        let (pairs, losses) = salvage_image(&damaged).expect(&case);
        assert!(pairs == *expected, "{case}: {losses:?}");
    }
}

/// Overwrites 20 keys with `count` values of `value_bytes`, and returns the store and its content.
async fn busy_store(count: usize, value_bytes: usize) -> (Image, Pairs) {
    let mut fleet = Fleet::new(Timing::default());
    fleet.start(1).await;
    let members = BTreeMap::from([(1, fleet.members[&1].clone())]);
    fleet.at(1).initialize(members).await.unwrap();
    for number in 0..count {
        let write = put(
            format!("/key/{}", number % 20),
            vec![number as u8; value_bytes],
        );
        fleet.at(1).propose(write).await.unwrap();
    }

    let mut expected = Pairs::new();
    fleet
        .at(1)
        .with_state(&mut |view| expected = live_pairs(view));
    fleet.kill(1).await;
    (image_of(&fleet.path(1)), expected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_has_only_a_wal_is_salvaged_without_its_manifest() {
    let (image, expected) = busy_store(5, 100).await;
    assert_complete_without_manifest(image, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_wal_overlaps_its_sst_files_is_salvaged_without_its_manifest() {
    let (image, expected) = busy_store(60, 300_000).await;
    assert_complete_without_manifest(image, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_filled_by_a_snapshot_is_salvaged_without_its_manifest() {
    let timing = Timing {
        snapshot_entries: 20,
        keep_entries: 5,
        ..Timing::default()
    };
    let mut fleet = Fleet::of_three(timing).await;
    fleet.kill(3).await;
    for number in 0..60 {
        let write = put(format!("/key/{number}"), "x");
        while fleet.at(1).propose(write.clone()).await.is_err() {}
    }
    fleet.start(3).await;
    fleet.converged().await;
    while fleet.at(1).propose(put("/key/0", "y")).await.is_err() {}
    fleet.converged().await;

    // The restart flushes the WAL.
    fleet.kill(3).await;
    fleet.start(3).await;
    fleet.converged().await;
    let mut expected = Pairs::new();
    fleet
        .at(3)
        .with_state(&mut |view| expected = live_pairs(view));
    fleet.kill_all().await;
    assert_complete_without_manifest(image_of(&fleet.path(3)), &expected);
}
