//! Executes a CNI plugin.

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::Value;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// ADD can wait for a DHCP server or for the plugin's own daemon.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);
const OTHER_TIMEOUT: Duration = Duration::from_secs(30);
/// The amount of each output stream that is kept. A result has a few hundred bytes.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
#[error("CNI plugin {plugin:?} failed ({command}): {cause}")]
pub(crate) struct PluginError {
    pub plugin: String,
    pub command: &'static str,
    pub cause: Cause,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Cause {
    #[error("it is not installed in {0}")]
    Missing(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    /// The plugin has printed an error in the format of the specification.
    #[error("{0:.700}")]
    Reported(String),
    #[error("{status}: {output:.500}")]
    Exit { status: ExitStatus, output: String },
    #[error("its output is not a CNI result: {0:.200}")]
    InvalidResult(String),
}

/// The directories that contain the plugins.
pub(super) struct Plugins<'a>(pub &'a [PathBuf]);

impl Plugins<'_> {
    fn search_path(&self) -> String {
        let directories: Vec<_> = self
            .0
            .iter()
            .map(|directory| directory.to_string_lossy())
            .collect();
        directories.join(":")
    }

    pub fn find(&self, plugin: &str, command: &'static str) -> Result<PathBuf, PluginError> {
        let mut paths = self.0.iter().map(|directory| directory.join(plugin));
        paths
            .find(|path| path.is_file())
            .ok_or_else(|| PluginError {
                plugin: plugin.to_owned(),
                command,
                cause: Cause::Missing(self.search_path()),
            })
    }

    /// Runs a plugin, and returns its standard output.
    pub async fn run(
        &self,
        plugin: &str,
        command: &'static str,
        environment: &[(&str, String)],
        request: &Value,
    ) -> Result<Vec<u8>, PluginError> {
        let mut process = Command::new(self.find(plugin, command)?);
        // The agent's environment can contain the join token.
        process
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("CNI_COMMAND", command)
            .env("CNI_PATH", self.search_path())
            .envs(environment.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let timeout = if command == "ADD" {
            ADD_TIMEOUT
        } else {
            OTHER_TIMEOUT
        };
        tokio::time::timeout(timeout, communicate(process, request.to_string()))
            .await
            .unwrap_or(Err(Cause::Timeout(timeout)))
            .map_err(|cause| PluginError {
                plugin: plugin.to_owned(),
                command,
                cause,
            })
    }
}

/// The process group of a plugin and of the IPAM plugin that it may start. It is killed if this value is dropped or the agent
/// dies, because an ADD that went on could finish after the next DEL.
struct ProcessGroup {
    /// A shell that waits for the end of a pipe from the agent.
    leader: Child,
}

impl ProcessGroup {
    fn create() -> io::Result<ProcessGroup> {
        let leader = Command::new("/bin/sh")
            .args(["-c", "read _; kill -s KILL 0"])
            .env_clear()
            .process_group(0)
            .stdin(Stdio::piped())
            .spawn()?;
        Ok(ProcessGroup { leader })
    }

    fn id(&self) -> Option<Pid> {
        self.leader.id().map(|pid| Pid::from_raw(pid as i32))
    }

    /// Leaves the daemons of a finished plugin running.
    async fn release(mut self) -> io::Result<()> {
        self.leader.kill().await
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.id() {
            let _ = killpg(id, Signal::SIGKILL);
        }
    }
}

async fn communicate(mut process: Command, input: String) -> Result<Vec<u8>, Cause> {
    let group = ProcessGroup::create()?;
    let mut child = process
        .process_group(group.id().map_or(0, Pid::as_raw))
        .spawn()?;
    let stdin = child.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            // The exit status explains why a plugin has not read its input.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };
    let ((), stdout, stderr) = tokio::join!(
        write,
        read_limited(child.stdout.take()),
        read_limited(child.stderr.take())
    );

    let status = child.wait().await?;
    group.release().await?;
    if status.success() {
        return Ok(stdout);
    }
    let error: Value = serde_json::from_slice(&stdout).unwrap_or_default();
    Err(match (error["msg"].as_str(), error["details"].as_str()) {
        (Some(message), Some(details)) => Cause::Reported(format!("{message}; {details}")),
        (Some(message), None) => Cause::Reported(message.to_owned()),
        (None, _) => Cause::Exit {
            status,
            output: printable(&[stderr, stdout].concat()),
        },
    })
}

/// Closes the pipe at the limit, which ends a plugin that prints forever.
async fn read_limited(stream: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut output = Vec::new();
    if let Some(stream) = stream {
        let _ = stream.take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await;
    }
    output
}

pub(super) fn printable(output: &[u8]) -> String {
    String::from_utf8_lossy(output)
        .trim()
        .replace(char::is_control, " ")
}
