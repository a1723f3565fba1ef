//! Lightweight test machines. Each is a systemd-nspawn container that boots systemd on an overlay of the host's root
//! file system. A machine boots in half a second, has a private network and can simulate a power failure.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::Pid;

use crate::eventually;

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Directories of the host that the test machines must not see: an installation needs neither sources nor build tools.
const HIDDEN: [&str; 3] = [CHECKOUT, "/root/.cargo", "/root/.cache"];
/// The directory that lists the enabled systemd services. A test machine inherits the host's root file system, so this
/// directory is removed in each machine. Otherwise, the host's enabled services would start there too.
const WANTS: &str = "etc/systemd/system/multi-user.target.wants";
/// A systemd unit that remounts the cgroup hierarchies as writable. Without it, they are read-only inside a test
/// machine.
const CGROUP_REMOUNT_UNIT: &str = "[Unit]
DefaultDependencies=no
Before=basic.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'for it in /sys/fs/cgroup/*; do mount -o remount,bind,rw $it; done'
[Install]
WantedBy=basic.target
";

/// A set of test machines (systemd-nspawn containers) that are connected to one network bridge. Use it inside
/// [`in_private_network`](crate::isolation::in_private_network).
pub struct Rack {
    machines: Vec<Machine>,
    // The temporary directory that holds the machines' files. This field is declared last, so that the directory is
    // removed only after the machines are dropped.
    scratch: tempfile::TempDir,
}

pub struct Machine {
    pub name: String,
    pub address: String,
    home: PathBuf,
    running: Option<Running>,
}

struct Running {
    nspawn: Child,
    /// PID of the init process, once the machine has booted.
    init: Option<Pid>,
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output();
    let output = output.with_context(|| format!("failed to start {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} {arguments:?} failed: {stderr}"
    );
    Ok(())
}

/// Hides `path` of the host in the overlay whose upper directory is `upper`.
fn create_whiteout(upper: &Path, path: &Path) -> Result<()> {
    let whiteout = upper.join(path.strip_prefix("/")?);
    fs::create_dir_all(whiteout.parent().context("cannot hide the root")?)?;
    // The overlay takes the mode of a directory from its upper layer.
    for (on_host, in_upper) in path.ancestors().zip(whiteout.ancestors()).skip(1) {
        fs::set_permissions(in_upper, fs::metadata(on_host)?.permissions())?;
    }
    Ok(mknod(&whiteout, SFlag::S_IFCHR, Mode::empty(), 0)?)
}

/// Builds Trireme's Debian package from the binaries under test, in the same way as `make package`. Returns the path of
/// the package.
pub fn package(directory: &Path) -> Result<PathBuf> {
    let trireme = crate::cluster::trireme()?;
    let binaries = trireme
        .parent()
        .context("the trireme binary has no directory")?;
    let output = Command::new(Path::new(CHECKOUT).join("scripts/package.sh"))
        .arg(directory)
        .arg(binaries)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.success(),
        "scripts/package.sh failed: {stderr}"
    );
    let entries = std::fs::read_dir(directory)?;
    let mut paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let is_deb = |path: &PathBuf| path.extension().is_some_and(|it| it == "deb");
    paths
        .find(is_deb)
        .context("scripts/package.sh produced no .deb file")
}

/// Downloads Debian packages and their missing dependencies, for installation on test machines rather than on the host.
pub fn download_packages(directory: &Path, names: &[&str]) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(directory.join("partial"))?;
    let archives = format!("Dir::Cache::archives={}", directory.display());
    let install = [
        "install",
        "--yes",
        "--download-only",
        "--no-install-recommends",
    ];
    let options = ["-o", &archives, "-o", "APT::Sandbox::User=root"];
    // `scripts/run-tests.sh` hides the HTTP proxy from the tests, and passes it in this variable.
    let proxy = std::env::var("TRIREME_DOWNLOAD_PROXY").unwrap_or_default();
    let apt_get = [&format!("http_proxy={proxy}"), "apt-get"];
    run("env", &[&apt_get[..], &install, &options, names].concat())?;

    let paths = fs::read_dir(directory)?.filter_map(|entry| Some(entry.ok()?.path()));
    Ok(paths
        .filter(|path| path.extension().is_some_and(|it| it == "deb"))
        .collect())
}

