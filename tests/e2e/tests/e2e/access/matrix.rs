//! The access matrix: each kind of credential, on each port that accepts it, through each kind of connection, ended in
//! each way. The access must end within ten seconds, must not return, and must continue for other credentials.

mod credentials;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::{Cluster, Kubectl, eventually};
use nix::sys::signal::Signal;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::probe::{INTERVAL, Mode, Port, Probe};
use super::rig::{Rig, with_rig};
use super::{TIMEOUT, command};
use credentials::{Ending, Issued, Issuer, Kind};

/// The limit of the invariant.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// How long a probe must have been without access for its access to count as ended.
const QUIET_PERIOD: Duration = INTERVAL.saturating_mul(3);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// A probe that keeps using a credential.
struct Cell {
    name: String,
    last_access: watch::Receiver<Option<Instant>>,
    task: JoinHandle<Result<()>>,
}

impl Drop for Cell {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Matrix {
    cluster: Cluster,
    runtime: Runtime,
    ended: Vec<Issued>,
    cells: usize,
    longest: Duration,
}

#[test]
fn access_ends_on_every_port_and_never_returns() -> Result<()> {
    let arguments = ["--servers", "3", "--nodes", "1", "--no-sample", "--etcd"];
    let mut matrix = Matrix {
        cluster: Cluster::up(&arguments)?,
        runtime: Runtime::new()?,
        ended: Vec::new(),
        cells: 0,
        longest: Duration::ZERO,
    };
    let result = matrix.run();
    result.with_context(|| matrix.cluster.logs())?;
    println!(
        "{} credentials in {} cells; the longest time until access ended was {:.1} s",
        matrix.ended.len(),
        matrix.cells,
        matrix.longest.as_secs_f64()
    );
    matrix.cluster.down()
}

impl Matrix {
    fn run(&mut self) -> Result<()> {
        let issuer = Issuer::new(&self.cluster)?;
        for ending in [Ending::Expiry, Ending::Revocation, Ending::OffBoarding] {
            self.end(&issuer, ending)?;
        }

        let leader = self.cluster.leader()?;
        self.restart(&[&leader], "a failover")?;
        self.restart(&["server-1", "server-2", "server-3", "node-1"], "a restart")?;

        self.end(&issuer, Ending::Rotation)?;
        issuer.check_pod_has_new_token()?;
        self.restart(
            &["server-1", "server-2", "server-3", "node-1"],
            "a rotation",
        )?;
        self.check_restore(&issuer)
    }

    /// Returns the address of a port. Each `index` selects another server.
    fn address(&self, port: Port, index: usize) -> Result<SocketAddr> {
        let (machine, number) = match port {
            Port::Kubelet => ("node-1", 10250),
            Port::Etcd => (SERVERS[index % SERVERS.len()], 2379),
            Port::Raft => (SERVERS[index % SERVERS.len()], 6444),
            _ => (SERVERS[index % SERVERS.len()], 6443),
        };
        let machine = self.cluster.machine(machine)?;
        let ip = machine["address"].as_str().context("no address")?;
        Ok(SocketAddr::new(ip.parse()?, number))
    }

    fn probe(&self, issued: &Issued, port: Port, index: usize) -> Result<Probe> {
        Ok(Probe {
            secret: issued.secret.clone(),
            port,
            address: self.address(port, index)?,
        })
    }

    /// Starts the cells of a credential, and waits until each has access.
    fn start_cells(&self, issued: &Issued, is_selected: fn(Mode) -> bool) -> Result<Vec<Cell>> {
        let mut cells = Vec::new();
        for port in issued.kind.ports() {
            for mode in port.modes().iter().filter(|mode| is_selected(**mode)) {
                let (sender, last_access) = watch::channel(None);
                let probe = self.probe(issued, *port, cells.len())?;
                cells.push(Cell {
                    name: format!("{}, {port:?}, {mode:?}", issued.name),
                    last_access,
                    task: self.runtime.spawn(probe.keep_using(*mode, sender)),
                });
            }
        }
        Ok(cells)
    }

    fn wait_for_access<'a>(&self, cells: impl Iterator<Item = &'a mut Cell>) -> Result<()> {
        for cell in cells {
            if self
                .runtime
                .block_on(cell.last_access.wait_for(Option::is_some))
                .is_err()
            {
                let reason = self.runtime.block_on(&mut cell.task)?;
                anyhow::bail!("{} has no access to begin with: {reason:?}", cell.name);
            }
        }
        Ok(())
    }

    /// Ends one credential of each kind in one way.
    fn end(&mut self, issuer: &Issuer, ending: Ending) -> Result<()> {
        let mut controls = Vec::new();
        if ending != Ending::Rotation {
            for kind in [
                Kind::User,
                Kind::ServiceAccountToken,
                Kind::Etcd,
                Kind::Peer,
            ] {
                let control = issuer.issue(kind, Ending::Rotation)?;
                controls.extend(
                    self.start_cells(&control, |mode| matches!(mode, Mode::Open | Mode::Stream))?,
                );
            }
        }
        let mut subjects = Vec::new();
        for kind in Kind::ALL.into_iter().filter(|kind| kind.can_end_by(ending)) {
            let issued = issuer.issue(kind, ending)?;
            subjects.push((self.start_cells(&issued, |_| true)?, issued));
        }
        self.wait_for_access(
            subjects
                .iter_mut()
                .flat_map(|(cells, _)| cells)
                .chain(&mut controls),
        )?;
        if ending == Ending::Revocation {
            issuer.save_backup()?;
        }

        let credentials: Vec<&Issued> = subjects.iter().map(|(_, issued)| issued).collect();
        let times = under_load(issuer.kubectl(), || issuer.end(&credentials, ending))?;
        for ((cells, issued), ended_at) in subjects.into_iter().zip(times) {
            for cell in &cells {
                let delay = wait_until_quiet(cell, ended_at)?;
                self.longest = self.longest.max(delay);
            }
            self.cells += cells.len();
            self.ended.push(issued);
        }

        let now = Instant::now();
        for control in &mut controls {
            let continued = control.last_access.wait_for(|last| *last > Some(now));
            let continued = self
                .runtime
                .block_on(async { tokio::time::timeout(TIMEOUT, continued).await });
            ensure!(
                matches!(continued, Ok(Ok(_))),
                "{ending:?} has also ended {}",
                control.name
            );
        }
        Ok(())
    }

