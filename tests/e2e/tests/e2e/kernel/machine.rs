//! A QEMU virtual machine with Debian's kernel, attached to the test's private network. `guest/disk.sh` builds its
//! disk.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::eventually;

/// The two ends of the network link between the test and the QEMU guest. `GATEWAY` is the test's address, and `ADDRESS`
/// is the guest's address.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// TCP port on which the QEMU guest's init script (`guest/init`) accepts shell scripts to run.
const SHELL_PORT: u16 = 23;
/// Timeout for any single test step. It is long because the guest runs on an emulated CPU, and the host may be under
/// load.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// A child process that is killed when dropped.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command, log: &Path) -> Result<Process> {
        let log = File::create(log)?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(Process(
            command.spawn().with_context(|| format!("{command:?}"))?,
        ))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors, because the child process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command and returns its trimmed stdout. Fails if the command fails.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let output_text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {output_text}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Returns the directory with the kernel and the emulator. The first call downloads them, which needs the host's
/// network.
pub fn fetch() -> Result<PathBuf> {
    output(&mut Command::new(source("../../scripts/kernel.sh"))).map(PathBuf::from)
}

/// The settings in which the guests of the tests differ.
#[derive(Default)]
pub struct Guest<'a> {
    /// QEMU's arguments for CPUs and NUMA nodes. By default, the guest has one CPU.
    pub hardware: &'a str,
    pub kernel_args: &'a str,
    /// The programs to install next to Trireme.
    pub programs: &'a [PathBuf],
    /// A script that runs at each boot, before the node agent starts.
    pub setup_script: &'a str,
    pub node_flags: &'a str,
}

pub struct Machine {
    command: RefCell<Command>,
    emulator: RefCell<Option<Process>>,
    console: PathBuf,
}

impl Machine {
    /// Boots the guest. Call it inside [`e2e::isolation::in_private_network`].
    pub fn boot(downloads: &Path, scratch: &Path, guest: &Guest) -> Result<Machine> {
        let trireme = e2e::cluster::trireme()?;
        let programs = ["trireme", "trireme-shim", "trireme-proxy"];
        output(
            Command::new(source("tests/e2e/kernel/guest/disk.sh"))
                .args([downloads, scratch])
                .args(programs.map(|name| trireme.with_file_name(name)))
                .args(guest.programs),
        )?;
        for args in [
            "tuntap add guest mode tap",
            &format!("address add {GATEWAY}/24 dev guest"),
            "link set guest up",
        ] {
            output(Command::new("ip").args(args.split(' ')))?;
        }

        let path = |relative: &str| downloads.join("emulator").join(relative);
        let libraries = ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"].map(path);
        let kernel_args = guest.kernel_args;
        let disk = scratch.join("disk");
        let mut command = Command::new(path("usr/bin/qemu-system-x86_64"));
        command
            .env("LD_LIBRARY_PATH", std::env::join_paths(libraries)?)
            .env("QEMU_MODULE_DIR", path("usr/lib/x86_64-linux-gnu/qemu"))
            .args(["-L".into(), path("usr/share/qemu")])
            .args(["-L".into(), path("usr/share/seabios")])
            .args("-accel tcg -m 1536 -nodefaults -no-user-config -no-reboot".split(' '))
            .args(guest.hardware.split_whitespace())
            .args(["-display", "none", "-serial", "stdio"])
            .args(["-kernel".into(), downloads.join("vmlinuz")])
            .args(["-initrd".into(), scratch.join("initramfs")])
            .arg("-append")
            .arg(format!(
                "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests address={ADDRESS} gateway={GATEWAY} {kernel_args}"
            ))
            .arg("-drive")
            .arg(format!("file={},format=raw,if=virtio,cache=unsafe", disk.display()))
            .args(["-netdev", "tap,id=cable,ifname=guest,script=no,downscript=no"])
            .args(["-device", "virtio-net-pci,netdev=cable,romfile="]);

        let machine = Machine {
            command: RefCell::new(command),
            emulator: RefCell::new(None),
            console: scratch.join("console"),
        };
        machine.power_on()?;
        Ok(machine)
    }

    fn power_on(&self) -> Result<()> {
        let emulator = Process::start(&mut self.command.borrow_mut(), &self.console)?;
        self.emulator.replace(Some(emulator));
        eventually("the machine has booted", TIMEOUT, || self.run("true"))
            .with_context(|| self.console())?;
        Ok(())
    }

    /// Cuts the power and boots again. No process is stopped first, but the file systems are synced, because the root file
    /// system has no journal.
    pub fn reboot(&self) -> Result<()> {
        self.run("sync; fsfreeze --freeze /")?;
        self.emulator.take();
        self.power_on()
    }

    /// Runs a shell script in the guest and returns its output. Fails if any command fails.
    pub fn run(&self, script: &str) -> Result<String> {
        let mut shell = TcpStream::connect((ADDRESS, SHELL_PORT))?;
        shell.set_read_timeout(Some(TIMEOUT))?;
        // Redirect the script's output to a file in the guest, and print that file afterwards. Otherwise, a background
        // process that the script starts would keep the TCP connection open.
        let request = format!(
            "(set -e\n{script}\n) </dev/null >/run/output.$$ 2>&1; echo $?; cat /run/output.$$; rm /run/output.$$; exit\n"
        );
        shell.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        shell
            .read_to_end(&mut response)
            .with_context(|| script.to_owned())?;
        let response = String::from_utf8_lossy(&response);
        let output_text = response.strip_prefix("0\n");
        let output_text =
            output_text.with_context(|| format!("{script}\nfailed with {response}"))?;
        Ok(output_text.trim().to_owned())
    }

    /// Runs the script `change`, and prints how long the node takes to make the command `is_restored` succeed.
    pub fn time_repair(&self, change: &str, is_restored: &str) -> Result<()> {
        let start = Instant::now();
        self.run(&format!(
            "{change}\nuntil {is_restored}; do sleep 0.2; done"
        ))?;
        println!("{change}: restored after {:.2?}", start.elapsed());
        Ok(())
    }

    pub fn console(&self) -> String {
        fs::read_to_string(&self.console).unwrap_or_default()
    }
}
