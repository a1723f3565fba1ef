//! Where the programs of a build run: containers like any pod's, with a network of their own.
//!
//! All of it is below one directory, which is locked as long as the build lives. What a killed build left there running,
//! mounted or connected is taken away by the next one.

use std::io::{Read, Seek, SeekFrom, Write};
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
use trireme_image::{OwnDirectory, Progress, Ran, RunError, RunOrder, Workshop};

use super::uplink::{self, Uplink};
use crate::down::remove_empty_parents;
use crate::shim;

/// The one pod of a build, and its host's name.
const POD: &str = "build";
/// What a program prints is shown this often.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Of one program's output on the disk; it is shown long before.
const LOG_MAX_BYTES: u64 = 1 << 30;
const HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";
/// What the container runtime mounts by itself.
const MOUNTED: [&str; 3] = ["proc", "dev", "sys"];

pub struct Containers {
    /// Where builds of this store run.
    directory: PathBuf,
    shutdown: CancellationToken,
    kit: OnceCell<Kit>,
    /// A program runs, or is being prepared: what is interrupted now ends by itself.
    busy: AtomicBool,
    screen: Mutex<Screen>,
}

/// What the first program of a build needs.
struct Kit {
    own: OwnDirectory,
    runtime: Runtime,
    sandbox: PodSandbox,
    uplink: Uplink,
    count: AtomicU64,
}

/// What was printed last.
#[derive(Default)]
struct Screen {
    /// The line of a step is not ended yet.
    open: bool,
    /// Ended in the middle of a program's line.
    cut: bool,
}

impl Screen {
    fn print(&mut self, text: &str) {
        print!("{text}");
        // Closed, as by `| head`: the build goes on.
        let _ = std::io::stdout().flush();
    }

    /// What a program says begins on a line of its own.
    fn say(&mut self, text: &str) {
        if std::mem::take(&mut self.open) {
            self.print("\n");
        }
        self.cut = !text.ends_with('\n');
        self.print(text);
    }

    fn end(&mut self) {
        if std::mem::take(&mut self.open) || std::mem::take(&mut self.cut) {
            self.print("\n");
        }
    }
}

impl Containers {
    pub fn new(store: &Path, shutdown: CancellationToken) -> Self {
        Containers {
            directory: store.join("runs"),
            shutdown,
            kit: OnceCell::new(),
            busy: AtomicBool::new(false),
            screen: Mutex::default(),
        }
    }

    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    fn screen(&self) -> std::sync::MutexGuard<'_, Screen> {
        self.screen.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Leaves nothing running or mounted.
    pub async fn close(self) -> Result<()> {
        self.screen().end();
        match self.kit.into_inner() {
            Some(kit) => take_down(&kit.runtime, kit.own).await,
            None => Ok(()),
        }
    }

    async fn kit(&self) -> Result<&Kit> {
        let make = || async {
            let missing = trireme_container::missing_controllers();
            if !missing.is_empty() {
                bail!(
                    "this machine has no control groups for containers: {}",
                    missing.join(", ")
                );
            }
            clear(&self.directory).await?;
            let own = OwnDirectory::new(&self.directory)?;
            let runtime = runtime(own.path()).await?;
            match prepare(&runtime, own.path()).await {
                Ok((sandbox, uplink)) => Ok(Kit {
                    own,
                    runtime,
                    sandbox,
                    uplink,
                    count: AtomicU64::new(0),
                }),
                Err(error) => {
                    take_down(&runtime, own).await?;
                    Err(error)
                }
            }
        };
        self.kit.get_or_try_init(make).await
    }

