//! Rolling upgrades and rollbacks of the servers and a node agent, while clients write and watch.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::release::LATEST;
use e2e::stream::{self, Acknowledged, Watch, Writer};
use e2e::{Kubectl, eventually, performance};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde_json::Value;
use trireme_check::{durability, watch};

use crate::upgrade::{MixedCluster, TIMEOUT};

/// All six orders in which the three servers can be restarted with another binary. In each order, 0 stands for the Raft
/// leader, and 1 and 2 for the followers.
const ORDERS: [[usize; 3]; 6] = [
    [0, 1, 2],
    [1, 0, 2],
    [1, 2, 0],
    [0, 2, 1],
    [2, 0, 1],
    [2, 1, 0],
];
/// The time within which a node agent has either bound its ports or exited.
const AGENT_START_TIME: Duration = Duration::from_secs(2);
const NAMESPACE: &str = "stream";
/// Names of the clients that write during the upgrade. There are two, so that writes run concurrently.
const WRITERS: [&str; 2] = ["a", "b"];
/// Pause between each writer's writes, which leaves CPU for the servers on a small host.
const WRITE_PAUSE: Duration = Duration::from_millis(5);
/// Limit for the median time that a write is blocked by a Raft leader change. The tests in `e2e::failures` use the same
/// limit.
const MAX_MEDIAN_STALL: Duration = Duration::from_secs(1);
/// Limit for the longest time that any write is blocked during the upgrade. It allows for a few Raft elections on a
/// loaded host.
const MAX_STALL: Duration = Duration::from_secs(5);
/// Extra time for which writes may be blocked when a server that runs the released binary is stopped. On SIGTERM, such
/// a server immediately stops receiving messages from its Raft peers. Its in-flight writes then cannot complete, so
/// their clients wait until its graceful shutdown period has ended.
const RELEASED_DRAIN: Duration = Duration::from_secs(3);

/// The result of restarting one server with a different binary. It records how the old process was stopped, how long
/// the restart took, and the longest time that a client's write had to wait.
struct Replacement {
    stop_mode: StopMode,
    duration: Duration,
    longest_wait: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopMode {
    CurrentTerminated,
    ReleasedTerminated,
    ReleasedKilled,
}

pub fn in_every_order(mixed: &MixedCluster) -> Result<()> {
    mixed.in_every_order()
}

impl MixedCluster<'_> {
    fn in_every_order(&self) -> Result<()> {
        let namespace = self.kubectl.json(&["create", "namespace", NAMESPACE])?;
        let revision = namespace["metadata"]["resourceVersion"].as_str();
        let after: u64 = revision
            .context("namespace has no resourceVersion")?
            .parse()?;
        let image = "--image=trireme.local/hello";
        self.kubectl
            .ok(&["create", "deployment", "kept", image, "--replicas=2"])?;
        self.kubectl
            .ok(&["rollout", "status", "deployment/kept", "--timeout=90s"])?;
        let pods = pods_of(&self.kubectl, "app=kept")?;
        let rest = stream::rest(&self.kubectl, self.cluster.scratch())?;
        let mut watches = Vec::new();
        let mut writers = Vec::new();
        for writer in WRITERS {
            // For this writer's objects, start one watch through the cluster's load balancer, and one watch directly on
            // each server.
            watches.push(Watch::start("cluster", &rest, NAMESPACE, writer, after));
            for server in ["server-1", "server-2", "server-3"] {
                let own = stream::at(&rest, &self.address(server)?);
                watches.push(Watch::start(server, &own, NAMESPACE, writer, after));
            }
            writers.push(Writer::start(
                &self.kubectl,
                NAMESPACE,
                writer,
                WRITE_PAUSE,
            )?);
        }
        for writer in &writers {
            writer.wait_for_progress()?;
        }

        let mut replaced = Vec::new();
        for (number, order) in ORDERS.iter().enumerate() {
            // The test upgrades the servers once for each entry of `ORDERS`. In the first upgrade, stop the released
            // binary with SIGTERM. In all later upgrades, use SIGKILL, which is faster and also tests upgrading after a
            // crash.
            let stop_mode = match number {
                0 => StopMode::ReleasedTerminated,
                _ => StopMode::ReleasedKilled,
            };
            self.replace_all(stop_mode, order, &writers, &mut replaced)?;
            if number == 0 {
                self.replace_agent("released", "current", &self.current)?;
                self.rejoin_wiped_server("the released binary", self.released, &self.current)?;
            }
            self.replace_all(StopMode::CurrentTerminated, order, &writers, &mut replaced)?;
            if number == 0 {
                // The agents of older releases cannot take the DNS port over from the standby process.
                if self.version == LATEST {
                    self.replace_agent("current", "released", self.released)?;
                }
                self.rejoin_wiped_server("the current binary", &self.current, self.released)?;
            }
        }
        let after = pods_of(&self.kubectl, "app=kept")?;
        ensure!(
            pods == after,
            "pods changed during the upgrade: before {pods:?}, after {after:?}"
        );
        let mut acknowledged = Vec::new();
        for writer in writers {
            acknowledged.push(writer.finish()?);
        }
        self.check_history(&acknowledged, watches)?;
        check_write_stalls(&replaced)
    }

