//! Build sandbox: runs the `RUN` steps of a build in ordinary containers with their own network.
//!
//! All state is under one directory, which is locked for the duration of the build. If a build is killed, the next
//! build cleans up the processes, mounts and network that were left behind.

use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use trireme_container::{
    ContainerError, ContainerSpec, Limits, LogSpec, Mount, MountSource, PodSandbox, Qos, Runtime,
    RuntimeConfig, SandboxSpec, Seccomp, User,
};
use trireme_image::{
    BuildExecutor, Progress, RunError, RunMount, RunMountSource, RunNetwork, RunRequest, RunResult,
    StagingDir,
};
use trireme_sync::lock;

use super::build_network::{self, BuildNetwork};
use crate::cleanup::remove_empty_parents;
use crate::shim;

/// Pod UID and hostname of the single pod in which an image build runs its `RUN` steps.
const POD: &str = "build";
/// Interval at which new output of a Dockerfile `RUN` step is copied from its log file to the terminal.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum size of the log file of a Dockerfile `RUN` step. Output is copied to the terminal long before the file
/// reaches this size.
const LOG_MAX_BYTES: u64 = 1 << 30;
const HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";
/// Directories that the container runtime mounts itself.
const MOUNTED: [&str; 3] = ["proc", "dev", "sys"];

pub struct BuildSandbox {
    /// The directory that contains one subdirectory for each build that uses this image store.
    directory: PathBuf,
    hostname: String,
    /// Permits `RUN --device`.
    allow_devices: bool,
    shutdown: CancellationToken,
    resources: OnceCell<SandboxResources>,
    /// True while a Dockerfile `RUN` step is starting or running. If the build is interrupted during that time, the
    /// step stops its own command.
    busy: AtomicBool,
    console: Mutex<Console>,
}

/// Sandbox resources, created for the first `RUN` step of a build.
struct SandboxResources {
    staging_dir: StagingDir,
    runtime: Runtime,
    sandbox: PodSandbox,
    network: BuildNetwork,
    count: AtomicU64,
}

/// State of the terminal output.
#[derive(Default)]
struct Console {
    /// True if the heading that announces the current build step has been printed without its trailing newline.
    in_heading: bool,
    /// True if the step's output ended in the middle of a line.
    mid_line: bool,
}

impl Console {
    fn print(&mut self, text: &str) {
        print!("{text}");
        // The build continues if stdout is closed, for example by `| head`.
        let _ = std::io::stdout().flush();
    }

    /// Prints a step's output, starting on a new line after its heading.
    fn print_output(&mut self, text: &str) {
        if std::mem::take(&mut self.in_heading) {
            self.print("\n");
        }
        self.mid_line = !text.ends_with('\n');
        self.print(text);
    }

    fn end_line(&mut self) {
        if std::mem::take(&mut self.in_heading) || std::mem::take(&mut self.mid_line) {
            self.print("\n");
        }
    }
}

impl BuildSandbox {
    pub fn new(
        store: &Path,
        hostname: Option<&String>,
        allow_devices: bool,
        shutdown: CancellationToken,
    ) -> Self {
        BuildSandbox {
            directory: store.join("runs"),
            hostname: hostname.map_or(POD, String::as_str).to_owned(),
            allow_devices,
            shutdown,
            resources: OnceCell::new(),
            busy: AtomicBool::new(false),
            console: Mutex::default(),
        }
    }

    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    /// Stops the containers of this image build and removes their mounts.
    pub async fn close(self) -> Result<()> {
        lock(&self.console).end_line();
        match self.resources.into_inner() {
            Some(resources) => tear_down(&resources.runtime, resources.staging_dir).await,
            None => Ok(()),
        }
    }

