//! Ambient mode: redirects the connections of enrolled pods through one proxy per node, without sidecars.
//!
//! A pod worker decides from labels whether its pod should be in the mesh. One task per enrolled pod (`member`) writes
//! the proxy configuration (`enrollment`), installs the interception rules and waits until the proxy serves the pod.
//! `process` keeps the proxy running while any pod has a proxy configuration, and `namespaces` watches the namespaces
//! that are labelled for ambient mode.
//!
//! ```text
//! mesh/namespaces.json              the labelled namespaces, for starting without an API server
//! mesh/pods/<uid>.<number>/         a pod's proxy configuration; `intercepted` exists while its rules are active,
//!                                   and `terminating` tells the proxy to drain the inbound connections
//! mesh/proxy.{sock,pid,log}
//! ```
//!
//! Invariants: no container of an enrolled pod starts before the pod's interception rules are active. A pod that is
//! already running gets its rules only after the proxy has started to serve it. The rules remain installed while the
//! proxy is down, so that connections fail instead of bypassing the proxy. The pod's mesh condition, from which clients
//! decide whether to use mTLS, is true only while the rules are active.

mod enrollment;
mod error;
mod member;
mod namespaces;
mod process;

use crate::context::NodeContext;
use crate::context::mailbox::{PodMessage, Sandboxed};
use crate::context::pod_index::PodIndex;
use crate::context::token::Tokens;
use crate::host::checkpoint::{self, PodDirectory, Record};
use crate::network::services::Services;
use error::EnrollmentTimeout;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use member::{DesiredMembership, Member};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use trireme_model::ambient::{self, Candidate};
use trireme_node_lifecycle::{Instance, PodRuntime, SandboxState, manifest};

/// How long a container start waits for the node proxy. After this timeout, the start fails with an error that states
/// the cause, and is retried later.
const ENROLLMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// Name of a marker file in a pod's node proxy configuration directory. The file exists while the pod's traffic
/// interception rules are active.
const INTERCEPTED: &str = "intercepted";
/// Name of the marker file that has the effect of a sidecar's preStop hook.
const TERMINATING: &str = "terminating";

/// How far a pod has progressed in joining or leaving the ambient mesh.
#[derive(Clone, Debug, PartialEq)]
enum Stage {
    /// The pod is joining the mesh. If joining has been blocked for a while, the value is the reason why it is blocked.
    Joining(Option<String>),
    Served,
    /// The pod is leaving the mesh. Its interception rules may still be active, but its mesh condition is removed so
    /// that clients no longer expect the node proxy to serve the pod.
    Leaving,
}

/// The record of one pod's membership in the ambient mesh. It applies to the pod's current network namespace.
#[derive(Clone, Debug)]
struct Enrollment {
    /// Name of the directory that holds the pod's node proxy configuration, in the form `<uid>.<number>`.
    name: String,
    stage: Stage,
    since: Timestamp,
}

/// Ambient mode state shared with the rest of the agent.
pub(crate) struct Ambient {
    context: Arc<NodeContext>,
    pods: Arc<PodIndex>,
    services: watch::Receiver<Arc<Services>>,
    directory: PathBuf,
    /// The namespaces that are labelled for ambient mode. The label enrolls the pods of these namespaces in the mesh.
    namespaces: watch::Sender<BTreeSet<String>>,
    /// The ambient mesh record of each pod, keyed by pod UID. A pod's proxy configuration files are modified only while
    /// the internal lock of this watch channel is held.
    enrollments: watch::Sender<BTreeMap<String, Enrollment>>,
    /// The directory names of the pods whose node proxy configuration has been written to disk. The proxy is kept
    /// running while this set is not empty.
    configs: watch::Sender<BTreeSet<String>>,
    proxy_status: watch::Sender<process::ProxyStatus>,
    /// The service account tokens for the node proxy. They are cached separately from the projected tokens that pod
    /// workers renew.
    tokens: Tokens,
}

/// The handle through which a pod worker controls the task that makes the pod join or leave the ambient mesh.
pub(crate) struct Membership {
    desired: watch::Sender<DesiredMembership>,
    task: AbortHandle,
}

