//! Crash recovery across versions. Each binary opens the SST files, the manifest and the WAL that the other one left
//! after SIGKILL. The cluster has one server, so a repair from a peer cannot hide an unreadable store.

use std::ops::Range;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::{Rest, eventually, stream};
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::upgrade::{MixedCluster, TIMEOUT};

const SERVER: &str = "server-1";
const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";
/// A round writes 160 MiB. That exceeds the retained Raft log and fills dozens of write buffers, so it causes flushes,
/// compactions and range deletions.
const OBJECTS_PER_ROUND: u64 = 640;
/// The random part of a value, which has 128 KiB in Base64.
const RANDOM_BYTES: usize = 96 << 10;

pub fn alternate_binaries(mixed: &MixedCluster) -> Result<()> {
    let current = mixed.current.as_path();
    let mut written = 0;
    for program in [current, mixed.released, current] {
        let rest = stream::rest(&mixed.kubectl, mixed.cluster.scratch())?;
        write_objects(&rest, written..written + OBJECTS_PER_ROUND)?;
        written += OBJECTS_PER_ROUND;

        let args = mixed.cluster.stop_machine(SERVER, Signal::SIGKILL)?;
        ensure!(store_bytes(mixed, ".sst")? > 0, "nothing was flushed");
        ensure!(store_bytes(mixed, ".log")? > 0, "the WAL is empty");

        let pid = mixed.cluster.start_machine(SERVER, program, &args)?;
        mixed.servers.wait_until_serving(pid)?;
        expect_objects(&rest, 0..written)?;
    }
    Ok(())
}

/// Returns the value of an object. Half of it is compressible, so that the SST files are both compressed and large.
fn value_of(number: u64) -> String {
    let mut bytes = vec![0u8; 2 * RANDOM_BYTES];
    StdRng::seed_from_u64(number).fill(&mut bytes[..RANDOM_BYTES]);
    STANDARD.encode(bytes)
}

fn write_objects(rest: &Rest, numbers: Range<u64>) -> Result<()> {
    for number in numbers {
        let name = format!("bulk-{number}");
        let object = json!({"metadata": {"name": name}, "data": {"value": value_of(number)}});
        let body = object.to_string();
        eventually("the object is written", TIMEOUT, || {
            let response = rest.send("POST", OBJECTS, "application/json", body.as_bytes())?;
            ensure!(matches!(response.code, 201 | 409), "{response:?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn expect_objects(rest: &Rest, numbers: Range<u64>) -> Result<()> {
    for number in numbers {
        let path = format!("{OBJECTS}/bulk-{number}");
        let value = value_of(number);
        eventually("the object has survived the crash", TIMEOUT, || {
            let response = rest.send("GET", &path, "", &[])?;
            ensure!(
                response.text.contains(&value),
                "{path}: {:.300}",
                response.text
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the total size of the store's files whose names end with `suffix`.
fn store_bytes(mixed: &MixedCluster, suffix: &str) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(mixed.cluster.data().join(SERVER).join("store/db"))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(suffix) {
            bytes += entry.metadata()?.len();
        }
    }
    Ok(bytes)
}
