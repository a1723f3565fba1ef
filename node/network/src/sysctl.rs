//! Network sysctls. Those that the node needs permanently are remembered, so that they can be restored.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use trireme_sync::lock;

use crate::NetworkError;

/// The node's sysctls, by their path below `/proc/sys`.
static KEPT: Mutex<BTreeMap<String, Setting>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy)]
struct Setting {
    value: &'static str,
    /// If set, every other value is acceptable too.
    only_instead_of: Option<&'static str>,
}

impl Setting {
    fn is_violated(&self, name: &str) -> bool {
        read(name).is_some_and(|current| match self.only_instead_of {
            Some(unwanted) => current == unwanted,
            None => current != self.value,
        })
    }
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

pub(crate) fn read(name: &str) -> Option<String> {
    let text = fs::read_to_string(path(name)).ok()?;
    Some(text.trim().to_owned())
}

/// Sets a sysctl in the calling thread's network namespace.
pub(crate) fn set(name: &str, value: &str) -> Result<(), NetworkError> {
    // Skip the write if the value is already set, because `/proc/sys` may be read-only.
    if read(name).is_some_and(|current| current == value) {
        return Ok(());
    }
    fs::write(path(name), value).map_err(|source| NetworkError::Sysctl {
        path: path(name),
        value: value.to_owned(),
        source,
    })
}

/// Sets a sysctl of the node, and has [`restore`] keep it at that value.
pub(crate) fn keep(name: &str, value: &'static str) -> Result<(), NetworkError> {
    let setting = Setting {
        value,
        only_instead_of: None,
    };
    set(name, value)?;
    lock(&KEPT).insert(name.to_owned(), setting);
    Ok(())
}

/// Replaces one value of a sysctl of the node, now and in [`restore`].
pub(crate) fn avoid(
    name: &str,
    unwanted: &'static str,
    value: &'static str,
) -> Result<(), NetworkError> {
    let setting = Setting {
        value,
        only_instead_of: Some(unwanted),
    };
    if setting.is_violated(name) {
        set(name, value)?;
    }
    lock(&KEPT).insert(name.to_owned(), setting);
    Ok(())
}

/// Has conntrack keep an idle, half-closed TCP connection for an hour, as kube-proxy does. With the kernel's default, a
/// response that takes more than a minute loses its NAT mapping. A value that the operator has set is kept.
pub fn extend_close_wait_timeout() -> Result<(), NetworkError> {
    avoid(
        "net/netfilter/nf_conntrack_tcp_timeout_close_wait",
        "60",
        "3600",
    )
}

fn belongs_to(name: &str, interface: &str) -> bool {
    name.split('/').nth(3) == Some(interface)
}

/// Forgets the sysctls of a network interface that has been deleted.
pub(crate) fn forget_interface(interface: &str) {
    lock(&KEPT).retain(|name, _| !belongs_to(name, interface));
}

/// Applies the sysctls of a network interface that has been created again.
pub(crate) fn reapply_to_interface(interface: &str) -> Result<(), NetworkError> {
    lock(&KEPT)
        .iter()
        .filter(|(name, _)| belongs_to(name, interface))
        .try_for_each(|(name, setting)| set(name, setting.value))
}

/// Restores the node's sysctls, and adds the names of those that had changed to `restored`.
pub fn restore(restored: &mut Vec<String>) -> Result<(), NetworkError> {
    let kept = lock(&KEPT);
    // Global settings come first, because writing one also changes the setting of every interface.
    let (global, of_interfaces): (Vec<_>, Vec<_>) = kept
        .iter()
        .partition(|(name, _)| !name.contains("/conf/") || belongs_to(name, "all"));

    let mut result = Ok(());
    for (name, setting) in global.into_iter().chain(of_interfaces) {
        if setting.is_violated(name) {
            let written = set(name, setting.value);
            restored.extend(written.is_ok().then(|| name.replace('/', ".")));
            result = result.and(written);
        }
    }
    result
}

pub(crate) fn kernel_has_ipv6() -> bool {
    read("net/ipv6/conf/all/disable_ipv6").is_some()
}
