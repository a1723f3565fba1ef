//! Tests of features that need a Linux distribution's kernel: AppArmor, SELinux, NFS, and cgroup v2 without any v1
//! hierarchy. Debian's kernel runs in a QEMU virtual machine, which is the cluster's only node. The cluster's server
//! runs outside the virtual machine.

mod apparmor;
mod cgroups;
mod fixture;
mod machine;
mod netem;
mod nfs;
mod resources;
mod selinux;
mod wireguard;

use std::time::Instant;

use anyhow::{Result, ensure};

use fixture::Fixture;

type Part = (&'static str, fn(&Fixture) -> Result<()>);

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_apparmor() -> Result<()> {
    let parts: [Part; 3] = [
        ("AppArmor", apparmor::check_all),
        ("cgroup v2", cgroups::check_all),
        ("NFS", nfs::check_all),
    ];
    run_on_emulated_node("lsm=apparmor", "", &parts)
}

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_selinux() -> Result<()> {
    run_on_emulated_node(
        "lsm=selinux",
        selinux::ENFORCE,
        &[("SELinux", selinux::check_all)],
    )
}

#[test]
#[ignore = "boots a kernel in an emulator, which takes minutes"]
fn with_wireguard_and_quotas() -> Result<()> {
    run_on_emulated_node(
        "hugepages=8",
        "",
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

/// Boots an emulated node and runs each part of the test on it. If a part fails, the remaining parts still run, because
/// booting the node again for another test run would be slow.
fn run_on_emulated_node(kernel_args: &str, setup_script: &str, parts: &[Part]) -> Result<()> {
    let fetched = machine::fetch()?;
    e2e::isolation::in_private_network(|| {
        let fixture = Fixture::up(&fetched, kernel_args, setup_script)?;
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