    async fn run_in(&self, kit: &Kit, order: RunOrder) -> Result<Ran> {
        let number = kit.count.fetch_add(1, Ordering::Relaxed);
        if let Some(before) = number.checked_sub(1) {
            kit.runtime.delete(&id(before)).await?;
        }
        let id = id(number);
        let spec = kit.spec(&id, order);
        let log = spec.log.path.clone();
        kit.runtime.create_and_start(&spec).await.map_err(|error| {
            let advice = match &error {
                ContainerError::Start { .. } if spec.args[0] == "/bin/sh" => {
                    ": the image has no shell, so a program is named with its words in a list, RUN [\"program\", \"word\"]"
                }
                _ => "",
            };
            anyhow::anyhow!("{error}{advice}")
        })?;
        let mut tail = Tail::default();
        let mut looks = tokio::time::interval(LOOK_PAUSE);
        let exit = loop {
            tokio::select! {
                exit = kit.runtime.wait(&id) => break exit?,
                _ = looks.tick() => self.show(&mut tail, &log)?,
                () = self.shutdown.cancelled() => {
                    kit.runtime.kill(&id).await?;
                    bail!("interrupted");
                }
            }
        };
        self.show(&mut tail, &log)?;
        if let Some(error) = exit.error {
            bail!("{error}");
        }
        let own = spec.mounts.iter().map(|mount| &mount.destination);
        let own = own.filter_map(|path| path.strip_prefix("/").ok());
        Ok(Ran {
            exit_code: exit.exit_code,
            changes: kit.runtime.changes(&id),
            mounted: own
                .map(Path::to_path_buf)
                .chain(MOUNTED.map(PathBuf::from))
                .collect(),
        })
    }

    fn show(&self, tail: &mut Tail, log: &Path) -> Result<()> {
        let text = tail.read(log).context("reading what it prints")?;
        if !text.is_empty() {
            self.screen().say(&text);
        }
        Ok(())
    }
}

fn id(number: u64) -> String {
    format!("run-{number}")
}

impl Kit {
    fn spec(&self, id: &str, order: RunOrder) -> ContainerSpec {
        let mount = |destination: &str, path: PathBuf| Mount {
            destination: destination.into(),
            source: MountSource::Bind {
                path,
                sub_path: None,
            },
            read_only: false,
            recursive_read_only: false,
            propagation: Default::default(),
        };
        let file = |name: &str| mount(&format!("/etc/{name}"), self.own.path().join(name));
        let mut env = order.env;
        let mut set = |name: &str, value: &str| {
            if !env.iter().any(|(known, _)| known == name) {
                env.push((name.to_owned(), value.to_owned()));
            }
        };
        set("HOSTNAME", POD);
        set("HOME", order.user.home.as_deref().unwrap_or("/"));
        ContainerSpec {
            id: id.to_owned(),
            labels: Default::default(),
            layers: order.layers,
            namespaces: self.sandbox.namespaces(Some(&self.uplink.namespace)),
            cgroup_parent: self.sandbox.cgroup_parent.clone(),
            args: order.args,
            env,
            cwd: order.cwd,
            user: User {
                uid: order.user.uid,
                gid: order.user.gid,
                supplemental_gids: order.user.supplemental_gids,
            },
            capabilities: Default::default(),
            privileged: false,
            read_only_rootfs: false,
            no_new_privileges: false,
            mounts: vec![
                file("hosts"),
                file("hostname"),
                file("resolv.conf"),
                mount("/dev/shm", self.sandbox.shm.clone()),
            ],
            devices: Vec::new(),
            hooks: Vec::new(),
            limits: Limits::default(),
            oom_score_adj: 0,
            tty: false,
            stdin: false,
            stdin_once: false,
            unmasked_proc: false,
            seccomp: Seccomp::RuntimeDefault,
            app_armor: None,
            selinux: Default::default(),
            sysctls: Default::default(),
            log: LogSpec {
                path: self.own.path().join(format!("{id}.log")),
                max_bytes: LOG_MAX_BYTES,
                max_files: 1,
            },
        }
    }
}

