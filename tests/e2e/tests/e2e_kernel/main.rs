//! What only a distribution's kernel can show: AppArmor, SELinux, NFS and cgroup v2 alone. Debian's runs in an emulator, as the
//! one node of a cluster whose server is outside.

mod apparmor;
mod cgroups;
mod machine;
mod nfs;
mod selinux;
mod stand;

use std::time::Instant;

use anyhow::{Result, ensure};

use stand::Stand;

type Part = (&'static str, fn(&Stand) -> Result<()>);

#[test]
#[ignore = "boots a kernel in an emulator: minutes"]
fn with_apparmor() -> Result<()> {
    let parts: [Part; 3] = [
        ("AppArmor", apparmor::all),
        ("cgroup v2", cgroups::all),
        ("NFS", nfs::all),
    ];
    on_a_node("lsm=apparmor", "", &parts)
}

#[test]
#[ignore = "boots a kernel in an emulator: minutes"]
fn with_selinux() -> Result<()> {
    on_a_node(
        "lsm=selinux",
        selinux::ENFORCE,
        &[("SELinux", selinux::all)],
    )
}

/// A boot is dear: a part that fails does not keep the others from telling.
fn on_a_node(kernel_words: &str, before_the_node: &str, parts: &[Part]) -> Result<()> {
    let fetched = machine::fetch()?;
    e2e::room::apart(|| {
        let stand = Stand::up(&fetched, kernel_words, before_the_node)?;
        let mut failed = Vec::new();
        for (name, part) in parts {
            let begin = Instant::now();
            match part(&stand).and_then(|()| stand.clear()) {
                Ok(()) => println!("{name}: passed in {} s", begin.elapsed().as_secs()),
                Err(error) => {
                    println!("{name}: FAILED: {error:#}\n{}", stand.story());
                    failed.push(*name);
                    stand.delete(&["--all"])?;
                }
            }
        }
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    })
}
