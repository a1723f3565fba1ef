//! Per-pod worker of the node proxy: a thread that enters the pod's network namespace and acts as its sidecar.
//!
//! The node agent describes the pod in the enrollment file `order.json`, a JSON object with these keys:
//!
//! - `network`: path of the pod's network namespace.
//! - `mark`: firewall mark for the worker's outgoing connections.
//! - `variables`: the environment variables that a sidecar container would have.
//! - `labels`: the pod's labels, which a sidecar would read from the downward API.
//! - `resolv_conf`, `hosts`: contents of the pod's `/etc/resolv.conf` and `/etc/hosts`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use nix::sched::{CloneFlags, setns, unshare};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use trireme_http_codec::Drain;
use trireme_proxy_xds::NodeType;

use super::States;
use crate::admin::{self, Scope};
use crate::app_metrics::AppMetrics;
use crate::net::{Marked, Net, Resolver};
use crate::shared::Shared;
use crate::worker::Worker;
use crate::{cli, xds};

pub(super) const ENROLLMENT_FILE: &str = "order.json";
/// The file that the node agent creates when the pod starts to terminate.
pub(super) const TERMINATING_FILE: &str = "terminating";
/// The admin and status ports that the worker serves. They are the same as in a sidecar, so that scrapers and debugging
/// tools work unchanged.
const PORTS: [(u16, Scope); 4] = [
    (15000, Scope::All),
    (15020, Scope::Agent),
    (15021, Scope::Health),
    (15090, Scope::Metrics),
];
/// The initial and maximum interval at which the worker's readiness is polled. The interval grows by 25% after each
/// poll. The initial interval is short, because the pod's containers do not start until the worker reports readiness.
const INITIAL_READY_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_READY_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time allowed for flushing the last spans after the pod is removed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The worker for one enrolled pod.
pub(super) struct PodWorker {
    pub name: String,
    pub directory: PathBuf,
    pub states: States,
    /// Cancelled when the pod starts to terminate.
    pub terminating: CancellationToken,
    pub stop: CancellationToken,
}

impl PodWorker {
    /// Spawns the worker thread. The thread runs until it is stopped or fails. When it exits, all proxy sockets of the
    /// pod are closed.
    pub fn start(self) -> io::Result<JoinHandle<()>> {
        let thread = std::thread::Builder::new()
            .name("pod".to_owned())
            .stack_size(cli::WORKER_STACK_BYTES);
        thread.spawn(move || {
            let ended = catch_unwind(AssertUnwindSafe(|| self.run()));
            if let Err(error) =
                ended.unwrap_or_else(|_| Err(anyhow!("the pod's worker thread panicked")))
            {
                tracing::warn!(name = self.name, "failed to serve the pod: {error:#}");
                self.set_state(format!("{error:#}").into());
            }
        })
    }

    fn set_state(&self, state: Value) {
        self.states.send_if_modified(|states| {
            !self.stop.is_cancelled()
                && states.insert(self.name.clone(), state.clone()) != Some(state)
        });
    }

    fn run(&self) -> anyhow::Result<()> {
        let enrollment = std::fs::read(self.directory.join(ENROLLMENT_FILE))
            .context("failed to read the enrollment file")?;
        let enrollment: Value =
            serde_json::from_slice(&enrollment).context("failed to parse the enrollment file")?;
        let network = enrollment["network"]
            .as_str()
            .context("the enrollment file has no `network` field")?;
        enter_netns(Path::new(network))
            .with_context(|| format!("failed to enter the network namespace {network}"))?;
        // Confine this thread to the pod's own directory. A DestinationRule can name any file as a TLS key, so the
        // thread must not be able to read the node's files.
        chroot_thread(&self.directory.join("root"))
            .context("failed to chroot to the pod's root directory")?;
        let variable = |name: &str| enrollment["variables"][name].as_str().unwrap_or_default();
        let namespace = variable("POD_NAMESPACE");
        let name = variable("POD_NAME");
        let _span = tracing::error_span!("pod", namespace, name).entered();
        cli::runtime()?.block_on(self.serve(&enrollment))
    }

