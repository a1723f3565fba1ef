//! The libcontainer executor, which runs inside the container as the last step of starting a process. It resolves the
//! executable and calls `execve`.
//!
//! Failures in this step are user errors, and their messages match those of other container runtimes. The executor
//! reports a failure to the shim through a close-on-exec pipe, so EOF without a message means success.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::CString;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};

use libcontainer::oci_spec::runtime::Spec;
use libcontainer::workload::{
    Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError,
};
use nix::unistd::AccessFlags;

use crate::exec::TerminalSize;
use crate::{selinux, terminal};

/// The reason that a container's process could not be executed.
#[derive(Debug, thiserror::Error)]
enum ExecError {
    #[error("exec: no command specified")]
    NoCommand,
    #[error("exec: {0:?}: stat {0}: no such file or directory")]
    NoSuchFile(String),
    #[error("exec: {0:?}: executable file not found in $PATH")]
    NotInPath(String),
    #[error("exec: {0:?}: permission denied")]
    PermissionDenied(String),
    #[error("exec: {0:?}: invalid path")]
    InvalidPath(String),
    #[error("exec: {path:?}: {}", cause.desc().to_lowercase())]
    System { path: String, cause: nix::Error },
    #[error("failed to set SELinux label {label}: {cause}")]
    SeLinuxLabel {
        label: String,
        cause: std::io::Error,
    },
}

/// The shim's end of the pipe that reports exec errors.
pub(crate) struct ExecReport {
    reader: std::io::PipeReader,
    writer: Option<Arc<OwnedFd>>,
}

impl ExecReport {
    /// Creates the pipe that reports exec errors, and the executor that writes to it. `size` is the initial terminal
    /// size, if the process has a TTY.
    pub fn new(size: Option<TerminalSize>) -> std::io::Result<(Self, ProgramExecutor)> {
        let (reader, writer) = std::io::pipe()?;
        let writer = Arc::new(OwnedFd::from(writer));
        let executor = ProgramExecutor {
            report: Arc::downgrade(&writer),
            environment: RefCell::default(),
            size,
        };
        Ok((
            ExecReport {
                reader,
                writer: Some(writer),
            },
            executor,
        ))
    }

    /// Waits until the child process has called `execve` or failed. Returns `None` on success, or the child's error
    /// message.
    pub fn outcome(mut self) -> Option<String> {
        // Close the shim's copy of the write end, so that the read sees EOF when the child's copy closes.
        self.writer = None;
        let mut text = String::new();
        let _ = self.reader.read_to_string(&mut text);
        (!text.is_empty()).then_some(text)
    }
}

#[derive(Clone)]
pub(crate) struct ProgramExecutor {
    /// The write end of the pipe. The reference is weak so that [`ExecReport::outcome`] can close it in the shim. A forked
    /// child keeps its own copy of the `ExecReport`, and therefore of the descriptor.
    report: Weak<OwnedFd>,
    environment: RefCell<HashMap<String, String>>,
    size: Option<TerminalSize>,
}

impl ProgramExecutor {
    pub(super) fn report(&self, text: &str) {
        if let Some(writer) = self.report.upgrade() {
            // The text fits in the pipe buffer.
            let _ = nix::unistd::write(&*writer, text.as_bytes());
        }
    }
}

impl Executor for ProgramExecutor {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        find_executable(spec)
            .and_then(|_| apply_selinux_label(spec))
            .map_err(|error| {
                let text = error.to_string();
                self.report(&text);
                ExecutorValidationError::ArgValidationError(text)
            })
    }

    fn setup_envs(&self, variables: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        self.environment.replace(variables);
        Ok(())
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let fail = |error: ExecError| {
            let text = error.to_string();
            self.report(&text);
            Err(ExecutorError::Other(text))
        };
        let path = match find_executable(spec) {
            Ok(path) => path,
            Err(error) => return fail(error),
        };
        let args: Vec<CString> = arguments(spec)
            .iter()
            .filter_map(|a| CString::new(a.as_bytes()).ok())
            .collect();
        let Ok(program) = CString::new(path.clone()) else {
            return fail(ExecError::InvalidPath(path));
        };
        if let Some(size) = self.size {
            // Set the terminal size here rather than through the PTY master, because the process may query the size as
            // soon as it starts.
            terminal::set_size(&std::io::stdin(), size);
        }
        let environment = in_declared_order(self.environment.take(), declared_variables(spec));
        let Err(cause) = nix::unistd::execve(&program, &args, &environment);
        fail(ExecError::System { path, cause })
    }
}

