//! The real proxy and its xDS client, inside a simulated pod.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use trireme_model::{ambient, meta, schema};
use trireme_proxy::net::{
    Accepted, ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Stream,
};
use trireme_proxy::{Drain, Shared, Worker};
use trireme_proxy_xds::node::NodeMetadata;
use trireme_proxy_xds::{NodeId, NodeType};
use trireme_scenario::{ClusterStatistic, EJECTED_HOSTS};

use super::network::{APPLICATION, Role, Sandbox};
use super::propagation::delay_reads;
use super::topology::{SERVERS, XDS_PORT, server_addresses};
use crate::machine;
use crate::proxies::proxy::{Instance, spawn_xds_client};
use crate::scenarios::job::Job;
use crate::scenarios::load::{LOAD_LABEL, LoadGenerator};
use crate::scenarios::pods;
use crate::sim::{self, TcpStream};

/// Istio's default `terminationDrainDuration`.
const DRAIN_DURATION: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Removes the access logs from an object that has a MeshConfig. The proxies would write them to this machine's files.
pub fn disable_access_logs(object: &mut Value) -> anyhow::Result<()> {
    if let Some(Value::String(text)) = object.pointer_mut("/data/mesh") {
        let (mut config, _) = schema::parse_yaml(text.as_bytes())?;
        meta::map_mut(&mut config).retain(|key, _| {
            !matches!(
                &**key,
                "accessLogFile" | "access_log_file" | "defaultProviders" | "default_providers"
            )
        });
        *text = config.to_string();
    }
    Ok(())
}

/// Returns a Sidecar resource that limits the configuration of the selected pods' proxies to these hosts.
fn scope(name: &str, namespace: &str, labels: Option<Value>, hosts: Value) -> Value {
    let mut spec = json!({"egress": [{"hosts": hosts}]});
    if let Some(labels) = labels {
        spec["workloadSelector"] = json!({"labels": labels});
    }
    let metadata = json!({"name": name, "namespace": namespace});
    json!({"apiVersion": "networking.istio.io/v1", "kind": "Sidecar", "metadata": metadata, "spec": spec})
}

