//! The node's books beside a plugin that speaks the protocol, on a socket as in life.

use super::plugin::{Patience, Plugin};
use super::{Devices, Given};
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
/// Of a plugin that answers, on a busy machine too.
const PATIENT: Patience = Patience {
    greeting: Duration::from_secs(30),
    work: Duration::from_secs(30),
};
/// Of one that does not: everything else has happened by then.
const IMPATIENT: Patience = Patience {
    greeting: Duration::from_secs(30),
    work: Duration::from_millis(50),
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mood {
    Works,
    Refuses,
    Hangs,
}

/// Devices a to d, of which it prefers the last.
#[derive(Clone)]
struct Fake {
    mood: Mood,
    /// What it was asked for.
    heard: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    fn new(mood: Mood) -> Fake {
        let heard = Arc::default();
        Fake { mood, heard }
    }

    fn heard(&self) -> Vec<String> {
        std::mem::take(&mut *self.heard.lock().unwrap())
    }

    fn hear(&self, what: &str, devices: &[String]) {
        let mut heard = self.heard.lock().unwrap();
        heard.push(format!("{what} {}", devices.join(" ")));
    }

    /// Serves it in a directory, and reaches it there.
    async fn reached(&self, directory: &Path, patience: Patience) -> Plugin {
        let socket = directory.join("plugin.sock");
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).unwrap();
        let service = DevicePluginServer::new(self.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = service.clone();
                let answer = service_fn(move |request| service.clone().call(request));
                tokio::spawn(async move {
                    let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), answer)
                        .await;
                });
            }
        });
        let socket = socket.display().to_string();
        Plugin::connect(DONGLE, &socket, patience).await.unwrap()
    }
}