/// Sets the SELinux label that the process gets at its next `execve`. This runs in the executor's `validate` step
/// rather than just before `execve`, because OCI hooks that run in between also need the container's label.
fn apply_selinux_label(spec: &Spec) -> Result<(), ExecError> {
    let process = spec.process().as_ref();
    let Some(label) = process.and_then(|process| process.selinux_label().as_ref()) else {
        return Ok(());
    };
    selinux::set_exec_label(label).map_err(|cause| ExecError::SeLinuxLabel {
        label: label.clone(),
        cause,
    })
}

fn arguments(spec: &Spec) -> &[String] {
    spec.process()
        .as_ref()
        .and_then(|p| p.args().as_deref())
        .unwrap_or_default()
}

fn declared_variables(spec: &Spec) -> &[String] {
    spec.process()
        .as_ref()
        .and_then(|process| process.env().as_deref())
        .unwrap_or_default()
}

/// Returns the environment in the order of the `declared` entries, as runc does. The variables that libcontainer has added
/// come last.
fn in_declared_order(mut variables: HashMap<String, String>, declared: &[String]) -> Vec<CString> {
    let mut ordered: Vec<(String, String)> = declared
        .iter()
        .filter_map(|entry| variables.remove_entry(entry.split_once('=')?.0))
        .collect();
    ordered.extend(variables);
    ordered
        .iter()
        .filter_map(|(name, value)| CString::new(format!("{name}={value}")).ok())
        .collect()
}

/// Resolves the executable like `execvp`, using the container's `PATH`, root and user.
fn find_executable(spec: &Spec) -> Result<String, ExecError> {
    let name = arguments(spec).first().cloned().unwrap_or_default();
    if name.is_empty() {
        return Err(ExecError::NoCommand);
    }
    if name.contains('/') {
        return match check_executable(&name) {
            Ok(()) => Ok(name),
            Err(nix::Error::ENOENT) => Err(ExecError::NoSuchFile(name)),
            Err(cause) => Err(ExecError::System { path: name, cause }),
        };
    }

    let path = declared_variables(spec)
        .iter()
        .rev()
        .find_map(|v| v.strip_prefix("PATH="))
        .unwrap_or("/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    let mut denied = false;
    for directory in path.split(':') {
        let directory = if directory.is_empty() { "." } else { directory };
        let candidate = format!("{directory}/{name}");
        match check_executable(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(nix::Error::EACCES) if Path::new(&candidate).is_file() => denied = true,
            Err(_) => {}
        }
    }

    if denied {
        Err(ExecError::PermissionDenied(name))
    } else {
        Err(ExecError::NotInPath(name))
    }
}

fn check_executable(path: &str) -> Result<(), nix::Error> {
    let status = nix::sys::stat::stat(path)?;
    if status.st_mode & libc::S_IFMT == libc::S_IFDIR {
        return Err(nix::Error::EISDIR);
    }
    nix::unistd::faccessat(
        nix::fcntl::AT_FDCWD,
        path,
        AccessFlags::X_OK,
        nix::fcntl::AtFlags::AT_EACCESS,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_keeps_its_declared_order() {
        let declared = ["Z=old", "A=b=c", "Z=new"].map(str::to_owned);
        let mut variables = libcontainer::utils::parse_env(&declared);
        variables.insert("HOME".to_owned(), "/".to_owned());

        let environment = in_declared_order(variables, &declared);
        assert_eq!(
            environment,
            [c"Z=new", c"A=b=c", c"HOME=/"].map(CString::from)
        );
    }
}