    /// Kills machines, and checks that no credential returns while they are down or after they have started again.
    fn restart(&self, machines: &[&str], event: &str) -> Result<()> {
        let mut stopped = Vec::new();
        for machine in machines {
            stopped.push((
                machine,
                self.cluster.stop_machine(machine, Signal::SIGKILL)?,
            ));
        }
        if machines.len() == 1 {
            eventually("another server leads", TIMEOUT, || self.cluster.leader())?;
            self.check_still_ended(event, |issued, port, index| self.probe(issued, port, index))?;
        }
        for (machine, arguments) in stopped {
            self.cluster
                .start_machine(machine, &trireme()?, &arguments)?;
        }

        for server in SERVERS {
            let kubeconfig = self.cluster.data().join(server).join("kubeconfig");
            let kubectl = Kubectl::new("1.37", &kubeconfig, self.cluster.scratch())?;
            eventually("the server reaches the node", TIMEOUT, || {
                kubectl.ok(&["logs", "app"])
            })?;
        }
        self.check_still_ended(event, |issued, port, index| self.probe(issued, port, index))
    }

    fn check_still_ended(
        &self,
        event: &str,
        probe: impl Fn(&Issued, Port, usize) -> Result<Probe>,
    ) -> Result<()> {
        for issued in &self.ended {
            for port in issued.kind.ports() {
                for index in 0..SERVERS.len() {
                    let result = self
                        .runtime
                        .block_on(probe(issued, *port, index)?.try_once());
                    ensure!(
                        result.is_err(),
                        "{} works on {port:?} after {event}",
                        issued.name
                    );
                }
            }
        }
        Ok(())
    }

    /// Restores the backup from before the revocations, which also predates the rotation of the root key.
    fn check_restore(&self, issuer: &Issuer) -> Result<()> {
        let backup = issuer.backup().display().to_string();
        with_rig(|rig| {
            let api_port = Rig::api_port(1).to_string();
            let peer_port = Rig::peer_port(1).to_string();
            let identity = ["--name", "s1", "--address", "127.0.0.1"];
            let ports = ["--api-port", &api_port, "--peer-port", &peer_port];
            command(
                &rig.data(1),
                &[&["backup", "restore", &backup][..], &identity, &ports].concat(),
            )?;
            rig.start(1, &["--etcd-port", "2379"])?;
            // A server joins only once the tokens of the backup have been revoked.
            rig.join(2, "server")?;

            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            for issued in &self.ended {
                for (port, server) in issued
                    .kind
                    .ports()
                    .iter()
                    .flat_map(|port| [(*port, 1), (*port, 2)])
                {
                    let number = match port {
                        Port::Etcd => 2379,
                        Port::Raft => Rig::peer_port(server),
                        _ => Rig::api_port(server),
                    };
                    let probe = Probe {
                        secret: issued.secret.clone(),
                        port,
                        address: ([127, 0, 0, 1], number).into(),
                    };
                    let result = runtime.block_on(probe.try_once());
                    ensure!(
                        result.is_err(),
                        "{} works on {port:?} after a restore",
                        issued.name
                    );
                }
            }
            Ok(())
        })
    }
}

/// Waits until a cell has lost its access, and returns how long that took from `ended_at`.
fn wait_until_quiet(cell: &Cell, ended_at: Instant) -> Result<Duration> {
    loop {
        let last = cell.last_access.borrow().context("no access")?;
        let delay = last.saturating_duration_since(ended_at);
        ensure!(
            delay <= MAX_DELAY,
            "{} still has access after {delay:?}",
            cell.name
        );
        if last.elapsed() > QUIET_PERIOD && ended_at.elapsed() > QUIET_PERIOD {
            return Ok(delay);
        }
        std::thread::sleep(INTERVAL / 10);
    }
}

/// Runs a procedure while an administrator writes Secrets and reads logs. None of those requests may fail.
fn under_load<T>(kubectl: &Kubectl, procedure: impl FnOnce() -> Result<T>) -> Result<T> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let name = format!("load-{}", rand::random::<u64>());
                kubectl.ok(&["create", "secret", "generic", &name, "--from-literal=a=b"])?;
                kubectl.ok(&["logs", "app"])?;
                std::thread::sleep(INTERVAL / 10);
            }
            anyhow::Ok(())
        });
        let result = procedure();
        is_done.store(true, Ordering::Relaxed);
        let load = load
            .join()
            .map_err(|_| anyhow::anyhow!("the load panicked"))?;
        load.context("a request failed during the procedure")?;
        result
    })
}