    async fn serve(&self, enrollment: &Value) -> anyhow::Result<()> {
        let variable = |name: &str| enrollment["variables"][name].as_str().map(str::to_owned);
        let labels: BTreeMap<String, String> =
            serde_json::from_value(enrollment["labels"].clone()).unwrap_or_default();
        let identity = cli::identity(NodeType::Sidecar, &variable, labels)?;
        let mark = enrollment["mark"]
            .as_u64()
            .and_then(|mark| mark.try_into().ok());
        let text = |name: &str| enrollment[name].as_str().unwrap_or_default();
        let net: Rc<dyn Net> = Rc::new(Marked {
            mark: mark.context("the enrollment file has no `mark` field")?,
            resolver: Resolver::from_config(text("resolv_conf"), text("hosts")),
        });
        let shared = Shared::new(identity.peer, rand::random(), cli::unix_nanos());
        let _ = shared.node_address.set(identity.address);
        let drain = Drain::new();
        let worker = Worker::new(shared.clone(), net.clone(), drain.clone());
        let control = admin::Control {
            app_metrics: variable("ISTIO_PROMETHEUS_ANNOTATIONS")
                .and_then(|text| AppMetrics::parse(&text)),
            shared: shared.clone(),
            drain,
            // Nothing watches this token, so requests to `/quitquitquit` have no effect. Unlike a sidecar container,
            // the node proxy does not have to exit for a pod to finish.
            quit: CancellationToken::new(),
        };
        for (port, scope) in PORTS {
            let ip: IpAddr = match identity.address {
                _ if scope == Scope::All => Ipv4Addr::LOCALHOST.into(),
                IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            // A running application may already use the port. This is not fatal, because the pod's traffic does not
            // depend on the admin ports.
            if let Err(error) =
                admin::listen(&net, SocketAddr::from((ip, port)), scope, &control).await
            {
                tracing::warn!(port, %error, "failed to bind the admin port");
            }
        }

        crate::spawn_background(&shared, &net);
        tokio::task::spawn_local(cli::sync_clock(shared.clone()));
        let options = xds::Options {
            servers: vec![
                variable("DISCOVERY_ADDRESS")
                    .context("the enrollment file has no DISCOVERY_ADDRESS")?,
            ],
            ca_file: Some("/root-cert.pem".into()),
            server_name: None,
            token: Some("/token".into()),
            node: identity.node,
        };
        tokio::task::spawn_local(xds::run_tracking_members(
            shared.clone(),
            net,
            options,
            None,
        ));

        let end = async {
            self.stop
                .run_until_cancelled(self.report_readiness(&worker))
                .await;
            self.stop
                .run_until_cancelled(self.terminating.cancelled())
                .await;
            shared.inbound_drain.cancel();
            self.stop.cancelled().await;
            tokio::time::sleep(FLUSH_TIMEOUT).await;
        };
        tokio::select! {
            () = worker.run(self.stop.cancelled()) => {}
            () = end => {}
        }
        Ok(())
    }

    /// Waits until the worker is ready to serve the pod. In the meantime, reports to the node agent why the worker is
    /// not ready.
    async fn report_readiness(&self, worker: &Worker) {
        let mut delay = INITIAL_READY_POLL_INTERVAL;
        loop {
            let reason = match (worker.shared.is_ready(), worker.failed_binds()) {
                (true, None) => return self.set_state(true.into()),
                (_, Some(address)) => format!("a process in the pod already listens on port {}", address.port()),
                (false, None) => "no configuration received from the control plane; if a NetworkPolicy restricts the pod's \
                     egress, it must allow traffic to the API server port"
                    .to_owned(),
            };
            self.set_state(reason.into());
            tokio::time::sleep(delay).await;
            delay = (delay + delay / 4).min(MAX_READY_POLL_INTERVAL);
        }
    }
}

/// Moves only the calling thread into a network namespace.
fn enter_netns(network: &Path) -> io::Result<()> {
    let namespace = File::open(network)?;
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// Changes the root directory of only the calling thread.
fn chroot_thread(root: &Path) -> io::Result<()> {
    // Give the thread its own root directory and working directory, separate from the rest of the process.
    unshare(CloneFlags::CLONE_FS)?;
    std::os::unix::fs::chroot(root)?;
    std::env::set_current_dir("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chroot_affects_only_the_pod_thread() {
        if !trireme_testing::require_root() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        let key = directory.path().join("key");
        std::fs::create_dir(&root).unwrap();
        std::fs::write(root.join("token"), "own").unwrap();
        std::fs::write(&key, "the machine's").unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                chroot_thread(&root).unwrap();
                assert_eq!(std::fs::read_to_string("/token").unwrap(), "own");
                for path in [key.as_path(), Path::new("/../key"), Path::new("../key")] {
                    assert!(std::fs::read(path).is_err(), "{path:?}");
                }
            });
        });
        assert!(key.exists());
    }
}