fn candidate(pod: &Pod) -> Candidate<'_> {
    let labels = pod.metadata.labels.as_ref();
    let spec = pod.spec.as_ref();
    let first = spec
        .into_iter()
        .flat_map(|spec| &spec.init_containers)
        .flatten();
    let mut containers = first.chain(spec.into_iter().flat_map(|spec| &spec.containers));
    Candidate {
        namespace: pod.metadata.namespace.as_deref().unwrap_or_default(),
        label: labels
            .and_then(|all| all.get(ambient::LABEL))
            .map(String::as_str),
        host_network: spec.is_some_and(|spec| spec.host_network == Some(true)),
        has_proxy: containers.any(|container| container.name == ambient::PROXY_CONTAINER),
        is_static: manifest::is_static(pod),
    }
}

/// Returns true if the pod's namespace was labelled for ambient mode when the pod was created, and the pod has not
/// opted out.
fn was_enrolled_at_creation(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.contains_key(ambient::ENROLLED_AT_CREATION))
        && candidate(pod).is_enrolled(true)
}

/// Truncates a timestamp to whole seconds, the precision of the API.
fn truncate_to_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

/// Restores the ambient mesh records (enrollments) from the per-pod directories that the previous agent process left.
/// Keeps at most one directory for each known pod, and deletes all others.
fn restore_enrollments(
    pods: &Path,
    is_known: impl Fn(&str) -> bool,
) -> BTreeMap<String, Enrollment> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(pods).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let (uid, _) = name.rsplit_once('.').unwrap_or_default();
        if !is_known(uid) || found.contains_key(uid) {
            enrollment::remove(&entry.path());
            continue;
        }
        let marked = std::fs::metadata(entry.path().join(INTERCEPTED));
        let marked = marked.and_then(|metadata| metadata.modified()).ok();
        let (stage, since) = match marked.and_then(|at| at.try_into().ok()) {
            Some(since) => (Stage::Served, since),
            None => (Stage::Joining(None), trireme_client::now()),
        };
        let uid = uid.to_owned();
        let since = truncate_to_seconds(since);
        found.insert(uid, Enrollment { name, stage, since });
    }
    found
}

impl Ambient {
    /// Restores the state that the previous agent left on disk.
    pub fn open(
        context: Arc<NodeContext>,
        pods: Arc<PodIndex>,
        services: watch::Receiver<Arc<Services>>,
        records: &[Record],
    ) -> Ambient {
        let directory = context.config.data.join("mesh");
        let is_known = |uid: &str| {
            records
                .iter()
                .any(|(recorded_uid, checkpoint)| recorded_uid == uid && checkpoint.is_some())
        };
        let enrollments = restore_enrollments(&directory.join("pods"), is_known);
        let names = enrollments.values().map(|entry| entry.name.clone());
        let configs = names
            .filter(|name| enrollment::exists(&directory.join("pods").join(name)))
            .collect();
        let namespaces = checkpoint::read_json(&directory.join(namespaces::FILE));
        Ambient {
            namespaces: watch::Sender::new(namespaces.unwrap_or_default()),
            enrollments: watch::Sender::new(enrollments),
            configs: watch::Sender::new(configs),
            proxy_status: watch::Sender::default(),
            tokens: context.tokens(),
            context,
            pods,
            services,
            directory,
        }
    }

    /// Returns true if the pod should be in the ambient mesh, judging by the pod's labels and the cached labels of its
    /// namespace.
    fn should_enroll(&self, pod: &Pod) -> bool {
        let candidate = candidate(pod);
        candidate.is_enrolled(self.namespaces.borrow().contains(candidate.namespace))
    }

    /// Returns true if the pod may have interception rules installed.
    pub fn is_enrolled(&self, uid: &str) -> bool {
        self.enrollments.borrow().contains_key(uid)
    }

    /// Returns the pod status condition that reports whether the node proxy serves the pod. Returns `None` if the pod
    /// should have no such condition.
    pub fn condition(&self, uid: &str) -> Option<PodCondition> {
        let Enrollment { stage, since, .. } = self.enrollments.borrow().get(uid)?.clone();
        let (status, problem) = match stage {
            Stage::Served => ("True", None),
            Stage::Joining(Some(problem)) => ("False", Some(problem)),
            Stage::Joining(None) | Stage::Leaving => return None,
        };
        Some(PodCondition {
            type_: ambient::CONDITION.to_owned(),
            status: status.to_owned(),
            reason: problem.is_some().then(|| "ProxyNotReady".to_owned()),
            message: problem,
            last_transition_time: Some(Time(since)),
            ..PodCondition::default()
        })
    }

