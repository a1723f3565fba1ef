//! Seccomp profiles (`securityContext.seccompProfile`).
//!
//! The `RuntimeDefault` profile denies syscalls that affect kernel state outside the container's namespaces, unless the
//! container has the capability that governs the syscall (see capabilities(7)). Syscalls that the installed libseccomp
//! does not know return `ENOSYS`, so that applications fall back to older syscalls.

use std::path::Path;

use libseccomp::{ScmpArch, ScmpSyscall};
use serde_json::{Value, json};

use crate::error::ContainerError;
use crate::spec::Seccomp;

/// Restricted syscalls, grouped by the capability that allows them. A syscall listed under several capabilities needs
/// only one of those capabilities. The syscalls listed under the empty string are always denied.
const RESTRICTED_SYSCALLS: &[(&str, &[&str])] = &[
    // The syscalls that are always denied. The syscalls for keyrings, page migration and io_uring are denied because
    // those features are not isolated by namespaces. Most of the other syscalls in this list are obsolete.
    (
        "",
        &[
            "_sysctl",
            "add_key",
            "create_module",
            "get_kernel_syms",
            "io_uring_enter",
            "io_uring_register",
            "io_uring_setup",
            "kexec_file_load",
            "kexec_load",
            "keyctl",
            "migrate_pages",
            "move_pages",
            "nfsservctl",
            "pivot_root",
            "query_module",
            "request_key",
            "swapoff",
            "swapon",
            "sysfs",
            "uselib",
            "userfaultfd",
            "ustat",
            "vm86",
            "vm86old",
        ],
    ),
    ("CAP_BPF", &["bpf"]),
    ("CAP_DAC_READ_SEARCH", &["open_by_handle_at"]),
    ("CAP_PERFMON", &["perf_event_open"]),
    (
        "CAP_SYS_ADMIN",
        &[
            "bpf",
            "fanotify_init",
            "fsconfig",
            "fsmount",
            "fsopen",
            "fspick",
            "lookup_dcookie",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "perf_event_open",
            "quotactl",
            "quotactl_fd",
            "setdomainname",
            "sethostname",
            "setns",
            "syslog",
            "umount",
            "umount2",
            "unshare",
        ],
    ),
    ("CAP_SYS_BOOT", &["reboot"]),
    ("CAP_SYS_CHROOT", &["chroot"]),
    (
        "CAP_SYS_MODULE",
        &["delete_module", "finit_module", "init_module"],
    ),
    (
        "CAP_SYS_NICE",
        &[
            "get_mempolicy",
            "mbind",
            "set_mempolicy",
            "set_mempolicy_home_node",
        ],
    ),
    ("CAP_SYS_PACCT", &["acct"]),
    (
        "CAP_SYS_PTRACE",
        &["kcmp", "pidfd_getfd", "process_madvise"],
    ),
    ("CAP_SYS_RAWIO", &["ioperm", "iopl"]),
    (
        "CAP_SYS_TIME",
        &["clock_settime", "clock_settime64", "settimeofday", "stime"],
    ),
    ("CAP_SYS_TTY_CONFIG", &["vhangup"]),
    ("CAP_SYSLOG", &["syslog"]),
];

