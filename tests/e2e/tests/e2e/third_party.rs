//! Runs add-ons from their own manifests or charts, through a reboot of their nodes.
//!
//! Nothing of the add-ons is in this repository. For each, the folder `TRIREME_ADD_ONS` has `NAME/source`, a checkout of the
//! revision that `third_party/NAME.sh` names, and `NAME/images`, an OCI layout. The layout names each image as the manifests do,
//! without the registry. The script's functions are the steps of the test; see `third_party/common.sh`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use e2e::isolation::in_private_network;
use serde_json::Value;

use crate::kernel::fixture::Fixture;
use crate::kernel::machine::{self, Guest, Process, output};
use crate::kernel::server::Server;
use crate::machines::{Machines, SERVER_ADDRESS};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/third_party");
/// The programs that add-ons expect on a host, and that the emulated node lacks.
const HOST_PROGRAMS: [&str; 6] = ["bash", "findmnt", "lsblk", "stat", "umount", "nsenter"];

struct AddOn {
    name: &'static str,
    folder: PathBuf,
}

impl AddOn {
    /// Returns `None` and reports a skip if the add-on's files are missing.
    fn find(name: &'static str) -> Option<AddOn> {
        let folder = std::env::var_os("TRIREME_ADD_ONS").map(|all| Path::new(&all).join(name));
        let folder = folder.filter(|folder| folder.is_dir());
        if folder.is_none() {
            trireme_testing::skip(format!("TRIREME_ADD_ONS names no folder that has {name}"));
        }
        Some(AddOn {
            name,
            folder: folder?,
        })
    }

    fn command(&self, function: &str) -> Command {
        let peers = trireme_testing::peers();
        let mut command = Command::new("bash");
        command
            .arg("-c")
            .arg(format!(
                "source {SCRIPTS}/common.sh; source {SCRIPTS}/{}.sh; {function}",
                self.name
            ))
            .current_dir(self.folder.join("source"))
            .env("TRIREME_PEERS", peers);
        command
    }

    /// Returns the script that prepares a node at each boot.
    fn node_setup(&self) -> Result<String> {
        output(&mut self.command("node_setup"))
    }

    fn push_images(&self, server: &Server) -> Result<()> {
        let layout = self.folder.join("images");
        let index: Value = serde_json::from_slice(&fs::read(layout.join("index.json"))?)?;
        for manifest in index["manifests"]
            .as_array()
            .context("the layout has no images")?
        {
            let name = manifest["annotations"]["org.opencontainers.image.ref.name"].as_str();
            let name = name.context("an image has no name")?;
            output(
                Command::new("skopeo")
                    .args([
                        "copy",
                        "--insecure-policy",
                        "--preserve-digests",
                        "--dest-tls-verify=false",
                    ])
                    .arg(format!("oci:{}:{name}", layout.display()))
                    .arg(format!("docker://{}/{name}", server.registry.host())),
            )?;
        }
        Ok(())
    }

    fn run(&self, server: &Server, steps: &[&str]) -> Result<()> {
        for step in steps {
            let start = Instant::now();
            let mut command = self.command(&format!("trap diagnose ERR; {step}"));
            command
                .env("KUBECONFIG", server.kubectl.kubeconfig())
                .env("HOME", server.kubectl.kubeconfig().with_file_name("home"))
                .env("IMAGE", &server.image)
                .env("SERVER", server.address.to_string());
            let status = command.status()?;
            ensure!(status.success(), "{}: the step {step} failed", self.name);
            println!("{}: {step} took {} s", self.name, start.elapsed().as_secs());
        }
        Ok(())
    }
}

fn start_machines(add_on: &AddOn, count: u8, flags: &str) -> Result<Machines> {
    let machines = Machines::up(add_on.name, count, &add_on.node_setup()?, flags)?;
    add_on.push_images(&machines.server)?;
    Ok(machines)
}

fn run_on_machines(name: &'static str, count: u8, flags: &str) -> Result<()> {
    let Some(add_on) = AddOn::find(name) else {
        return Ok(());
    };
    in_private_network(|| {
        let mut machines = start_machines(&add_on, count, flags)?;
        let mut test = || {
            add_on.run(&machines.server, &["install", "verify"])?;
            machines.reboot()?;
            add_on.run(&machines.server, &["verify_after_reboot", "remove"])
        };
        test().with_context(|| machines.rack.journals())
    })
}

/// Runs an add-on that needs modules of a distribution's kernel.
fn run_on_emulated_node(name: &'static str, flags: &str) -> Result<()> {
    let Some(add_on) = AddOn::find(name) else {
        return Ok(());
    };
    let downloads = machine::fetch()?;
    let setup_script = format!(
        "busybox --install -s /bin\n{}\n{}",
        crate::kernel::iscsi::START_INITIATOR,
        add_on.node_setup()?
    );
    let guest = Guest {
        hardware: "-m 6144 -smp 2",
        programs: &HOST_PROGRAMS.map(|program| Path::new("/usr/bin").join(program)),
        setup_script: &setup_script,
        node_flags: flags,
        ..Guest::default()
    };
    in_private_network(|| {
        let fixture = Fixture::up(&downloads, &guest)?;
        add_on.push_images(&fixture.server)?;
        let test = || {
            add_on.run(&fixture.server, &["install", "verify"])?;
            fixture.reboot()?;
            add_on.run(&fixture.server, &["verify_after_reboot", "remove"])
        };
        test().with_context(|| fixture.diagnostics())
    })
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn whereabouts() -> Result<()> {
    run_on_machines("whereabouts", 2, "")
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn multus() -> Result<()> {
    run_on_machines("multus", 1, "--disable-pod-network")
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn node_feature_discovery() -> Result<()> {
    run_on_machines("nfd", 2, "")
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn csi_driver_nfs() -> Result<()> {
    run_on_emulated_node("csi-driver-nfs", "")
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn topolvm() -> Result<()> {
    run_on_emulated_node("topolvm", "")
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn longhorn() -> Result<()> {
    run_on_emulated_node("longhorn", "")
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn cilium() -> Result<()> {
    run_on_emulated_node(
        "cilium",
        "--disable-pod-network --disable-network-policy --disable-service-rules",
    )
}

#[test]
#[ignore = "needs the add-on's images and source"]
fn velero_restores_into_a_second_cluster() -> Result<()> {
    let Some(add_on) = AddOn::find("velero") else {
        return Ok(());
    };
    let store = tempfile::tempdir_in(e2e::test_directory())?;
    fs::create_dir_all(store.path().join("data/velero"))?;
    let run_cluster = |before_reboot: &str, after_reboot: &str| {
        in_private_network(|| {
            let mut machines = start_machines(&add_on, 1, "")?;
            let _minio = Process::start(
                Command::new(trireme_testing::peers().join("minio/minio"))
                    .args(["server", "--address", &format!("{SERVER_ADDRESS}:9000")])
                    .arg(store.path().join("data"))
                    .env("MINIO_UPDATE", "off"),
                &store.path().join("log"),
            )?;
            add_on.run(&machines.server, &["install", before_reboot])?;
            machines.reboot()?;
            add_on.run(&machines.server, &[after_reboot])
        })
    };
    run_cluster("write_data", "back_up")?;
    run_cluster("restore", "verify_data")
}