impl Rack {
    pub fn new() -> Result<Rack> {
        ensure!(
            Path::new("/lib/systemd/systemd").exists(),
            "test machines boot the host's root file system, which has no systemd; install systemd and dbus"
        );
        let scratch = tempfile::Builder::new()
            .prefix("trireme-e2e-")
            .tempdir_in(crate::test_directory())?;
        Ok(Rack {
            machines: Vec::new(),
            scratch,
        })
    }

    /// Adds a machine and boots it. `files` are copied to its `/root`.
    pub fn add(&mut self, name: &str, address: &str, files: &[&Path]) -> Result<()> {
        let home = self.scratch.path().join(name);
        let changes = home.join("changes");
        let root = home.join("root");
        for folder in ["changes/root", "work", "root", "stored"] {
            fs::create_dir_all(home.join(folder))?;
        }

        for hidden in HIDDEN.iter().filter_map(|path| fs::canonicalize(path).ok()) {
            create_whiteout(&changes, &hidden)?;
        }
        let layers = format!(
            "lowerdir=/,upperdir={},workdir={}",
            changes.display(),
            home.join("work").display()
        );
        let target = root.to_str().context("path is not valid UTF-8")?;
        run(
            "mount",
            &["-t", "overlay", "overlay", "-o", &layers, target],
        )?;
        self.machines.push(Machine {
            name: name.to_owned(),
            address: address.to_owned(),
            home,
            running: None,
        });

        let _ = fs::remove_dir_all(root.join(WANTS));
        // Disable automatic man-db updates. Otherwise, man-db rebuilds its index after every package installation,
        // which takes seconds.
        let _ = fs::remove_file(root.join("var/lib/man-db/auto-update"));
        let units = root.join("etc/systemd/system");
        fs::create_dir_all(units.join("basic.target.wants"))?;
        fs::write(units.join("groups.service"), CGROUP_REMOUNT_UNIT)?;
        symlink(
            "../groups.service",
            units.join("basic.target.wants/groups.service"),
        )?;

        let _ = fs::remove_file(units.join("default.target"));
        symlink(
            "/lib/systemd/system/multi-user.target",
            units.join("default.target"),
        )?;
        fs::write(root.join("etc/hostname"), format!("{name}\n"))?;

        let id = fs::read_to_string("/proc/sys/kernel/random/uuid")?.replace('-', "");
        fs::write(root.join("etc/machine-id"), id)?;
        for file in files {
            let copy = file.file_name().context("path has no file name")?;
            fs::copy(file, root.join("root").join(copy))?;
        }

        // Each /24 has its own bridge, on which the test's network namespace is the router.
        let subnet = address.rsplit_once('.').context("not an IPv4 address")?.0;
        let bridge = format!("rack{subnet}");
        let gateway = format!("{subnet}.1");
        if run("ip", &["link", "show", &bridge]).is_err() {
            run(
                "ip",
                &[
                    "link",
                    "add",
                    &bridge,
                    "up",
                    "address",
                    "02:00:00:00:00:01",
                    "type",
                    "bridge",
                ],
            )?;
            run(
                "ip",
                &["addr", "add", &format!("{gateway}/24"), "dev", &bridge],
            )?;
        }

        run("ip", &["netns", "add", name])?;
        let port = format!("to-{name}");
        let inside = ["type", "veth", "peer", "name", "eth0", "netns", name];
        run("ip", &[&["link", "add", &port][..], &inside].concat())?;
        run("ip", &["link", "set", &port, "master", &bridge, "up"])?;

        let cidr = format!("{address}/24");
        for args in [
            &["link", "set", "lo", "up"][..],
            &["addr", "add", &cidr, "dev", "eth0"],
            &["link", "set", "eth0", "up"],
            &["route", "add", "default", "via", &gateway],
        ] {
            run("ip", &[&["-n", name][..], args].concat())?;
        }
        self.power_on(name)
    }