    async fn resources(&self) -> Result<&SandboxResources> {
        let make = || async {
            let missing = trireme_container::missing_controllers();
            if !missing.is_empty() {
                bail!(
                    "cgroup controllers that containers require are not available on this machine: {}",
                    missing.join(", ")
                );
            }
            clean_up_abandoned(&self.directory).await?;
            let staging_dir = StagingDir::new(&self.directory)?;
            // The runtime stores each step's environment, which can contain secrets.
            std::fs::set_permissions(staging_dir.path(), PermissionsExt::from_mode(0o700))?;
            let runtime = runtime(staging_dir.path()).await?;
            match prepare(&runtime, staging_dir.path(), &self.hostname).await {
                Ok((sandbox, uplink)) => Ok(SandboxResources {
                    staging_dir,
                    runtime,
                    sandbox,
                    network: uplink,
                    count: AtomicU64::new(0),
                }),
                Err(error) => {
                    tear_down(&runtime, staging_dir).await?;
                    Err(error)
                }
            }
        };
        self.resources.get_or_try_init(make).await
    }

    async fn run_in(&self, resources: &SandboxResources, request: RunRequest) -> Result<RunResult> {
        let number = resources.count.fetch_add(1, Ordering::Relaxed);
        if let Some(before) = number.checked_sub(1) {
            resources.runtime.delete(&id(before)).await?;
        }
        let id = id(number);
        let edits = trireme_agent::build_step_edits(&request.devices, self.allow_devices)?;
        let spec = resources.spec(&id, &self.hostname, request, edits);
        let log = spec.log.path.clone();
        resources.runtime.create_and_start(&spec).await.map_err(|error| {
            let advice = match &error {
                ContainerError::Start { .. } if spec.args[0] == "/bin/sh" => {
                    ": the image has no shell, so use the exec form, RUN [\"program\", \"argument\"]"
                }
                _ => "",
            };
            anyhow::anyhow!("{error}{advice}")
        })?;

        let mut tail = Tail::default();
        let mut polls = tokio::time::interval(LOG_POLL_INTERVAL);
        let exit = loop {
            tokio::select! {
                exit = resources.runtime.wait(&id) => break exit?,
                _ = polls.tick() => self.show(&mut tail, &log)?,
                () = self.shutdown.cancelled() => {
                    resources.runtime.kill(&id).await?;
                    bail!("interrupted");
                }
            }
        };
        self.show(&mut tail, &log)?;
        if let Some(error) = exit.error {
            bail!("{error}");
        }

        let mount_points = spec.mounts.iter().map(|mount| &mount.destination);
        let mount_points = mount_points.filter_map(|path| path.strip_prefix("/").ok());
        Ok(RunResult {
            exit_code: exit.exit_code,
            changes: resources.runtime.upper_dir(&id),
            mounted: mount_points
                .map(Path::to_path_buf)
                .chain(MOUNTED.map(PathBuf::from))
                .collect(),
        })
    }

    fn show(&self, tail: &mut Tail, log: &Path) -> Result<()> {
        let text = tail.read(log).context("failed to read the step's output")?;
        if !text.is_empty() {
            lock(&self.console).print_output(&text);
        }
        Ok(())
    }
}

fn id(number: u64) -> String {
    format!("run-{number}")
}

fn container_mount(mount: RunMount) -> Mount {
    Mount {
        destination: mount.target,
        source: match mount.source {
            RunMountSource::Bind(path) => MountSource::Bind {
                path,
                sub_path: None,
            },
            RunMountSource::Tmpfs { size_bytes } => MountSource::Tmpfs {
                size_bytes,
                mode: 0o1777,
            },
        },
        read_only: mount.read_only,
        recursive_read_only: false,
        propagation: Default::default(),
    }
}