    /// Restarts the three servers one at a time, switching each from the released binary to the current one or back.
    /// `stop_mode` determines the direction and the signal. In `order`, 0 stands for the Raft leader, and 1 and 2 for
    /// the followers.
    fn replace_all(
        &self,
        stop_mode: StopMode,
        order: &[usize; 3],
        writers: &[Writer],
        replaced: &mut Vec<Replacement>,
    ) -> Result<()> {
        let (program, signal) = match stop_mode {
            StopMode::CurrentTerminated => (self.released, Signal::SIGTERM),
            StopMode::ReleasedTerminated => (&*self.current, Signal::SIGTERM),
            StopMode::ReleasedKilled => (&*self.current, Signal::SIGKILL),
        };
        let names = self.servers.leader_first()?;
        for index in order {
            let begin = Instant::now();
            let pid = self.cluster.replace(&names[*index], program, signal)?;
            self.servers.wait_until_serving(pid)?;
            for writer in writers {
                writer.wait_for_progress()?;
            }
            let waits = writers
                .iter()
                .map(|writer| writer.longest_wait_since(begin));
            replaced.push(Replacement {
                stop_mode,
                duration: begin.elapsed(),
                longest_wait: waits.max().unwrap_or_default(),
            });
        }
        Ok(())
    }

    /// Checks that a new server can join a cluster that runs a different version. Wipes one server's data, and joins it
    /// again with the binary `program` while the other servers run the binary `others`. Afterwards, restarts that
    /// server with `others` too.
    fn rejoin_wiped_server(&self, description: &str, program: &Path, others: &Path) -> Result<()> {
        let begin = Instant::now();
        // Pick a server that is neither the leader nor the bootstrap server.
        let mut names = self.servers.leader_first()?;
        names.retain(|name| name != "server-1");
        let name = names.last().context("there is no follower")?;
        let args = self.cluster.stop_machine(name, Signal::SIGKILL)?;
        self.servers.remove(name)?;
        std::fs::remove_dir_all(self.cluster.data().join(name))?;
        self.servers
            .wait_until_serving(self.cluster.start_machine(name, program, &args)?)?;
        let join_time = begin.elapsed();
        self.servers
            .wait_until_serving(self.cluster.replace(name, others, Signal::SIGKILL)?)?;
        println!(
            "a wiped server with {description} joined servers of the other version after {:.1} s",
            join_time.as_secs_f64()
        );
        Ok(())
    }