#[tonic::async_trait]
impl DevicePlugin for Fake {
    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<DevicePluginOptions>, Status> {
        Ok(Response::new(DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: self.mood == Mood::Works,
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
        let order = request.into_inner().container_requests.remove(0);
        self.hear("prefer", &order.available_device_ids);
        let last = order.available_device_ids.last().cloned();
        let answer = ContainerPreferredAllocationResponse {
            device_ids: last.into_iter().collect(),
        };
        Ok(Response::new(PreferredAllocationResponse {
            container_responses: vec![answer],
        }))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> Result<Response<AllocateResponse>, Status> {
        match self.mood {
            Mood::Works => {}
            Mood::Refuses => return Err(Status::unknown("the dongle is asleep")),
            Mood::Hangs => std::future::pending().await,
        }
        let devices = request
            .into_inner()
            .container_requests
            .remove(0)
            .devices_ids;
        self.hear("allocate", &devices);
        let given = ContainerAllocateResponse {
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
            container_responses: vec![given],
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<PreStartContainerRequest>,
    ) -> Result<Response<PreStartContainerResponse>, Status> {
        self.hear("ready", &request.into_inner().devices_ids);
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

fn four() -> BTreeMap<String, bool> {
    let all = ["a", "b", "c", "d"].into_iter();
    all.map(|id| (id.to_owned(), true)).collect()
}

const NOON: Timestamp = Timestamp::UNIX_EPOCH;

#[tokio::test]
async fn devices_are_given_kept_and_given_back() {
    let data = tempfile::tempdir().unwrap();
    let data = data.path();
    let fake = Fake::new(Mood::Works);
    let plugin = fake.reached(data, PATIENT).await;
    let devices = Devices::open(data, NOON);
    let number = devices.register(DONGLE, plugin.clone()).unwrap();
    assert!(devices.list(DONGLE, number, four()));

    let directory = PodDirectory::new(data, "p");
    let wishes = pod("p", &[("init", 1), ("app", 2)]);
    let health = devices.allocate(&wishes, &directory).await.unwrap();
    assert_eq!(
        health["app"][DONGLE],
        BTreeMap::from([
            ("a".to_owned(), Health::Healthy),
            ("d".to_owned(), Health::Healthy)
        ]),
        "what the init container had is left to the next; the rest is as the plugin likes it"
    );
    assert!(
        !health["app"].contains_key("example.com/other"),
        "no plugin has any"
    );
    assert_eq!(
        fake.heard(),
        [
            "prefer a b c d",
            "allocate d",
            "prefer a b c d",
            "allocate a d"
        ]
    );
    let given = devices.prepare("p", "app").await.unwrap();
    assert_eq!(fake.heard(), ["ready a d"]);
    assert_eq!(given.environment["DONGLES"], "a,d");
    assert_eq!(given.nodes[0].container_path, Path::new("/dev/dongle"));
    assert_eq!(devices.prepare("p", "else").await, Ok(Given::default()));

    // The next agent knows who has what, and expects the plugin.
    drop(devices);
    let devices = Devices::open(data, NOON);
    assert_eq!(devices.amounts(NOON).all[DONGLE], (0, 0));
    assert_eq!(devices.prepare("p", "app").await.as_ref(), Ok(&given));
    let number = devices.register(DONGLE, plugin.clone()).unwrap();
    devices.list(DONGLE, number, four());
    let again = devices.allocate(&wishes, &directory).await;
    assert_eq!(again.as_ref(), Ok(&health));
    assert_eq!(fake.heard(), Vec::<String>::new(), "nothing is given twice");
    let other = PodDirectory::new(data, "q");
    let refused = devices.allocate(&pod("q", &[("app", 3)]), &other).await;
    assert_eq!(
        refused.unwrap_err(),
        "requested number of devices unavailable for example.com/dongle. Requested: 3, Available: 2"
    );
    devices.give_back("p", &directory);
    assert!(!directory.devices().exists());
    let taken = devices.allocate(&pod("q", &[("app", 4)]), &other).await;
    assert_eq!(taken.unwrap()["app"][DONGLE].len(), 4);
}

#[tokio::test]
async fn a_plugin_that_fails_says_why_and_keeps_nothing() {
    for (mood, patience, why) in [
        (
            Mood::Refuses,
            PATIENT,
            "rpc error: code = Unknown desc = the dongle is asleep",
        ),
        (
            Mood::Hangs,
            IMPATIENT,
            "device plugin of example.com/dongle not answering Allocate within 0.05 s",
        ),
    ] {
        let data = tempfile::tempdir().unwrap();
        let plugin = Fake::new(mood).reached(data.path(), patience).await;
        let devices = Devices::open(data.path(), NOON);
        let number = devices.register(DONGLE, plugin).unwrap();
        devices.list(DONGLE, number, four());
        let directory = PodDirectory::new(data.path(), "p");
        let refused = devices.allocate(&pod("p", &[("app", 1)]), &directory).await;
        assert_eq!(refused.unwrap_err(), why);
        assert!(devices.health("p").is_empty(), "others may have it");
    }
}

#[tokio::test]
async fn the_newest_plugin_counts_and_may_be_away_for_a_while() {
    let data = tempfile::tempdir().unwrap();
    let fake = Fake::new(Mood::Works);
    let plugin = fake.reached(data.path(), PATIENT).await;
    let told = plugin.lists().await.unwrap().next().await.unwrap();
    let healthy: Vec<bool> = told.values().copied().collect();
    assert_eq!(healthy, [true, false, false]);

    let devices = Devices::open(data.path(), NOON);
    assert!(!devices.knows(DONGLE));
    let old = devices.register(DONGLE, plugin.clone()).unwrap();
    assert!(devices.list(DONGLE, old, told.clone()));
    let new = devices.register(DONGLE, plugin).unwrap();
    assert!(
        !devices.list(DONGLE, old, BTreeMap::new()),
        "nobody asks it"
    );
    assert!(devices.list(DONGLE, new, told));
    assert!(!devices.lose(DONGLE, old, NOON), "nobody misses it");
    assert_eq!(devices.amounts(NOON).all[DONGLE], (3, 1));
    assert!(devices.lose(DONGLE, new, NOON));
    assert_eq!(devices.amounts(NOON).all[DONGLE], (3, 0));
    let late = devices.amounts(NOON + SignedDuration::from_secs(301));
    assert_eq!(
        (late.all[DONGLE], &*late.given_up),
        ((0, 0), &[DONGLE.to_owned()][..])
    );
    devices.forget(&late.given_up);
    assert!(!devices.knows(DONGLE));
}