/// Returns Sidecar resources that spare each proxy the configuration of the Services that its pod never calls.
pub fn scopes(job: &Job, load_groups: &[Vec<LoadGenerator<'_>>]) -> Vec<Value> {
    let manifests = &job.manifests;
    let has_kind = |kind| manifests.of_kind(kind).next().is_some();
    let load_labels = |first: &LoadGenerator| Some(json!({LOAD_LABEL: first.index.to_string()}));
    if job.scenario.mode.has_default_load && has_kind("Sidecar") {
        // The default load stands for any client, so it is exempt from the Sidecars of the manifests.
        let exempt = |first: &LoadGenerator| {
            let name = format!("scenario-load-{}", first.index);
            scope(&name, first.namespace, load_labels(first), json!(["*/*"]))
        };
        return load_groups.iter().map(|group| exempt(&group[0])).collect();
    }

    let has_routes = ["Sidecar", "VirtualService", "HTTPRoute", "ServiceEntry"]
        .into_iter()
        .any(has_kind);
    let has_mesh = manifests
        .workloads()
        .any(|workload| manifests.is_meshed(&workload));
    if has_routes || job.suite.is_some() || !has_mesh {
        return Vec::new();
    }

    let mut scopes = Vec::new();
    let mut add = |namespace: &str, labels, hosts| {
        let name = format!("scenario-{}", scopes.len());
        scopes.push(scope(&name, namespace, labels, hosts));
    };
    add(&manifests.namespace, None, json!(["~/*"]));
    for workload in manifests.workloads() {
        if job.scenario.application(&workload.id).is_client() {
            let labels = Some(json!(workload.labels()));
            add(meta::namespace(workload.object), labels, json!(["*/*"]));
        }
    }
    for group in load_groups {
        let hosts = group
            .iter()
            .map(|generator| format!("*/{}.svc.cluster.local", generator.target.host))
            .collect();
        add(&manifests.namespace, load_labels(&group[0]), hosts);
    }
    scopes
}

pub async fn run(sandbox: Rc<Sandbox>, terminate: CancellationToken) {
    let pod = sandbox.pod();
    let name = pods::name(&pod).to_owned();
    let namespace = pods::namespace(&pod).to_owned();
    let id = NodeId {
        node_type: match sandbox.role {
            Role::Gateway => NodeType::Router,
            Role::Application | Role::Load(_) => NodeType::Sidecar,
        },
        address: sandbox.ip.into(),
        pod: name.clone(),
        namespace: namespace.clone(),
        domain: format!("{namespace}.svc.cluster.local"),
    };
    let metadata = NodeMetadata {
        name,
        namespace,
        labels: pod.metadata.labels.clone().unwrap_or_default(),
        service_account: pods::service_account(&pod).unwrap_or_default().into(),
        node_name: sandbox.node.name.clone(),
        cluster_id: "Kubernetes".into(),
        workload_name: ambient::workload_name(&pod.metadata).into(),
        generator: String::new(),
    };

    let unix_nanos = trireme_client::now().as_nanosecond() as u64;
    let shared = Shared::new(Default::default(), rand::random(), unix_nanos);
    let began_ms = crate::determinism::elapsed_ms();
    let instance = Rc::new(Instance {
        number: began_ms,
        began_ms,
        workers: 1,
        shared: shared.clone(),
    });
    sandbox.proxy.replace(Rc::downgrade(&instance));

    let net: Rc<dyn Net> = Rc::new(PodNet(sandbox));
    trireme_proxy::spawn_background(&shared, &net);
    let servers = server_addresses(XDS_PORT);
    let node = trireme_proxy_xds::node::node(&id, &metadata, "simulation", None);
    spawn_xds_client(&shared, net.clone(), servers, node);

    let drain = Drain::new();
    let stop = async {
        terminate.cancelled().await;
        shared.drain();
        drain.start();
        let since = tokio::time::Instant::now();
        while shared.active_connections() > 0 && since.elapsed() < DRAIN_DURATION {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        drain.close();
    };
    Worker::new(shared.clone(), net, drain.clone())
        .run(stop)
        .await;
}

/// Records the statistics of a pod's proxy.
pub fn sample(sandbox: &Sandbox) {
    let Some(instance) = sandbox.proxy.borrow().upgrade() else {
        return;
    };
    let proxy = sandbox.ip.to_string();
    let mut recorder = sandbox.node.world.recorder.borrow_mut();
    for cluster in instance.shared.live().in_use() {
        let ejected = cluster
            .detector()
            .map(|detector| (EJECTED_HOSTS, detector.ejected().into()));
        let statistics = cluster.stats.iter().chain(ejected);
        for (name, value) in statistics.filter(|(_, value)| *value > 0) {
            let statistic = ClusterStatistic {
                cluster: &cluster.config.name,
                name,
                value,
            };
            recorder.record_statistic(&proxy, statistic);
        }
    }
}

struct PodNet(Rc<Sandbox>);

struct PodListener(SocketAddr, Mutex<mpsc::UnboundedReceiver<Accepted>>);

impl Listener for PodListener {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }

    fn accept(&self) -> Local<'_, io::Result<Accepted>> {
        Box::pin(async {
            let accepted = self.1.lock().await.recv().await;
            accepted.ok_or(ErrorKind::AddrInUse.into())
        })
    }
}

impl Net for PodNet {
    fn listen(
        &self,
        address: SocketAddr,
        _: ListenOptions,
    ) -> Local<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            Ok(Box::new(PodListener(address, self.0.listen(address.port()).into())) as _)
        })
    }

    fn connect(
        &self,
        address: SocketAddr,
        options: ConnectOptions,
    ) -> Local<'_, io::Result<Stream>> {
        Box::pin(async move {
            let SocketAddr::V4(to) = address else {
                return Err(ErrorKind::NetworkUnreachable.into());
            };
            let is_loopback = |address: SocketAddr| address.ip().is_loopback();
            if is_loopback(address) || options.source.is_some_and(is_loopback) {
                return self.0.connect_locally(APPLICATION, to);
            }
            let mut servers = (1..=SERVERS).map(machine::name);
            if !servers.any(|server| sim::lookup(&server) == address.ip()) {
                return self.0.connect_directly(to).await;
            }
            let mut stream = TcpStream::connect(address).await?;
            stream.write_u32(self.0.ip.into()).await?;

            // A proxy's first configuration is not delayed.
            let sandbox = self.0.clone();
            let profile = sandbox.node.world.job.scenario.profile;
            let is_delayed = move || sandbox.is_proxy_ready();
            Ok(delay_reads(Box::new(stream), profile, is_delayed))
        })
    }

    /// Only the servers have names. Hosts outside the cluster do not exist.
    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, io::Result<Resolved>> {
        let server = (1..=SERVERS)
            .map(machine::name)
            .find(|server| server == name);
        Box::pin(async {
            Ok(Resolved {
                addresses: vec![sim::lookup(&server.ok_or(ErrorKind::NotFound)?)],
                ttl: None,
            })
        })
    }
}