    /// Starts a pod while the node agent and the servers run different versions. Then replaces the agent with the
    /// binary `program` and starts a second pod.
    fn replace_agent(&self, running: &str, next: &str, program: &Path) -> Result<()> {
        let begin = Instant::now();
        self.pod(&format!("by-{running}"))?;
        let arguments = self.cluster.stop_machine("node-1", Signal::SIGTERM)?;
        let pid = self.cluster.start_machine("node-1", program, &arguments)?;
        std::thread::sleep(AGENT_START_TIME);
        let status = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG))?;
        ensure!(status == WaitStatus::StillAlive, "{status:?}");
        self.pod(&format!("after-{running}"))?;
        println!(
            "node agent: the {running} version started a pod against servers of the other version, then the {next} \
             version did: {:.1} s",
            begin.elapsed().as_secs_f64()
        );
        Ok(())
    }

    /// Creates a pod, waits until it is ready, and reads its logs. Reading logs exercises the connection from an API
    /// server to the node agent.
    fn pod(&self, name: &str) -> Result<()> {
        let image = "--image=trireme.local/hello";
        self.kubectl
            .ok(&["run", name, image, "--labels=by=upgrade"])?;
        let ready = format!("--timeout={}s", TIMEOUT.as_secs());
        let pod = format!("pod/{name}");
        self.kubectl
            .ok(&["wait", "--for=condition=Ready", &pod, &ready])?;
        eventually("the pod's logs are readable", TIMEOUT, || {
            let logs = self.kubectl.ok(&["logs", name])?;
            ensure!(!logs.is_empty(), "the log is empty");
            Ok(())
        })?;
        Ok(())
    }

    /// Checks that every acknowledged write is stored, and that every watch received each one exactly once and in
    /// order.
    fn check_history(&self, acknowledged: &[Vec<Acknowledged>], watches: Vec<Watch>) -> Result<()> {
        let all = acknowledged.iter().flatten().map(|one| one.write.clone());
        let writes: Vec<watch::Write> = all.collect();
        let mut newest: BTreeMap<String, u64> = BTreeMap::new();
        for write in &writes {
            let stored = newest.entry(write.key.clone()).or_default();
            *stored = write.revision.max(*stored);
        }

        let list = self
            .kubectl
            .json(&["-n", NAMESPACE, "get", "configmaps", "-l", "writer"])?;
        let mut stored = BTreeMap::new();
        for object in list["items"].as_array().context("response has no items")? {
            let metadata = &object["metadata"];
            let text = |value: &Value| {
                value
                    .as_str()
                    .map(str::to_owned)
                    .context("metadata field is not a string")
            };
            let revision: u64 = text(&metadata["resourceVersion"])?.parse()?;
            stored.insert(text(&metadata["name"])?, revision);
        }

        durability::check_newest(&newest, &stored)?;
        ensure!(
            newest.len() == stored.len(),
            "found {} unexpected objects",
            stored.len() - newest.len()
        );

        let mut sessions = 0;
        let count = watches.len();
        for (number, watch) in watches.into_iter().enumerate() {
            // Each watch receives only the objects of one writer client. Wait until the watch has reached that writer's
            // last revision, not the last revision of all writers.
            let own = &acknowledged[number / (count / acknowledged.len())];
            let end = own.last().context("a writer wrote nothing")?.write.revision;
            let record = watch.finish(end)?;
            watch::check(&record, &writes, 0)?;
            sessions += record.sessions.len();
        }

        println!(
            "{} writes to {} objects are all stored; {count} watches in {sessions} sessions received each once, in order",
            writes.len(),
            newest.len()
        );
        Ok(())
    }
}

fn check_write_stalls(replaced: &[Replacement]) -> Result<()> {
    for (stop_mode, description, allowed) in [
        (
            StopMode::ReleasedTerminated,
            "released servers stopped with SIGTERM",
            RELEASED_DRAIN,
        ),
        (
            StopMode::ReleasedKilled,
            "released servers killed",
            Duration::ZERO,
        ),
        (
            StopMode::CurrentTerminated,
            "current servers stopped with SIGTERM",
            Duration::ZERO,
        ),
    ] {
        let matching = replaced.iter().filter(|one| one.stop_mode == stop_mode);
        let median = |mut times: Vec<Duration>| {
            times.sort();
            (times[times.len() / 2], times[times.len() - 1])
        };
        let (duration, _) = median(matching.clone().map(|one| one.duration).collect());
        let (wait, longest) = median(matching.clone().map(|one| one.longest_wait).collect());
        println!(
            "{} {description}: the replacement served after {duration:.2?} (median); longest write stall: median {wait:.2?}, \
             max {longest:.2?}",
            matching.count()
        );
        performance::at_most("the median write stall", wait, MAX_MEDIAN_STALL + allowed)?;
        performance::at_most("the longest write stall", longest, MAX_STALL + allowed)?;
    }
    Ok(())
}

/// Returns the UID, container IDs and restart counts of each pod, keyed by name.
fn pods_of(kubectl: &Kubectl, selector: &str) -> Result<BTreeMap<String, String>> {
    let pods = kubectl.json(&["get", "pods", "-l", selector])?;
    let mut found = BTreeMap::new();
    for pod in pods["items"].as_array().context("response has no items")? {
        let mut text = pod["metadata"]["uid"].to_string();
        let containers = &pod["status"]["containerStatuses"];
        for one in containers
            .as_array()
            .context("pod has no container statuses")?
        {
            text.push_str(&format!(" {} {}", one["containerID"], one["restartCount"]));
        }
        found.insert(pod["metadata"]["name"].to_string(), text);
    }
    ensure!(!found.is_empty(), "no pods match {selector}");
    Ok(found)
}
