//! Tests of features that need a Linux distribution's kernel: AppArmor, SELinux, NFS, iSCSI, NUMA, and cgroup v2 without any v1
//! hierarchy. Debian's kernel runs in a QEMU virtual machine, which is the cluster's only node. The cluster's server
//! runs outside the virtual machine.

mod apparmor;
mod cgroups;
pub mod fixture;
pub mod iscsi;
pub mod machine;
mod netem;
mod nfs;
mod numa;
mod resources;
mod runtimes;
mod selinux;
pub mod server;
mod wireguard;

use std::time::Instant;

use anyhow::{Result, ensure};

use fixture::Fixture;
use machine::Guest;

type Part = (&'static str, fn(&Fixture) -> Result<()>);

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_apparmor() -> Result<()> {
    let parts: [Part; 3] = [
        ("AppArmor", apparmor::check_all),
        ("cgroup v2", cgroups::check_all),
        ("NFS", nfs::check_all),
    ];
    let guest = Guest {
        kernel_args: "lsm=apparmor",
        node_flags: &format!("--pod-max-pids {}", cgroups::POD_MAX_PIDS),
        ..Guest::default()
    };
    run_on_emulated_node(&guest, &parts)
}

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_selinux() -> Result<()> {
    let guest = Guest {
        kernel_args: "lsm=selinux",
        setup_script: selinux::ENFORCE,
        ..Guest::default()
    };
    run_on_emulated_node(&guest, &[("SELinux", selinux::check_all)])
}

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_wireguard_and_quotas() -> Result<()> {
    let guest = Guest {
        kernel_args: "hugepages=8",
        ..Guest::default()
    };
    run_on_emulated_node(
        &guest,
        &[
            ("huge pages", resources::huge_pages),
            ("block I/O", resources::block_io),
            ("volume sizes", resources::volume_sizes),
            ("conntrack limit", resources::conntrack_limit),
            ("NetworkChaos", netem::check_all),
            ("WireGuard", wireguard::check_all),
        ],
    )
}

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_two_sockets_and_other_runtimes() -> Result<()> {
    let downloads = trireme_testing::peers().join("extensions");
    let guest = Guest {
        hardware: numa::HARDWARE,
        kernel_args: "lsm=apparmor",
        programs: &runtimes::HANDLERS.map(|name| downloads.join(name)),
        node_flags: &format!(
            "{} --runtime-handler runc=/usr/local/bin/runc",
            numa::NODE_FLAGS
        ),
        ..Guest::default()
    };
    run_on_emulated_node(
        &guest,
        &[
            ("NUMA alignment", numa::alignment),
            ("crun", |fixture| runtimes::native(fixture, "crun")),
            ("runc", |fixture| runtimes::native(fixture, "runc")),
            ("gVisor", runtimes::gvisor),
        ],
    )
}

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_iscsi() -> Result<()> {
    let guest = Guest {
        setup_script: iscsi::START_INITIATOR,
        ..Guest::default()
    };
    run_on_emulated_node(&guest, &[("iSCSI", iscsi::check_all)])
}

/// Boots an emulated node and runs each part of the test on it. If a part fails, the remaining parts still run, because
/// booting the node again for another test run would be slow.
fn run_on_emulated_node(guest: &Guest, parts: &[Part]) -> Result<()> {
    let fetched = machine::fetch()?;
    e2e::isolation::in_private_network(|| {
        let fixture = Fixture::up(&fetched, guest)?;
        let mut failed = Vec::new();
        for (name, part) in parts {
            let begin = Instant::now();
            match part(&fixture).and_then(|()| fixture.clear()) {
                Ok(()) => println!("{name}: passed in {} s", begin.elapsed().as_secs()),
                Err(error) => {
                    println!("{name}: FAILED: {error:#}\n{}", fixture.diagnostics());
                    failed.push(*name);
                    fixture.delete(&["--all"])?;
                }
            }
        }
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    })
}
