//! Tests of when rules are written and when pods may start. The clock is paused, so a timeout proves that nothing else
//! could have happened.

use super::*;
use crate::network::feed::local::LocalFeed;
use crate::network::network_policy::derive::rules;
use serde_json::json;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_util::task::AbortOnDropHandle;
use trireme_model::typed::Typed;
use trireme_model::{kinds, mirror_pod};

const FIRST: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 2);
const SECOND: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 3);

/// A node in a cluster whose namespaces each have a policy that isolates all pods.
struct Fixture {
    enforcer: Arc<PolicyEnforcer>,
    snapshots: watch::Sender<PolicySnapshot>,
    /// The pods that the written rules isolate. `None` until the first write.
    isolated: watch::Receiver<Option<Vec<Ipv4Addr>>>,
    writes_fail: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

fn pod(namespace: &str, name: &str) -> Pod {
    let metadata = json!({"namespace": namespace, "name": name, "uid": name});
    Pod::read(json!({"metadata": metadata, "spec": {"containers": []}})).unwrap()
}

fn static_pod(namespace: &str, name: &str) -> Pod {
    let mut pod = pod(namespace, name);
    pod.metadata.annotations = Some([(mirror_pod::SOURCE.to_owned(), "file".to_owned())].into());
    pod
}

fn isolated_pods(policies: &Policies, pods: &[PolicyPod]) -> Vec<Ipv4Addr> {
    let chains = rules::<Ipv4Addr>(policies, pods).chains.into_iter();
    let policies = chains.flat_map(|chain| chain.policies);
    policies.flat_map(|policy| policy.pods).collect()
}

impl Fixture {
    fn new(enforcer: PolicyEnforcer) -> Fixture {
        let enforcer = Arc::new(enforcer);
        let (snapshots, receiver) = watch::channel(PolicySnapshot::Unknown);
        let (kernel, isolated) = watch::channel(None);
        let writes_fail = Arc::new(AtomicBool::new(false));

        let fails = writes_fail.clone();
        let write = move |policies: Arc<Policies>, pods: Vec<PolicyPod>| {
            if fails.load(Ordering::Relaxed) {
                return std::future::ready(Err("the kernel rejected the rules"));
            }
            kernel.send_replace(Some(isolated_pods(&policies, &pods)));
            std::future::ready(Ok(()))
        };
        let shared = enforcer.clone();
        let task = tokio::spawn(async move { shared.enforce(receiver, write).await });
        Fixture {
            enforcer,
            snapshots,
            isolated,
            writes_fail,
            _task: AbortOnDropHandle::new(task),
        }
    }

    fn request(&self) -> PolicyRequest {
        self.enforcer.requests().unwrap().borrow().clone()
    }

    fn answer(&self, request: PolicyRequest) {
        let mut feed = LocalFeed::subscribed_to(request.namespaces.clone());
        for namespace in request.namespaces {
            let policy = json!({
                "metadata": {"namespace": namespace, "name": "deny-all"},
                "spec": {"podSelector": {}, "policyTypes": ["Ingress"]},
            });
            feed.upsert(kinds::NETWORK_POLICY, policy);
        }
        self.snapshots
            .send_replace(PolicySnapshot::Answer(PolicyAnswer {
                request_id: request.id,
                policies: Arc::new(feed.view().policies.clone()),
            }));
    }

    /// Sets up a sandbox. Returns true if the pod's containers may start.
    async fn start(&self, pod: &Pod, address: Ipv4Addr) -> bool {
        self.enforcer.update_pod(pod, Some(address.into()));
        self.enforcer.wait_until_enforced(pod).await.is_ok()
    }

    fn add_and_answer(&self, pod: &Pod) {
        self.enforcer.add_pod(pod);
        self.answer(self.request());
    }

    /// Returns the isolated pods once the enforcer is idle.
    async fn settled(&self) -> Option<Vec<Ipv4Addr>> {
        tokio::time::sleep(APPLY_TIMEOUT).await;
        self.isolated.borrow().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_starts_only_after_its_own_request_is_answered() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    fixture.add_and_answer(&pod("a", "earlier"));

    // The node has the policies of this namespace, but they may be outdated.
    let new = pod("a", "new");
    fixture.enforcer.add_pod(&new);
    assert!(!fixture.start(&new, FIRST).await);

    fixture.answer(fixture.request());
    assert!(fixture.start(&new, FIRST).await);
    assert_eq!(*fixture.isolated.borrow(), Some(vec![FIRST]));
}

#[tokio::test(start_paused = true)]
async fn an_answer_to_a_later_request_suffices() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    let first = pod("a", "first");
    fixture.enforcer.add_pod(&first);
    fixture.add_and_answer(&pod("b", "second"));

