//! Tests that expensive work leaves the async runtime, and that Lease renewals and health checks do not wait for it.

use std::pin::pin;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::sync::watch;
use trireme_api::{BlockingPool, Executor, MASTERS};

use crate::cluster::{CONFIG_MAPS, Cluster, TEST_TIMEOUT};
use crate::large_lists::{large_collection, open};
use crate::transport::{TestServer, serve_cluster};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/tabs.example.com";

/// An executor that can be paused, which simulates work that takes arbitrarily long. While it is paused, the channel
/// holds the work that has been submitted.
#[derive(Default)]
struct PausableExecutor(watch::Sender<Option<Vec<Work>>>);

type Work = std::sync::Mutex<Box<dyn FnOnce() + Send>>;

impl PausableExecutor {
    fn pause(&self) {
        self.0.send_replace(Some(Vec::new()));
    }

    async fn wait_for_work(&self) {
        let mut paused = self.0.subscribe();
        let submitted = paused.wait_for(|paused| paused.iter().flatten().next().is_some());
        submitted.await.unwrap();
    }

    fn resume(&self) {
        for work in self.0.send_replace(None).into_iter().flatten() {
            BlockingPool.execute(work.into_inner().unwrap());
        }
    }
}

impl Executor for PausableExecutor {
    fn execute(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.send_modify(|paused| match paused {
            Some(waiting) => waiting.push(Work::new(work)),
            None => BlockingPool.execute(work),
        });
    }
}

struct Fixture {
    server: TestServer,
    executor: Arc<PausableExecutor>,
}

impl Fixture {
    async fn new(cluster: Cluster) -> Fixture {
        let lease = json!({"metadata": {"name": "node"}});
        cluster.call("POST", LEASES, lease).await.ok();
        let executor = Arc::new(PausableExecutor::default());
        cluster.api.offload_to(executor.clone());
        let server = serve_cluster(cluster).await;
        Fixture { server, executor }
    }

    async fn request(&self, method: &str, path: &str, body: Value) -> u16 {
        let admin = self.server.ca.issue("admin", MASTERS);
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = self.server.request(Some(&admin), false, method, path, body);
        let response = tokio::time::timeout(TEST_TIMEOUT, request).await;
        response.expect("the request completes").0
    }

    /// Checks that a request needs the executor, and that cheap requests succeed while the executor is paused.
    async fn assert_offloaded(&self, method: &str, path: &str, body: Value) {
        self.executor.pause();
        let mut expensive = pin!(self.request(method, path, body));
        tokio::select! {
            _ = &mut expensive => panic!("{method} {path} ran on the async runtime"),
            () = self.executor.wait_for_work() => {}
        }
        let lease = format!("{LEASES}/node");
        let mut renewed = self.server.cluster.get(&lease).await.ok();
        renewed["spec"]["holderIdentity"] = path.into();
        assert_eq!(self.request("PUT", &lease, renewed).await, 200);
        for cheap in ["/livez", "/readyz", &format!("{LEASES}?limit=1")] {
            assert_eq!(self.request("GET", cheap, Value::Null).await, 200);
        }
        self.executor.resume();
        assert_eq!(expensive.await, 200, "{method} {path}");
    }
}

#[tokio::test]
async fn reading_a_large_collection_leaves_the_runtime() {
    let fixture = Fixture::new(large_collection().await).await;
    for query in [
        "pretty=true",
        "limit=1",
        "labelSelector=unknown",
        "watch=1&timeoutSeconds=1&labelSelector=unknown",
    ] {
        let path = format!("{CONFIG_MAPS}?{query}");
        fixture.assert_offloaded("GET", &path, Value::Null).await;
    }
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"hard": {"configmaps": "50"}});
    let quota = json!({"metadata": {"name": "q"}, "spec": hard});
    let cluster = &fixture.server.cluster;
    let mut quota = cluster.call("POST", quotas, quota).await.ok();
    quota["status"] = hard;
    let status = format!("{quotas}/q/status");
    fixture.assert_offloaded("PUT", &status, quota).await;
    let counted = cluster.get(&status).await.ok();
    assert_eq!(counted["status"]["used"]["configmaps"], "20");
    fixture
        .assert_offloaded("DELETE", CONFIG_MAPS, Value::Null)
        .await;
}

#[tokio::test]
async fn only_one_copy_of_a_large_collection_stays_on_the_runtime() {
    let fixture = Fixture::new(large_collection().await).await;
    fixture.executor.pause();
    assert_eq!(fixture.request("GET", CONFIG_MAPS, Value::Null).await, 200);
    fixture.executor.resume();

    let _unread = open(&fixture.server.cluster, CONFIG_MAPS, "application/json").await;
    fixture
        .assert_offloaded("GET", CONFIG_MAPS, Value::Null)
        .await;
}

#[tokio::test]
async fn updating_a_service_leaves_the_runtime() {
    let fixture = Fixture::new(Cluster::start().await).await;
    let services = "/api/v1/namespaces/default/services";
    let spec = json!({"clusterIP": "None", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": "web"}, "spec": spec});
    let cluster = &fixture.server.cluster;
    let mut service = cluster.call("POST", services, service).await.ok();
    service["spec"]["selector"]["app"] = "shop".into();
    let path = format!("{services}/web");
    fixture.assert_offloaded("PUT", &path, service).await;
}

#[tokio::test]
async fn listing_at_an_exact_revision_leaves_the_runtime() {
    let fixture = Fixture::new(Cluster::start().await).await;
    let list = fixture.server.cluster.get(LEASES).await.ok();
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{LEASES}?resourceVersion={revision}&resourceVersionMatch=Exact");
    fixture.assert_offloaded("GET", &path, Value::Null).await;
}

#[tokio::test]
async fn rebuilding_the_served_kinds_and_openapi_leaves_the_runtime() {
    let cluster = Cluster::start().await;
    cluster.create_crd(crate::crd::definition()).await;
    let fixture = Fixture::new(cluster).await;
    for path in ["/openapi/v3", "/openapi/v3/apis/example.com/v1"] {
        fixture.assert_offloaded("GET", path, Value::Null).await;
    }
    // `Cluster::patch` bypasses the server and never leaves the runtime, so only the CRD cache can use the executor.
    let api = &fixture.server.cluster.api;
    let before = api.kinds();
    let mut kinds = api.subscribe_kinds();
    fixture.executor.pause();
    let names = json!({"spec": {"names": {"shortNames": ["t"]}}});
    let mut patched = pin!(fixture.server.cluster.patch(CRD, "merge-patch+json", names));
    tokio::select! {
        _ = &mut patched => panic!("the CRD was parsed on the async runtime"),
        () = fixture.executor.wait_for_work() => {}
    }
    assert!(Arc::ptr_eq(&before, &api.kinds()));
    fixture.executor.resume();
    patched.await.ok();
    kinds.changed().await.unwrap();
}