impl SandboxResources {
    fn spec(
        &self,
        id: &str,
        hostname: &str,
        request: RunRequest,
        edits: trireme_agent::ContainerEdits,
    ) -> ContainerSpec {
        let mount = |target: &str, path: PathBuf| RunMount {
            source: RunMountSource::Bind(path),
            target: target.into(),
            read_only: false,
        };
        let file = |name: &str| mount(&format!("/etc/{name}"), self.staging_dir.path().join(name));
        let standard = [
            file("hosts"),
            file("hostname"),
            file("resolv.conf"),
            mount("/dev/shm", self.sandbox.shm.clone()),
        ];

        let mounts = standard.into_iter().chain(request.mounts);
        let network = match request.network {
            RunNetwork::Default => Some(&*self.network.namespace),
            RunNetwork::None => Some(&*self.network.isolated_namespace),
            RunNetwork::Host => None,
        };
        let mut env = request.env;
        env.retain(|(name, _)| !edits.environment.contains_key(name));
        env.extend(edits.environment);

        let mut set = |name: &str, value: &str| {
            if !env.iter().any(|(known, _)| known == name) {
                env.push((name.to_owned(), value.to_owned()));
            }
        };
        set("HOSTNAME", hostname);
        set("HOME", request.user.home.as_deref().unwrap_or("/"));
        ContainerSpec {
            public_id: None,
            handler: None,
            id: id.to_owned(),
            labels: Default::default(),
            layers: request.layers,
            namespaces: self.sandbox.namespaces(network),
            cgroup_parent: self.sandbox.cgroup_parent.clone(),
            args: request.args,
            env,
            cwd: request.cwd,
            user: User {
                uid: request.user.uid,
                gid: request.user.gid,
                supplemental_gids: [request.user.supplemental_gids, edits.groups].concat(),
            },
            capabilities: Default::default(),
            privileged: request.privileged,
            read_only_rootfs: false,
            no_new_privileges: false,
            mounts: mounts.map(container_mount).chain(edits.mounts).collect(),
            devices: edits.nodes,
            hooks: edits.hooks,
            limits: Limits::default(),
            oom_score_adj: 0,
            tty: false,
            stdin: false,
            stdin_once: false,
            unmasked_proc: false,
            seccomp: match request.privileged {
                true => Seccomp::Unconfined,
                false => Seccomp::RuntimeDefault,
            },
            app_armor: None,
            selinux: Default::default(),
            sysctls: Default::default(),
            log: LogSpec {
                path: self.staging_dir.path().join(format!("{id}.log")),
                max_bytes: LOG_MAX_BYTES,
                max_files: 1,
            },
        }
    }
}

impl BuildExecutor for BuildSandbox {
    fn run(
        &self,
        request: RunRequest,
    ) -> Pin<Box<dyn Future<Output = Result<RunResult, RunError>> + Send + '_>> {
        Box::pin(async move {
            self.busy.store(true, Ordering::Relaxed);
            let result = async { self.run_in(self.resources().await?, request).await };
            let result = result.await.map_err(|error| RunError(format!("{error:#}")));
            self.busy.store(false, Ordering::Relaxed);
            result
        })
    }

    fn on_progress(&self, progress: Progress<'_>) {
        let mut console = lock(&self.console);
        match progress {
            Progress::StepStarted {
                step,
                steps,
                instruction,
            } => {
                console.print(&format!("[{step}/{steps}] {instruction}"));
                console.in_heading = true;
            }
            Progress::Pulling { image } => console.print_output(&format!("pulling {image}\n")),
            Progress::StepFinished { cached: found } => {
                if found && console.in_heading {
                    console.print("  (cached)");
                }
                console.end_line();
            }
            Progress::Warning(text) => console.print_output(&format!("warning: {text}\n")),
        }
    }
}

/// Follows a growing log file in CRI format and returns the new text.
#[derive(Default)]
struct Tail {
    offset: u64,
    /// Bytes read from the log file after its last newline. They are kept until the rest of the line is written.
    partial_line: Vec<u8>,
}