    /// Returns the name of the pod's ambient mesh record (enrollment), which is also its directory name. Creates the
    /// record unless it was restored from the previous agent process.
    fn enroll(&self, uid: &str) -> String {
        let mut name = String::new();
        self.enrollments.send_modify(|all| {
            let now = trireme_client::now();
            let enrollment = all.entry(uid.to_owned()).or_insert_with(|| Enrollment {
                name: format!("{uid}.{}", now.as_nanosecond()),
                stage: Stage::Joining(None),
                since: truncate_to_seconds(now),
            });
            name.clone_from(&enrollment.name);
        });
        name
    }

    fn enrollment_dir(&self, name: &str) -> PathBuf {
        self.directory.join("pods").join(name)
    }

    /// Makes the node proxy ask the pod's HTTP clients to reconnect.
    fn drain(&self, uid: &str) {
        let enrollments = self.enrollments.borrow();
        let Some(enrollment) = enrollments.get(uid) else {
            return;
        };
        let marker = self.enrollment_dir(&enrollment.name).join(TERMINATING);
        // The call fails if the marker exists, or if the proxy does not serve the pod yet.
        if std::fs::File::create_new(marker).is_ok() {
            self.configs.send_modify(|_| ());
        }
    }

    /// Removes the pod from the node proxy. The pod's interception rules are not touched: they have already been
    /// removed, or they disappear with the pod's network namespace.
    pub fn release(&self, uid: &str) {
        self.release_if(uid, |_| true);
    }

    fn release_if(&self, uid: &str, applies: impl FnOnce(&Enrollment) -> bool) {
        self.enrollments.send_if_modified(|all| {
            let matched = all.get(uid).is_some_and(applies);
            let Some(removed) = matched.then(|| all.remove(uid)).flatten() else {
                return false;
            };
            enrollment::remove(&self.enrollment_dir(&removed.name));
            self.configs
                .send_if_modified(|all| all.remove(&removed.name));
            self.tokens.remove_pod(uid);
            true
        });
    }
}

/// The parts of a pod worker that [`sync_membership`] reads and updates.
pub(crate) struct WorkerState<'a> {
    pub pod: &'a Arc<Pod>,
    pub uid: &'a str,
    pub runtime: &'a PodRuntime,
    pub sandbox: Option<&'a Sandboxed>,
    pub directory: &'a PodDirectory,
    pub sender: &'a mpsc::Sender<PodMessage>,
    pub membership: &'a mut Option<Membership>,
    /// The worker's task set. The task that keeps the pod enrolled is spawned in this set.
    pub tasks: &'a mut JoinSet<()>,
}

/// Makes the pod join or leave the mesh according to its current labels and sandbox.
pub(crate) fn sync_membership(ambient: &Arc<Ambient>, worker: WorkerState<'_>) {
    let network = worker.sandbox.and_then(|sandbox| sandbox.netns.as_ref());
    let ip = match &worker.runtime.sandbox {
        SandboxState::Ready { ip } => Some(ip),
        _ => None,
    };
    let Some((ip, network)) = ip.zip(network) else {
        if let Some(membership) = worker.membership.take() {
            membership.task.abort();
        }
        ambient.release(worker.uid);
        return;
    };

    if worker.runtime.termination.is_some() {
        ambient.drain(worker.uid);
    }

    let desired = match (
        ambient.should_enroll(worker.pod),
        ambient::is_redirected(worker.pod),
    ) {
        (true, _) => DesiredMembership::Enrolled,
        (false, true) => DesiredMembership::Withdrawn,
        (false, false) => DesiredMembership::Removed,
    };
    let is_enrolled = ambient.is_enrolled(worker.uid);
    if let Some(membership) = worker.membership.as_ref().filter(|_| is_enrolled) {
        membership
            .desired
            .send_if_modified(|current| std::mem::replace(current, desired) != desired);
        return;
    }

    *worker.membership = (is_enrolled || desired == DesiredMembership::Enrolled).then(|| {
        let mut containers = worker.runtime.containers.values();
        let member = Member {
            is_running: containers
                .any(|container| matches!(container.instance, Instance::Running { .. })),
            name: ambient.enroll(worker.uid),
            uid: worker.uid.to_owned(),
            ambient: ambient.clone(),
            pod: worker.pod.clone(),
            ip: ip.clone(),
            network: network.clone(),
            etc: worker.directory.etc(),
            worker: worker.sender.clone(),
        };
        let (desired, desired_updates) = watch::channel(desired);
        let task = worker.tasks.spawn(member.run(desired_updates));
        Membership { desired, task }
    });
}

