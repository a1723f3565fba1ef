//! Container startup benchmark. Alternates between Trireme's runtime and Debian's crun and runc, with the same
//! configuration.
//!
//! Trireme's startup time includes starting the shim, opening the container log and mounting the image layers. crun and
//! runc leave these steps to their caller, and are given a prepared root file system.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use trireme_container::{Cgroup, ContainerSpec, LogSpec, Namespaces, Runtime, RuntimeConfig};

use crate::mesh::{percentile, sibling_binary};
use crate::metrics::Metric;

const PEERS: [&str; 2] = ["crun", "runc"];
/// Path of a statically linked BusyBox. The container's root file system needs nothing besides this binary.
const BUSYBOX: &str = "/bin/busybox";

/// The container runtime, parent cgroup and temporary directory that all container startup measurements share.
struct Fixture {
    runtime: Runtime,
    cgroup: Cgroup,
    /// The benchmark's temporary directory. This field is declared last, so that the directory is removed only after
    /// the other fields are dropped.
    directory: TempDir,
}

/// Kills any remaining containers, for example after an interrupt.
impl Drop for Fixture {
    fn drop(&mut self) {
        self.cgroup.kill();
        if let Err(error) = self.cgroup.remove() {
            eprintln!("bench: failed to remove the cgroup: {error}");
        }
    }
}

pub async fn measure(rounds: u32) -> anyhow::Result<Vec<Metric>> {
    let fixture = Fixture::open().await?;
    // An uncounted warm-up run loads the binaries from disk.
    let (_, config) = fixture.start("ours-0").await?;
    let mut peers: Vec<(&str, Vec<Duration>)> = Vec::new();
    for peer in PEERS {
        match fixture.start_with_peer(peer, 0, config.clone()) {
            Ok(_) => peers.push((peer, Vec::new())),
            // Skip a runtime that cannot start a container on this host. For example, crun does not support a hybrid
            // cgroup v1 and v2 hierarchy.
            Err(error) => eprintln!("bench: skipping {peer}, which fails on this host: {error}"),
        }
    }

    let mut ours = Vec::new();
    for round in 1..=rounds {
        let (time, config) = fixture.start(&format!("ours-{round}")).await?;
        ours.push(time);
        for (peer, times) in &mut peers {
            times.push(fixture.start_with_peer(peer, round, config.clone())?);
        }
    }

    ours.sort_unstable();
    let trireme_median = percentile(&ours, 50);
    let mut metrics = vec![Metric::time("container start, p50", trireme_median)];
    for (peer, mut times) in peers {
        times.sort_unstable();
        let median = percentile(&times, 50);
        metrics.push(Metric::time(
            format!("container start by {peer}, p50"),
            median,
        ));
        metrics.push(Metric::ratio(
            format!("container start to {peer}'s"),
            trireme_median,
            median,
        ));
    }
    Ok(metrics)
}

impl Fixture {
    async fn open() -> anyhow::Result<Fixture> {
        let directory = tempfile::Builder::new()
            .prefix("bench-containers-")
            .tempdir_in("/var/tmp")?;
        for root in PEERS.into_iter().chain(["layer"]) {
            let bin = directory.path().join(root).join("rootfs/bin");
            std::fs::create_dir_all(&bin)?;
            std::fs::copy(BUSYBOX, bin.join("busybox")).context("busybox-static is missing")?;
            symlink("busybox", bin.join("sleep"))?;
        }
        let cgroup = format!("/bench-{}", std::process::id());
        let runtime = Runtime::open(RuntimeConfig {
            state_dir: directory.path().join("state"),
            cgroup_root: cgroup.clone(),
            shim_binary: sibling_binary("trireme-shim")?,
            shim_args: Vec::new(),
        });
        Ok(Fixture {
            runtime: runtime.await?,
            cgroup: Cgroup::new(cgroup),
            directory,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a container with Trireme's runtime and then deletes it. Returns the startup time and the container's OCI
    /// configuration.
    async fn start(&self, id: &str) -> anyhow::Result<(Duration, Value)> {
        let spec: ContainerSpec = serde_json::from_value(json!({
            "id": id,
            "layers": [self.path("layer").join("rootfs")],
            "namespaces": Namespaces::default(),
            "cgroup_parent": self.cgroup.path(),
            "args": ["/bin/sleep", "1000"],
            "env": [],
            "log": LogSpec::at(self.path("log")),
        }))?;
        let begin = Instant::now();
        self.runtime.create_and_start(&spec).await?;
        let time = begin.elapsed();
        let config = self.path("state/containers").join(id).join("config.json");
        let config = serde_json::from_slice(&std::fs::read(config)?)?;
        self.runtime.delete(id).await?;
        Ok((time, config))
    }

    /// Starts a container with the runtime named by `peer` (crun or runc) and then deletes it. Returns the startup
    /// time.
    fn start_with_peer(
        &self,
        peer: &str,
        round: u32,
        mut config: Value,
    ) -> anyhow::Result<Duration> {
        let bundle = self.path(peer);
        let id = format!("{peer}-{round}");
        config["ociVersion"] = "1.0.2".into();
        config["root"]["path"] = "rootfs".into();
        drop_nulls(&mut config);

        // Give the container its own cgroup in place of the one that Trireme's runtime used. The path appears in the
        // mounts as well as in `cgroupsPath`, so replace it throughout the OCI configuration.
        let ours = config["linux"]["cgroupsPath"].as_str();
        let ours = ours.context("OCI configuration has no cgroupsPath")?;
        let peer_cgroup = format!("{}/{id}", self.cgroup.path());
        std::fs::write(
            bundle.join("config.json"),
            config.to_string().replace(ours, &peer_cgroup),
        )?;

        let run: [&OsStr; 5] = [
            "run".as_ref(),
            "--detach".as_ref(),
            "--bundle".as_ref(),
            bundle.as_ref(),
            id.as_ref(),
        ];
        let begin = Instant::now();
        self.call(peer, &run)?;

        let time = begin.elapsed();
        let delete: [&OsStr; 3] = ["delete".as_ref(), "--force".as_ref(), id.as_ref()];
        self.call(peer, &delete)?;
        Ok(time)
    }

    fn call(&self, peer: &str, args: &[&OsStr]) -> anyhow::Result<()> {
        // Capture stderr in a file. The container inherits stderr and keeps it open, so reading from a pipe would
        // block.
        let stderr = self.path("errors");
        let mut command = Command::new(peer);
        command
            .arg("--root")
            .arg(self.path(&format!("{peer}-state")))
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&stderr)?);
        let status = command.status().with_context(|| peer.to_owned())?;
        let stderr = || std::fs::read_to_string(&stderr).unwrap_or_default();
        ensure!(status.success(), "{command:?}: {status}: {}", stderr());
        Ok(())
    }
}

/// Removes null fields, because not every runtime treats `null` as unset.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, value| !value.is_null());
            map.values_mut().for_each(drop_nulls);
        }
        Value::Array(list) => list.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}