impl Workshop for Containers {
    fn run(
        &self,
        order: RunOrder,
    ) -> Pin<Box<dyn Future<Output = Result<Ran, RunError>> + Send + '_>> {
        Box::pin(async move {
            self.busy.store(true, Ordering::Relaxed);
            let ran = async { self.run_in(self.kit().await?, order).await };
            let ran = ran.await.map_err(|error| RunError(format!("{error:#}")));
            self.busy.store(false, Ordering::Relaxed);
            ran
        })
    }

    fn hear(&self, progress: Progress<'_>) {
        let mut screen = self.screen();
        match progress {
            Progress::Begins {
                step,
                steps,
                instruction,
            } => {
                screen.print(&format!("[{step}/{steps}] {instruction}"));
                screen.open = true;
            }
            Progress::Pulls { image } => screen.say(&format!("fetching {image}\n")),
            Progress::Ends { found } => {
                if found && screen.open {
                    screen.print("  (as before)");
                }
                screen.end();
            }
            Progress::Warns(text) => screen.say(&format!("warning: {text}\n")),
        }
    }
}

/// Reads a growing log in CRI's format; answers what is new of its text.
#[derive(Default)]
struct Tail {
    at: u64,
    /// The beginning of a line that is not whole yet.
    held: Vec<u8>,
}

impl Tail {
    fn read(&mut self, log: &Path) -> std::io::Result<String> {
        let mut file = match std::fs::File::open(log) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(String::new()),
            Err(error) => return Err(error),
        };
        if file.metadata()?.len() < self.at {
            // Begun anew at its limit.
            self.at = 0;
        }
        file.seek(SeekFrom::Start(self.at))?;
        self.at += file.read_to_end(&mut self.held)? as u64;
        let end = self.held.iter().rposition(|byte| *byte == b'\n');
        let rest = self.held.split_off(end.map_or(0, |end| end + 1));
        let whole = std::mem::replace(&mut self.held, rest);
        let mut text = String::new();
        for line in String::from_utf8_lossy(&whole).lines() {
            // Time, stream, whether the line is whole, and what was printed.
            let mut parts = line.splitn(4, ' ').skip(2);
            let is_whole = parts.next() == Some("F");
            text.push_str(parts.next().unwrap_or_default());
            if is_whole {
                text.push('\n');
            }
        }
        Ok(text)
    }
}

/// One for each directory: what it makes in control groups has the same name.
async fn runtime(directory: &Path) -> Result<Runtime> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let executable = std::env::current_exe().context("this program's own path")?;
    let (shim_binary, shim_args) = shim::program(&executable);
    let config = RuntimeConfig {
        state_dir: directory.to_path_buf(),
        cgroup_root: format!("/trireme/build-{name}"),
        shim_binary,
        shim_args,
    };
    Ok(Runtime::open(config).await?)
}

async fn prepare(runtime: &Runtime, directory: &Path) -> Result<(PodSandbox, Uplink)> {
    let sandbox = SandboxSpec {
        pod_uid: POD.to_owned(),
        hostname: POD.to_owned(),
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
    let uplink = uplink::make(directory).await;
    let uplink = uplink.context("making a network for it")?;
    for (name, text) in [
        ("hosts", HOSTS),
        ("hostname", POD),
        ("resolv.conf", uplink.resolv_conf.as_str()),
    ] {
        std::fs::write(directory.join(name), text)?;
    }
    Ok((sandbox, uplink))
}

/// Ends and removes all that a build made there.
async fn take_down(runtime: &Runtime, own: OwnDirectory) -> Result<()> {
    let all = async {
        for container in runtime.list()? {
            runtime.delete(&container.id).await?;
        }
        runtime.remove_sandbox(POD).await?;
        runtime.remove_cgroups()?;
        remove_empty_parents();
        uplink::remove(own.path())
    };
    let result = all.await;
    if result.is_err() {
        // The next build needs what is written there to try again.
        std::mem::forget(own);
    }
    result
}

/// Takes away what killed builds left.
async fn clear(directory: &Path) -> Result<()> {
    let mut result = Ok(());
    for left in OwnDirectory::abandoned(directory)? {
        let path = left.path().to_path_buf();
        let gone = match runtime(&path).await {
            Ok(runtime) => take_down(&runtime, left).await,
            Err(error) => {
                std::mem::forget(left);
                Err(error)
            }
        };
        result = result.and(
            gone.with_context(|| format!("ending what a killed build left in {}", path.display())),
        );
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_read_as_it_grows() {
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
