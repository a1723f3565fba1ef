//! Compares the readers with Python's SQLite, gzip and zip libraries.

use std::process::Command;

use super::*;

/// Writes the files of `generate.py` into `directory`, and returns the state that they contain.
fn generate(directory: &Path, seed: u32) -> Option<BTreeMap<String, Vec<u8>>> {
    let output = Command::new("python3")
        .args(["-c", include_str!("generate.py"), &seed.to_string()])
        .current_dir(directory)
        .output();
    let Ok(output) = output else {
        trireme_testing::skip("python3 is not installed");
        return None;
    };
    assert!(output.status.success(), "{output:?}");

    let state: BTreeMap<String, String> = serde_json::from_slice(&output.stdout).unwrap();
    Some(
        state
            .into_iter()
            .map(|(key, value)| (key, value.into_bytes()))
            .collect(),
    )
}

#[test]
fn every_packaging_has_the_state_that_sqlite_reads() {
    for seed in 0..12 {
        let scratch = tempfile::tempdir().unwrap();
        let Some(expected) = generate(scratch.path(), seed) else {
            return;
        };
        let state = |name| read(&scratch.path().join(name)).unwrap();
        for name in ["state.db", "vacuumed.db", "packed.db.gz", "state.zip"] {
            assert!(state(name) == expected, "{name} with seed {seed}");
        }

        std::fs::remove_file(scratch.path().join("state.db-wal")).unwrap();
        assert!(
            state("state.db") != expected,
            "the log of seed {seed} has no effect"
        );
    }
}

#[test]
fn the_directory_of_the_source_is_not_changed() {
    let scratch = tempfile::tempdir().unwrap();
    if generate(scratch.path(), 0).is_none() {
        return;
    }
    let contents = || -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = std::fs::read_dir(scratch.path()).unwrap();
        entries
            .map(|entry| entry.unwrap().path())
            .map(|path| (path.clone(), std::fs::read(path).unwrap()))
            .collect()
    };

    let before = contents();
    read(&scratch.path().join("state.db")).unwrap();
    assert!(contents() == before);
}

#[test]
fn damaged_files_are_rejected() {
    let scratch = tempfile::tempdir().unwrap();
    if generate(scratch.path(), 0).is_none() {
        return;
    }
    let assert_rejected = |name: &str| {
        let error = read(&scratch.path().join(name)).map(drop).unwrap_err();
        assert!(
            error.to_string().contains("truncated or damaged"),
            "{error}"
        );
    };
    let content = |name: &str| std::fs::read(scratch.path().join(name)).unwrap();
    let write =
        |name: &str, bytes: &[u8]| std::fs::write(scratch.path().join(name), bytes).unwrap();

    for bytes in ["vacuumed.db", "packed.db.gz", "state.zip"].map(content) {
        for length in [20, bytes.len() / 2, bytes.len() - 1] {
            write("truncated", &bytes[..length]);
            assert_rejected("truncated");
        }
    }
    for mut bytes in ["packed.db.gz", "state.zip"].map(content) {
        bytes[5000] ^= 1;
        write("flipped", &bytes);
        assert_rejected("flipped");
    }
    write("state.db-wal", &[1; 100]);
    assert_rejected("state.db");
}
