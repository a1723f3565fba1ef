//! Tests of the device manager against a fake plugin that serves gRPC on a Unix socket.

use super::plugin::{DeviceList, Plugin, Timeouts};
use super::{ContainerEdits, Devices};
use crate::host::checkpoint::PodDirectory;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::UnixListener;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service;
use tonic::{Request, Response, Status};
use trireme_node_lifecycle::devices::Health;
use trireme_proto::deviceplugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use trireme_proto::deviceplugin::*;

const DONGLE: &str = "example.com/dongle";
/// Device plugin timeouts for tests in which the plugin responds. They are long enough for a heavily loaded machine.
const LONG_TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(30),
    call: Duration::from_secs(30),
};
/// Device plugin timeouts for tests in which the plugin hangs. The call timeout is short so that such tests finish
/// quickly.
const SHORT_CALL_TIMEOUT: Timeouts = Timeouts {
    connect: Duration::from_secs(30),
    call: Duration::from_millis(50),
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Works,
    Fails,
    Hangs,
}

/// A fake device plugin with the devices `a` to `d`. Its preferred allocation is the last available device.
#[derive(Clone)]
struct FakePlugin {
    behavior: Behavior,
    /// The calls that the plugin received.
    calls: Arc<Mutex<Vec<String>>>,
}

impl FakePlugin {
    fn new(behavior: Behavior) -> FakePlugin {
        let calls = Arc::default();
        FakePlugin { behavior, calls }
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }

    fn record_call(&self, method: &str, devices: &[String]) {
        let mut calls = self.calls.lock().unwrap();
        calls.push(format!("{method} {}", devices.join(" ")));
    }

    /// Serves the plugin on a socket in `directory` and connects to it.
    async fn serve_and_connect(&self, directory: &Path, timeouts: Timeouts) -> Plugin {
        let socket = directory.join("plugin.sock");
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).unwrap();
        let service = DevicePluginServer::new(self.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = service.clone();
                let http_service = service_fn(move |request| service.clone().call(request));
                tokio::spawn(async move {
                    let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), http_service)
                        .await;
                });
            }
        });
        let socket = socket.display().to_string();
        Plugin::connect(DONGLE, &socket, timeouts).await.unwrap()
    }
}

