//! A container's seccomp profile compiled to BPF, for exec'd processes.
//!
//! Compilation takes tens of milliseconds of CPU time, which can exceed a probe's timeout under a low CPU limit. The
//! filter is therefore compiled once, outside the container's cgroup, and cached.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use serde_json::Value;

use crate::error::ContainerError;
use crate::shim::start::CONFIG_FILE;

const FILE: &str = "seccomp.bpf";

pub(crate) struct Filter(Vec<u8>);

impl Filter {
    /// Returns the seccomp filter that the container in `directory` was started with. Later changes to the seccomp
    /// profile file do not affect the result.
    pub fn for_container(directory: &Path) -> Result<Filter, ContainerError> {
        let path = directory.join(FILE);
        let read = || -> Result<Vec<u8>, Box<dyn Error>> {
            if !path.exists() {
                let config: Value =
                    serde_json::from_slice(&fs::read(directory.join(CONFIG_FILE))?)?;
                let temporary = path.with_extension(std::process::id().to_string());
                compile(&config["linux"]["seccomp"])?.export_bpf(File::create(&temporary)?)?;
                fs::rename(temporary, &path)?;
            }
            Ok(fs::read(&path)?)
        };
        let failed = |cause| ContainerError::io("compile the seccomp filter", &path, cause);
        read().map(Filter).map_err(failed)
    }

    /// Installs the filter in the current process.
    pub fn load(&self) -> io::Result<()> {
        let steps = self.0.len() / size_of::<libc::sock_filter>();
        let program = libc::sock_fprog {
            len: u16::try_from(steps).map_err(io::Error::other)?,
            filter: self.0.as_ptr().cast_mut().cast(),
        };
        let mode = libc::SECCOMP_SET_MODE_FILTER;
        // SAFETY: the kernel only copies the program, which outlives the call and has the stated length.
        match unsafe { libc::syscall(libc::SYS_seccomp, mode, 0, &raw const program) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn action(name: &Value, errno: &Value) -> Result<ScmpAction, Box<dyn Error>> {
    let errno = errno.as_i64().map_or(Ok(libc::EPERM), i32::try_from)?;
    Ok(ScmpAction::from_str(text(name), Some(errno))?)
}

/// Compiles a profile with the same semantics as libcontainer.
fn compile(profile: &Value) -> Result<ScmpFilterContext, Box<dyn Error>> {
    let default_action = action(&profile["defaultAction"], &profile["defaultErrnoRet"])?;
    let mut filter = ScmpFilterContext::new(default_action)?;
    for architecture in items(&profile["architectures"]) {
        filter.add_arch(text(architecture).parse()?)?;
    }

    for rule in items(&profile["syscalls"]) {
        let action = action(&rule["action"], &rule["errnoRet"])?;
        if action == default_action {
            continue;
        }
        let mut conditions = Vec::new();
        let mut arguments = BTreeSet::new();
        for condition in items(&rule["args"]) {
            let number = |field: &str| condition[field].as_u64().unwrap_or(0);
            let operator = match text(&condition["op"]).parse()? {
                ScmpCompareOp::MaskedEqual(_) => ScmpCompareOp::MaskedEqual(number("valueTwo")),
                operator => operator,
            };
            let argument = u32::try_from(number("index"))?;
            arguments.insert(argument);
            conditions.push(ScmpArgCompare::new(argument, operator, number("value")));
        }

        // If a seccomp rule has several conditions on the same syscall argument, add each condition as a separate rule,
        // so that they are combined with OR.
        let cases: Vec<&[ScmpArgCompare]> = match arguments.len() < conditions.len() {
            true => conditions.chunks(1).collect(),
            false => vec![&conditions],
        };
        let calls =
            items(&rule["names"]).filter_map(|name| ScmpSyscall::from_name(text(name)).ok());
        for call in calls {
            for case in &cases {
                filter.add_rule_conditional(action, call, case)?;
            }
        }
    }
    Ok(filter)
}