    fn machine(&mut self, name: &str) -> Result<&mut Machine> {
        let found = self.machines.iter_mut().find(|one| one.name == name);
        found.with_context(|| format!("machine {name} not found"))
    }

    pub fn address(&mut self, name: &str) -> Result<String> {
        Ok(self.machine(name)?.address.clone())
    }

    /// Copies the files of a directory of the host to a machine.
    pub fn copy_directory(&mut self, name: &str, from: &Path, to: &str) -> Result<()> {
        let target = self
            .machine(name)?
            .home
            .join("root")
            .join(to.trim_start_matches('/'));
        fs::create_dir_all(&target)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            fs::copy(entry.path(), target.join(entry.file_name()))?;
        }
        Ok(())
    }

    pub fn power_on(&mut self, name: &str) -> Result<()> {
        let machine = self.machine(name)?;
        let console = machine.home.join("console");
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(&console)?;
        let stored = machine.home.join("stored");
        let nspawn = Command::new("systemd-nspawn")
            .env("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "1")
            .args([
                "--quiet",
                "--register=no",
                "--keep-unit",
                "--boot",
                "--console=pipe",
            ])
            .args(["--capability=all", &format!("--machine={name}")])
            .arg(format!("--network-namespace-path=/run/netns/{name}"))
            // Bind-mount the data directory from outside the machine's root overlay. Container root file systems are
            // overlays too, and cannot be stored on another overlay.
            .arg(format!("--bind={}:/var/lib/trireme", stored.display()))
            .arg("--directory")
            .arg(machine.home.join("root"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("failed to start systemd-nspawn (run scripts/peers.sh to download it)")?;

        let nspawn_pid = nspawn.id();
        machine.running = Some(Running { nspawn, init: None });
        let (init, _) = eventually(&format!("{name} has booted"), BOOT_TIMEOUT, || {
            let children =
                fs::read_to_string(format!("/proc/{nspawn_pid}/task/{nspawn_pid}/children"))?;
            let console = || fs::read_to_string(&console).unwrap_or_default();
            let init = children.split_whitespace().next().with_context(console)?;
            let output = command_in_machine(init, "systemctl is-system-running").output()?;
            let state = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            ensure!(
                matches!(&*state, "running" | "degraded"),
                "system state is {state:?}"
            );
            Ok(init.parse::<i32>()?)
        })?;
        if let Some(running) = &mut machine.running {
            running.init = Some(Pid::from_raw(init));
        }
        Ok(())
    }

    /// Simulates a power failure of the named test machine by killing all of its processes with SIGKILL.
    pub fn cut_power(&mut self, name: &str) -> Result<()> {
        let machine = self.machine(name)?;
        let running = machine.running.take();
        running
            .with_context(|| format!("{name} is powered off"))?
            .stop(Signal::SIGKILL)
    }

    /// Simulates a disk replacement on a powered-off test machine: erases its Trireme data directory and purges the
    /// `trireme` package.
    pub fn replace_disk(&mut self, name: &str) -> Result<()> {
        let machine = self.machine(name)?;
        ensure!(machine.running.is_none(), "{name} is still powered on");
        fs::remove_dir_all(machine.home.join("stored"))?;
        fs::create_dir(machine.home.join("stored"))?;
        let root = machine.home.join("root");
        let target = root.to_str().context("path is not valid UTF-8")?.to_owned();
        run(
            "dpkg",
            &["--root", &target, "--force-all", "--purge", "trireme"],
        )
    }

    /// Reboots a machine gracefully, like `systemctl reboot`.
    pub fn reboot(&mut self, name: &str) -> Result<()> {
        let machine = self.machine(name)?;
        let running = machine.running.take();
        running
            .with_context(|| format!("{name} is powered off"))?
            .stop(Signal::SIGTERM)?;
        self.power_on(name)
    }

    /// Powers on the machines that have shut down for a reboot of their own, and returns their names.
    pub fn finish_reboots(&mut self) -> Result<Vec<String>> {
        /// systemd-nspawn exits with this code when its container reboots.
        const REBOOT_EXIT_CODE: i32 = 133;

        let mut names = Vec::new();
        for machine in &mut self.machines {
            let exit = machine
                .running
                .as_mut()
                .map(|running| running.nspawn.try_wait());
            if let Some(status) = exit.transpose()?.flatten() {
                machine.running = None;
                ensure!(
                    status.code() == Some(REBOOT_EXIT_CODE),
                    "{} ended with {status}",
                    machine.name
                );
                names.push(machine.name.clone());
            }
        }
        names.iter().try_for_each(|name| self.power_on(name))?;
        Ok(names)
    }

    /// Runs a shell script on a machine and returns its stdout. Fails if any command fails.
    pub fn run(&mut self, name: &str, script: &str) -> Result<String> {
        let machine = self.machine(name)?;
        let init = machine.running.as_ref().and_then(|running| running.init);
        let init = init.with_context(|| format!("{name} is powered off"))?;
        let output = command_in_machine(&init.to_string(), script).output()?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        ensure!(
            output.status.success(),
            "script failed on {name}:\n{script}\noutput: {}{}",
            text(&output.stdout),
            text(&output.stderr)
        );
        Ok(text(&output.stdout))
    }

    /// Returns the tail of every machine's journal, for failure messages.
    pub fn journals(&mut self) -> String {
        let names: Vec<String> = self.machines.iter().map(|it| it.name.clone()).collect();
        let read = |name: &String| {
            let lines = self.run(name, "journalctl --no-pager -n 30 -u 'trireme*'");
            format!(
                "--- {name}\n{}",
                lines.unwrap_or_else(|error| error.to_string())
            )
        };
        names.iter().map(read).collect()
    }
}

fn command_in_machine(init: &str, script: &str) -> Command {
    let mut command = Command::new("nsenter");
    command
        .args(["--all", "--target", init, "--wd=/"])
        .args([
            "env",
            "-i",
            "HOME=/root",
            "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
        ])
        .args([
            "DEBIAN_FRONTEND=noninteractive",
            "sh",
            "-ec",
            &format!("cd\n{script}"),
        ])
        .stdin(Stdio::null());
    command
}

impl Running {
    fn stop(mut self, signal: Signal) -> Result<()> {
        let nspawn = Pid::from_raw(i32::try_from(self.nspawn.id())?);
        match (signal, self.init) {
            // Killing init kills every process in its PID namespace.
            (Signal::SIGKILL, Some(init)) => kill(init, signal)?,
            (signal, _) => kill(nspawn, signal)?,
        }
        self.nspawn.wait()?;
        Ok(())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(running) = self.running.take()
            && let Err(error) = running.stop(Signal::SIGKILL)
        {
            eprintln!("{}: {error}", self.name);
        }
        if let Err(error) = umount2(&self.home.join("root"), MntFlags::MNT_DETACH) {
            eprintln!("{}: {error}", self.name);
        }
        // Remove the cgroups that this test machine created. The machine has no cgroup namespace, so its cgroups are in
        // the host's hierarchy and would outlive it.
        let groups = format!(
            "find /sys/fs/cgroup -depth -type d -path '*/trireme/{0}*' -exec rmdir {{}} +",
            self.name
        );
        let _ = Command::new("sh").args(["-c", &groups]).output();
    }
}