/// Upper bound on syscall numbers for all supported architectures.
const MAX_SYSCALL_NUMBER: i32 = 1024;
/// All `clone` flags that create a namespace: `CLONE_NEWNS`, `CGROUP`, `UTS`, `IPC`, `USER`, `PID` and `NET`.
const NEW_NAMESPACES: u64 = 0x7e02_0000;
/// Allowed arguments of `personality(2)`: `PER_LINUX` and `PER_LINUX32`, each with or without `UNAME26`, and
/// `0xffffffff`, which queries the current value.
const PERSONALITIES: [u64; 5] = [0, 8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// Returns the OCI `linux.seccomp` section for a container with the given capabilities, or `None` if it is unconfined.
pub(crate) fn filter(
    profile: &Seccomp,
    capabilities: &[String],
) -> Result<Option<Value>, ContainerError> {
    match profile {
        Seccomp::Unconfined => Ok(None),
        Seccomp::RuntimeDefault => Ok(Some(runtime_default(capabilities))),
        Seccomp::Localhost(path) => load_localhost_profile(path).map(Some),
    }
}

fn runtime_default(capabilities: &[String]) -> Value {
    let has = |name: &str| capabilities.iter().any(|one| one == name);
    let is_granted = |call: &str| {
        let mut gates = RESTRICTED_SYSCALLS
            .iter()
            .filter(|(_, calls)| calls.contains(&call));
        gates.any(|(capability, _)| has(capability))
    };
    let mut denied: Vec<&str> = RESTRICTED_SYSCALLS
        .iter()
        .flat_map(|(_, calls)| calls.iter().copied())
        .filter(|call| !is_granted(call))
        .collect();
    denied.sort_unstable();
    denied.dedup();

    let may_create_namespaces = has("CAP_SYS_ADMIN");
    // Whether these syscalls are allowed depends on their arguments. `clone3` is a special case, because it passes its
    // arguments in memory, where seccomp cannot inspect them.
    let mut conditional = vec!["personality", "socket"];
    if !may_create_namespaces {
        conditional.extend(["clone", "clone3"]);
    }

    let (names, native) = architectures();
    let allowed: Vec<String> = known_syscalls(&native)
        .into_iter()
        .filter(|name| !denied.contains(&name.as_str()) && !conditional.contains(&name.as_str()))
        .collect();
    let allow = |call: &str, operator: &str, value: u64, second: u64| {
        json!({"names": [call], "action": "SCMP_ACT_ALLOW",
               "args": [{"index": 0, "value": value, "valueTwo": second, "op": operator}]})
    };
    let alg = libc::AF_ALG as u64;
    let vsock = libc::AF_VSOCK as u64;
    let mut rules = vec![
        json!({"names": allowed, "action": "SCMP_ACT_ALLOW"}),
        json!({"names": denied, "action": "SCMP_ACT_ERRNO", "errnoRet": libc::EPERM}),
        // Allow `socket` for every address family except `AF_ALG` and `AF_VSOCK`. Network namespaces do not isolate
        // those two families.
        allow("socket", "SCMP_CMP_LT", alg, 0),
        allow("socket", "SCMP_CMP_EQ", alg + 1, 0),
        allow("socket", "SCMP_CMP_GT", vsock, 0),
    ];
    rules.extend(PERSONALITIES.map(|value| allow("personality", "SCMP_CMP_EQ", value, 0)));
    if !may_create_namespaces {
        rules.push(swap_mask_operands(allow(
            "clone",
            "SCMP_CMP_MASKED_EQ",
            NEW_NAMESPACES,
            0,
        )));
    }

    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": libc::ENOSYS,
        "architectures": names,
        "syscalls": rules,
    })
}

/// Loads a `Localhost` profile, in OCI runtime spec format, from the node's disk.
fn load_localhost_profile(path: &Path) -> Result<Value, ContainerError> {
    let load_error = |cause: &dyn std::fmt::Display| {
        ContainerError::create(format!("cannot load seccomp profile {path:?}: {cause}"))
    };
    let text =
        std::fs::read_to_string(path).map_err(|e| load_error(&crate::error::os_message(&e)))?;
    let mut profile: Value = serde_json::from_str(&text).map_err(|e| load_error(&e))?;
    if let Some(rules) = profile.get_mut("syscalls").and_then(Value::as_array_mut) {
        for rule in rules {
            *rule = swap_mask_operands(rule.take());
        }
    }
    Ok(profile)
}

/// Swaps the value and mask of `SCMP_CMP_MASKED_EQ` conditions, because libcontainer 0.7 reads them in reverse order.
fn swap_mask_operands(mut rule: Value) -> Value {
    for condition in rule["args"].as_array_mut().into_iter().flatten() {
        if condition["op"] == "SCMP_CMP_MASKED_EQ" {
            let mask = condition["value"].take();
            let value = condition["valueTwo"].take();
            condition["value"] = if value.is_null() { json!(0) } else { value };
            condition["valueTwo"] = mask;
        }
    }
    rule
}

/// Returns the native architecture and the compatible architectures whose binaries it can run.
fn architectures() -> (Vec<&'static str>, Vec<ScmpArch>) {
    if cfg!(target_arch = "x86_64") {
        (
            vec!["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
            vec![ScmpArch::X8664, ScmpArch::X86],
        )
    } else if cfg!(target_arch = "aarch64") {
        (
            vec!["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
            vec![ScmpArch::Aarch64, ScmpArch::Arm],
        )
    } else {
        (Vec::new(), vec![ScmpArch::native()])
    }
}

/// Returns the names of all syscalls that the installed libseccomp knows.
fn known_syscalls(architectures: &[ScmpArch]) -> Vec<String> {
    let mut names: Vec<String> = architectures
        .iter()
        .flat_map(|architecture| {
            (0..MAX_SYSCALL_NUMBER).filter_map(|number| {
                ScmpSyscall::from_raw_syscall(number)
                    .get_name_by_arch(*architecture)
                    .ok()
            })
        })
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}