/// Waits until the node proxy serves the pod and intercepts its traffic, so that a container may start. Returns
/// immediately if the pod does not belong in the ambient mesh.
pub(crate) async fn wait_until_intercepted(
    ambient: &Ambient,
    pod: &Pod,
    uid: &str,
    attempt: u32,
) -> Result<(), EnrollmentTimeout> {
    // Checking whether the cached namespace labels are stale requires a request to the API server. A container restart
    // must not depend on the API server, so the check is made only at the container's first start.
    let may_be_stale = attempt == 0 && was_enrolled_at_creation(pod);
    if !ambient.should_enroll(pod) && !may_be_stale {
        return Ok(());
    }

    let stage = || {
        ambient
            .enrollments
            .borrow()
            .get(uid)
            .map(|entry| entry.stage.clone())
    };
    let mut enrollments = ambient.enrollments.subscribe();
    let mut namespaces = ambient.namespaces.subscribe();
    let served = async {
        while stage() != Some(Stage::Served) {
            let applies = ambient.should_enroll(pod)
                || (may_be_stale && namespaces::is_labelled_on_server(ambient, pod).await);
            if !applies {
                return;
            }
            // Neither wait can fail, because `ambient` owns both senders.
            tokio::select! {
                _ = enrollments.changed() => {}
                _ = namespaces.changed() => {}
            }
        }
    };
    tokio::time::timeout(ENROLLMENT_TIMEOUT, served)
        .await
        .map_err(|_| match stage() {
            Some(Stage::Joining(Some(problem))) => EnrollmentTimeout::AttemptFailed(problem),
            _ => EnrollmentTimeout::Pending,
        })
}

/// Watches namespaces and supervises the proxy until `shutdown`. The proxy keeps running afterwards.
pub(crate) async fn run(ambient: Arc<Ambient>, shutdown: CancellationToken) {
    let both = async {
        tokio::join!(
            namespaces::watch_namespaces(&ambient),
            process::supervise(&ambient)
        )
    };
    shutdown.run_until_cancelled(both).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn restart_restores_enrollments_and_removes_orphans() {
        let pods = tempfile::tempdir().unwrap();
        for (name, files) in [
            ("served.1", &["order.json", INTERCEPTED][..]),
            ("joining.2", &["order.json"]),
            ("begun.3", &[]),
            ("gone.4", &["order.json", INTERCEPTED]),
        ] {
            std::fs::create_dir(pods.path().join(name)).unwrap();
            for file in files {
                std::fs::write(pods.path().join(name).join(file), "").unwrap();
            }
        }
        let found = restore_enrollments(pods.path(), |uid| uid != "gone");
        let found: Vec<_> = found
            .values()
            .map(|entry| (&*entry.name, &entry.stage))
            .collect();
        assert_eq!(
            found,
            [
                ("begun.3", &Stage::Joining(None)),
                ("joining.2", &Stage::Joining(None)),
                ("served.1", &Stage::Served)
            ]
        );
        assert_eq!(std::fs::read_dir(pods.path()).unwrap().count(), 3);
    }

    #[test]
    fn pod_enrolled_at_creation_can_opt_out() {
        let pod = |labels, containers| -> Pod {
            let annotations = json!({ambient::ENROLLED_AT_CREATION: "true"});
            let pod = json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": {"containers": containers}});
            serde_json::from_value(pod).unwrap()
        };
        assert!(was_enrolled_at_creation(&pod(
            json!({}),
            json!([{"name": "app"}])
        )));
        assert!(!was_enrolled_at_creation(&pod(
            json!({ambient::LABEL: "none"}),
            json!([])
        )));
        assert!(!was_enrolled_at_creation(&pod(
            json!({}),
            json!([{"name": "istio-proxy"}])
        )));
    }
}