impl Tail {
    fn read(&mut self, log: &Path) -> std::io::Result<String> {
        let mut file = match std::fs::File::open(log) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(String::new()),
            Err(error) => return Err(error),
        };
        if file.metadata()?.len() < self.offset {
            // The log file reached its size limit and writing restarted at the beginning of the file, so read from the
            // beginning.
            self.offset = 0;
        }
        file.seek(SeekFrom::Start(self.offset))?;
        self.offset += file.read_to_end(&mut self.partial_line)? as u64;
        let end = self.partial_line.iter().rposition(|byte| *byte == b'\n');
        let rest = self.partial_line.split_off(end.map_or(0, |end| end + 1));
        let complete_lines = std::mem::replace(&mut self.partial_line, rest);
        let mut text = String::new();
        for line in String::from_utf8_lossy(&complete_lines).lines() {
            // A CRI log line has four fields: a timestamp, the stream name, a tag (`F` for a full line) and the
            // content. Skip the first two.
            let mut parts = line.splitn(4, ' ').skip(2);
            let is_full_line = parts.next() == Some("F");
            text.push_str(parts.next().unwrap_or_default());
            if is_full_line {
                text.push('\n');
            }
        }
        Ok(text)
    }
}

/// Opens the container runtime for a build directory. Its root cgroup is named after the directory.
async fn runtime(directory: &Path) -> Result<Runtime> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let executable =
        std::env::current_exe().context("failed to get the path of the current executable")?;
    let (shim_binary, shim_args) = shim::program(&executable);
    let config = RuntimeConfig {
        state_dir: directory.to_path_buf(),
        cgroup_root: format!("/trireme/build-{name}"),
        shim_binary,
        shim_args,
    };
    Ok(Runtime::open(config).await?)
}

async fn prepare(
    runtime: &Runtime,
    directory: &Path,
    hostname: &str,
) -> Result<(PodSandbox, BuildNetwork)> {
    let sandbox = SandboxSpec {
        handler: None,
        pod_uid: POD.to_owned(),
        hostname: hostname.to_owned(),
        qos: Qos::BestEffort,
        limits: Limits::default(),
        host_network: false,
        host_ipc: false,
        host_pid: false,
        share_process_namespace: false,
        sysctls: Default::default(),
        first_user: None,
    };
    let sandbox = runtime.create_sandbox(&sandbox).await?;
    let uplink = build_network::create(directory).await;
    let uplink = uplink.context("failed to create the build network")?;
    for (name, text) in [
        ("hosts", HOSTS),
        ("hostname", hostname),
        ("resolv.conf", uplink.resolv_conf.as_str()),
    ] {
        std::fs::write(directory.join(name), text)?;
    }
    Ok((sandbox, uplink))
}

/// Stops and removes everything that a build created.
async fn tear_down(runtime: &Runtime, staging_dir: StagingDir) -> Result<()> {
    let all = async {
        for container in runtime.list()? {
            runtime.delete(&container.id).await?;
        }
        runtime.remove_sandbox(POD).await?;
        runtime.remove_cgroups()?;
        remove_empty_parents();
        build_network::remove(staging_dir.path())
    };
    let result = all.await;
    if result.is_err() {
        // Cleanup failed, so do not delete the build's directory. The next build retries the cleanup from the state
        // files in that directory.
        std::mem::forget(staging_dir);
    }
    result
}

/// Cleans up after builds that were killed.
async fn clean_up_abandoned(directory: &Path) -> Result<()> {
    let mut result = Ok(());
    for abandoned in StagingDir::abandoned(directory)? {
        let path = abandoned.path().to_path_buf();
        let removed = match runtime(&path).await {
            Ok(runtime) => tear_down(&runtime, abandoned).await,
            Err(error) => {
                std::mem::forget(abandoned);
                Err(error)
            }
        };
        result = result.and(removed.with_context(|| {
            format!(
                "failed to clean up after a killed build in {}",
                path.display()
            )
        }));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_follows_growing_log() {
        let scratch = tempfile::tempdir().expect("directory");
        let path = scratch.path().join("log");
        let mut tail = Tail::default();
        assert_eq!(tail.read(&path).expect("read"), "");
        let mut file = std::fs::File::create(&path).expect("log");
        file.write_all(b"t stdout F one two\nt stderr P thr")
            .expect("write");
        assert_eq!(tail.read(&path).expect("read"), "one two\n");
        file.write_all(b"ee\nt stderr F e\n").expect("write");
        assert_eq!(tail.read(&path).expect("read"), "threee\n");
    }
}