#[tonic::async_trait]
impl DevicePlugin for FakePlugin {
    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<DevicePluginOptions>, Status> {
        Ok(Response::new(DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: self.behavior == Behavior::Works,
        }))
    }

    type ListAndWatchStream =
        Pin<Box<dyn Stream<Item = Result<ListAndWatchResponse, Status>> + Send>>;

    async fn list_and_watch(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let device = |(id, health): (&str, &str)| Device {
            id: id.to_owned(),
            health: health.to_owned(),
        };
        let devices = [("a", "Healthy"), ("b", "Unhealthy"), ("c", "")].map(device);
        let list = ListAndWatchResponse {
            devices: devices.into(),
        };
        sender.try_send(Ok(list)).unwrap();
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<PreferredAllocationRequest>,
    ) -> Result<Response<PreferredAllocationResponse>, Status> {
        let container_request = request.into_inner().container_requests.remove(0);
        self.record_call("prefer", &container_request.available_device_ids);
        let last = container_request.available_device_ids.last().cloned();
        let response = ContainerPreferredAllocationResponse {
            device_ids: last.into_iter().collect(),
        };
        Ok(Response::new(PreferredAllocationResponse {
            container_responses: vec![response],
        }))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> Result<Response<AllocateResponse>, Status> {
        match self.behavior {
            Behavior::Works => {}
            Behavior::Fails => return Err(Status::unknown("the dongle is asleep")),
            Behavior::Hangs => std::future::pending().await,
        }

        let devices = request
            .into_inner()
            .container_requests
            .remove(0)
            .devices_ids;
        self.record_call("allocate", &devices);

        let edits = ContainerAllocateResponse {
            envs: [("DONGLES".to_owned(), devices.join(","))].into(),
            mounts: vec![Mount {
                container_path: "/dongle".to_owned(),
                host_path: "/var/lib/kubelet/device-plugins/dongle".to_owned(),
                read_only: true,
            }],
            devices: vec![DeviceSpec {
                container_path: "/dev/dongle".to_owned(),
                host_path: "/dev/null".to_owned(),
                permissions: "rw".to_owned(),
            }],
            ..ContainerAllocateResponse::default()
        };
        Ok(Response::new(AllocateResponse {
            container_responses: vec![edits],
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<PreStartContainerRequest>,
    ) -> Result<Response<PreStartContainerResponse>, Status> {
        self.record_call("ready", &request.into_inner().devices_ids);
        Ok(Response::new(PreStartContainerResponse {}))
    }
}

fn pod(uid: &str, containers: &[(&str, u32)]) -> Pod {
    let container = |(name, count): &(&str, u32)| -> Value {
        let count = count.to_string();
        json!({"name": name, "resources": {"limits": {"example.com/dongle": count, "example.com/other": "1"}}})
    };
    let (last, init) = containers.split_last().unwrap();
    let init: Vec<Value> = init.iter().map(container).collect();
    serde_json::from_value(json!({
        "metadata": {"uid": uid},
        "spec": {"initContainers": init, "containers": [container(last)]},
    }))
    .unwrap()
}

fn four_devices() -> DeviceList {
    let all = ["a", "b", "c", "d"].into_iter();
    DeviceList {
        is_healthy: all.map(|id| (id.to_owned(), true)).collect(),
        ..DeviceList::default()
    }
}

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

#[tokio::test]
async fn allocates_restores_and_releases_devices() {
    let data = tempfile::tempdir().unwrap();
    let data = data.path();
    let fake = FakePlugin::new(Behavior::Works);
    let plugin = fake.serve_and_connect(data, LONG_TIMEOUTS).await;
    let devices = Devices::open(data, Arc::default(), NOW);
    let number = devices.register(DONGLE, plugin.clone()).unwrap();
    assert!(devices.update_devices(DONGLE, number, four_devices()));

    let directory = PodDirectory::new(data, "p");
    let requesting_pod = pod("p", &[("init", 1), ("app", 2)]);
    let health = devices.allocate(&requesting_pod, &directory).await.unwrap();
    assert_eq!(
        health["app"][DONGLE],
        BTreeMap::from([
            ("a".to_owned(), Health::Healthy),
            ("d".to_owned(), Health::Healthy)
        ]),
        "the init container's device is reused, and the other one is the plugin's preference"
    );
    assert!(
        !health["app"].contains_key("example.com/other"),
        "no plugin provides this resource"
    );
    assert_eq!(
        fake.calls(),
        [
            "prefer a b c d",
            "allocate d",
            "prefer a b c d",
            "allocate a d"
        ]
    );
    let edits = devices.prepare("p", "app").await.unwrap();
    assert_eq!(fake.calls(), ["ready a d"]);
    assert_eq!(edits.environment["DONGLES"], "a,d");
    assert_eq!(edits.nodes[0].container_path, Path::new("/dev/dongle"));
    assert_eq!(
        devices.prepare("p", "else").await.unwrap(),
        ContainerEdits::default()
    );

    // After a restart, the agent restores the allocations and expects the plugin to register.
    drop(devices);
    let devices = Devices::open(data, Arc::default(), NOW);
    assert_eq!(devices.device_counts(NOW).all[DONGLE], (0, 0));
    assert_eq!(devices.prepare("p", "app").await.unwrap(), edits);
    let number = devices.register(DONGLE, plugin.clone()).unwrap();
    devices.update_devices(DONGLE, number, four_devices());
    let again = devices.allocate(&requesting_pod, &directory).await;
    assert_eq!(again.unwrap(), health);
    assert_eq!(
        fake.calls(),
        Vec::<String>::new(),
        "Allocate must not be called again"
    );
    let other = PodDirectory::new(data, "q");
    let rejected = devices.allocate(&pod("q", &[("app", 3)]), &other).await;
    assert_eq!(
        rejected.unwrap_err().to_string(),
        "requested number of devices unavailable for example.com/dongle. Requested: 3, Available: 2"
    );
    devices.release("p", &directory);
    assert!(!directory.devices().exists());
    let allocated = devices.allocate(&pod("q", &[("app", 4)]), &other).await;
    assert_eq!(allocated.unwrap()["app"][DONGLE].len(), 4);
}

#[tokio::test]
async fn failed_allocation_reports_cause_and_releases_devices() {
    for (behavior, timeouts, expected) in [
        (
            Behavior::Fails,
            LONG_TIMEOUTS,
            "rpc error: code = Unknown desc = the dongle is asleep",
        ),
        (
            Behavior::Hangs,
            SHORT_CALL_TIMEOUT,
            "device plugin for example.com/dongle did not respond to Allocate within 0.05 s",
        ),
    ] {
        let data = tempfile::tempdir().unwrap();
        let plugin = FakePlugin::new(behavior)
            .serve_and_connect(data.path(), timeouts)
            .await;
        let devices = Devices::open(data.path(), Arc::default(), NOW);
        let number = devices.register(DONGLE, plugin).unwrap();
        devices.update_devices(DONGLE, number, four_devices());
        let directory = PodDirectory::new(data.path(), "p");
        let rejected = devices.allocate(&pod("p", &[("app", 1)]), &directory).await;
        assert_eq!(rejected.unwrap_err().to_string(), expected);
        assert!(
            devices.health("p").is_empty(),
            "the device must be released"
        );
    }
}

#[tokio::test]
async fn newest_plugin_wins_and_expires_after_grace_period() {
    let data = tempfile::tempdir().unwrap();
    let fake = FakePlugin::new(Behavior::Works);
    let plugin = fake.serve_and_connect(data.path(), LONG_TIMEOUTS).await;
    let listed = plugin.list_and_watch().await.unwrap().next().await.unwrap();
    let healthy: Vec<bool> = listed.is_healthy.values().copied().collect();
    assert_eq!(healthy, [true, false, false]);

    let devices = Devices::open(data.path(), Arc::default(), NOW);
    assert!(!devices.has_resource(DONGLE));
    let old = devices.register(DONGLE, plugin.clone()).unwrap();
    assert!(devices.update_devices(DONGLE, old, listed.clone()));
    let new = devices.register(DONGLE, plugin).unwrap();
    assert!(
        !devices.update_devices(DONGLE, old, DeviceList::default()),
        "a list from the replaced plugin must be ignored"
    );
    assert!(devices.update_devices(DONGLE, new, listed));
    assert!(
        !devices.disconnect(DONGLE, old, NOW),
        "a disconnect of the replaced plugin must be ignored"
    );
    assert_eq!(devices.device_counts(NOW).all[DONGLE], (3, 1));
    assert!(devices.disconnect(DONGLE, new, NOW));
    assert_eq!(devices.device_counts(NOW).all[DONGLE], (3, 0));
    let late = devices.device_counts(NOW + SignedDuration::from_secs(301));
    assert_eq!(
        (late.all[DONGLE], &*late.expired),
        ((0, 0), &[DONGLE.to_owned()][..])
    );
    devices.remove_resources(&late.expired);
    assert!(!devices.has_resource(DONGLE));
}

#[tokio::test]
async fn resource_from_a_claim_is_not_allocated_from_the_plugin() {
    let data = tempfile::tempdir().unwrap();
    let fake = FakePlugin::new(Behavior::Works);
    let plugin = fake.serve_and_connect(data.path(), LONG_TIMEOUTS).await;
    let devices = Devices::open(data.path(), Arc::default(), NOW);
    let number = devices.register(DONGLE, plugin).unwrap();
    assert!(devices.update_devices(DONGLE, number, four_devices()));

    let mapping = json!({"containerName": "app", "resourceName": DONGLE, "requestName": "r"});
    let claim = json!({"resourceClaimName": "c", "requestMappings": [mapping]});
    let mut claiming_pod = pod("p", &[("app", 1)]);
    claiming_pod.status =
        serde_json::from_value(json!({"extendedResourceClaimStatus": claim})).unwrap();
    let directory = PodDirectory::new(data.path(), "p");
    devices.allocate(&claiming_pod, &directory).await.unwrap();
    assert!(fake.calls().is_empty());
}

#[tokio::test]
async fn the_topology_manager_keeps_a_containers_devices_on_one_numa_node() {
    use trireme_node_lifecycle::numa::{Allocator, Cpu, IdSet, Settings, Topology, TopologyPolicy};

    let mut topology = Topology::default();
    for id in 0..2 {
        topology.cpus.insert(
            id,
            Cpu {
                socket: id,
                numa_node: id,
                cache: id,
                core: id,
            },
        );
        topology.nodes.insert(id, Default::default());
    }
    let settings = Settings {
        topology_policy: TopologyPolicy::SingleNumaNode,
        ..Settings::default()
    };
    let data = tempfile::tempdir().unwrap();
    let devices = Devices::open(
        data.path(),
        Allocator::new(topology, settings, 0, 0).unwrap().into(),
        NOW,
    );

    let fake = FakePlugin::new(Behavior::Works);
    let number = devices
        .register(
            DONGLE,
            fake.serve_and_connect(data.path(), LONG_TIMEOUTS).await,
        )
        .unwrap();
    let nodes = [("a", 0), ("b", 1), ("c", 0), ("d", 1)]
        .map(|(id, node)| (id.to_owned(), IdSet::from_iter([node])));
    devices.update_devices(
        DONGLE,
        number,
        DeviceList {
            nodes: nodes.into(),
            ..four_devices()
        },
    );

    let allocate = async |uid, count| {
        let result = devices
            .allocate(
                &pod(uid, &[("app", count)]),
                &PodDirectory::new(data.path(), uid),
            )
            .await;
        match result {
            Ok(_) => String::from_iter(devices.of_pod(uid)[DONGLE].clone()),
            Err(error) => error.to_string(),
        }
    };
    assert!(allocate("large", 3).await.contains("Topology locality"));
    assert_eq!(
        tokio::join!(biased; allocate("p", 2), allocate("q", 2)),
        ("ac".into(), "bd".into())
    );
}