    assert!(fixture.start(&first, FIRST).await);
    assert_eq!(*fixture.isolated.borrow(), Some(vec![FIRST]));
}

#[tokio::test(start_paused = true)]
async fn a_pod_starts_only_after_the_write_has_succeeded() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    let pod = pod("a", "web");
    fixture.writes_fail.store(true, Ordering::Relaxed);
    fixture.add_and_answer(&pod);
    assert!(!fixture.start(&pod, FIRST).await);

    fixture.writes_fail.store(false, Ordering::Relaxed);
    assert!(fixture.start(&pod, FIRST).await);
}

#[tokio::test(start_paused = true)]
async fn known_pods_change_without_a_server() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    let known = pod("a", "known");
    fixture.add_and_answer(&known);
    assert!(fixture.start(&known, FIRST).await);
    fixture.enforcer.add_pod(&pod("b", "unanswered"));
    fixture
        .enforcer
        .add_pod(&static_pod("c", "unanswered-static"));

    fixture.enforcer.update_pod(&known, None);
    assert!(fixture.start(&known, SECOND).await);
    assert_eq!(*fixture.isolated.borrow(), Some(vec![SECOND]));

    fixture.enforcer.remove_pod("known");
    assert_eq!(fixture.settled().await, Some(Vec::new()));
    assert!(!fixture.request().namespaces.contains("a"));
}

#[tokio::test(start_paused = true)]
async fn inherited_rules_stay_until_the_first_request_is_answered() {
    let running = pod("a", "running");
    let without_sandbox = pod("b", "without-sandbox");
    let checkpointed = [(&running, Some(FIRST.into())), (&without_sandbox, None)];
    let fixture = Fixture::new(PolicyEnforcer::new(checkpointed));
    let request = fixture.request();
    assert_eq!(Vec::from_iter(&request.namespaces), ["a", "b"]);

    fixture.enforcer.add_pod(&running);
    assert_eq!(fixture.request(), request);
    fixture.answer(PolicyRequest::default());
    assert_eq!(fixture.settled().await, None);

    fixture.answer(request);
    assert_eq!(fixture.settled().await, Some(vec![FIRST]));
}

#[tokio::test(start_paused = true)]
async fn a_static_pod_starts_at_once_and_is_isolated_later() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    assert!(fixture.start(&static_pod("a", "static"), FIRST).await);

    fixture.answer(fixture.request());
    assert_eq!(fixture.settled().await, Some(vec![FIRST]));
}

#[tokio::test(start_paused = true)]
async fn an_answer_without_its_namespace_does_not_expose_a_running_pod() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    fixture.add_and_answer(&pod("a", "earlier"));
    fixture.settled().await;
    fixture.enforcer.remove_pod("earlier");
    let without_namespace = fixture.request();
    assert!(fixture.start(&static_pod("a", "static"), FIRST).await);
    assert_eq!(fixture.settled().await, Some(vec![FIRST]));

    fixture.answer(without_namespace);
    assert_eq!(fixture.settled().await, Some(vec![FIRST]));
}

#[tokio::test(start_paused = true)]
async fn a_host_network_pod_needs_no_request() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    let request = fixture.request();
    let mut pod = pod("a", "host");
    pod.spec.get_or_insert_default().host_network = Some(true);

    assert!(fixture.start(&pod, FIRST).await);
    assert_eq!(fixture.request(), request);
}

#[tokio::test(start_paused = true)]
async fn pods_do_not_wait_while_the_server_has_no_policies() {
    let fixture = Fixture::new(PolicyEnforcer::new([]));
    fixture.snapshots.send_replace(PolicySnapshot::NotServed);
    assert!(fixture.start(&pod("a", "first"), FIRST).await);

    fixture.snapshots.send_replace(PolicySnapshot::Unknown);
    assert_eq!(fixture.settled().await, None);
    assert!(!fixture.start(&pod("a", "second"), SECOND).await);
}

#[tokio::test(start_paused = true)]
async fn a_disabled_enforcer_requests_nothing_and_delays_no_pod() {
    let fixture = Fixture::new(PolicyEnforcer::disabled());
    assert!(fixture.enforcer.requests().is_none());
    assert!(fixture.start(&pod("a", "web"), FIRST).await);
}
