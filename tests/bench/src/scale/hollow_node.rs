//! A node without containers. It has its own certificate and connection, watches its pods, reports each one as running,
//! confirms deletions, and sends heartbeats.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::{Frame, Incoming};
use prost::Message;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use trireme_client::v1::HeartbeatReply;
use trireme_model::{heartbeat, meta};

use super::client::{Client, Event, Metadata};

pub const MAX_PODS: u32 = 110;
/// Prefix of the workload's namespaces. A hollow node ignores other pods, such as those of the built-in gateways.
pub const NAMESPACE_PREFIX: &str = "scale-";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const KUBELET_RENEW_INTERVAL: Duration = Duration::from_secs(10);
const KUBELET_LEASE_SECONDS: u64 = 40;
/// A gRPC frame with an empty message: a compression flag and a length.
const EMPTY_GRPC_FRAME: &[u8] = &[0; 5];

/// The requests and replies of a `Heartbeats/Send` call.
type HeartbeatStream = (mpsc::Sender<()>, Incoming);

/// Counts of pods on all nodes.
#[derive(Default)]
pub struct PodCounts {
    pub bound: AtomicU32,
    pub started: AtomicU32,
    pub deleted: AtomicU32,
}

pub struct HollowNode {
    pub number: u32,
    pub client: Arc<Client>,
    pub counts: Arc<PodCounts>,
    /// True to renew the Lease as the kubelet does, false to send heartbeats as Trireme's agent does.
    pub is_kubelet: bool,
}

pub fn name(number: u32) -> String {
    format!("node-{number:05}")
}

impl HollowNode {
    /// Returns a loopback address, so that no component can send traffic to another machine.
    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(127, 128, 0, 1).to_bits() + self.number)
    }

    pub async fn register(&self) -> anyhow::Result<()> {
        let name = name(self.number);
        let now = meta::timestamp(trireme_client::now());
        let resources = json!({"cpu": "32", "memory": "128Gi", "pods": MAX_PODS.to_string()});
        let condition = |name, status| json!({"type": name, "status": status, "lastHeartbeatTime": now, "lastTransitionTime": now});
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {
                "capacity": resources,
                "allocatable": resources,
                "addresses": [{"type": "InternalIP", "address": self.address()}],
                "conditions": [
                    condition("MemoryPressure", "False"),
                    condition("DiskPressure", "False"),
                    condition("PIDPressure", "False"),
                    condition("Ready", "True"),
                ],
            },
        });
        self.client.create("/api/v1/nodes", &node).await?;
        self.client.create(LEASES, &self.kubelet_lease()).await
    }

    /// Runs the node. Returns only on a permanent error.
    pub async fn run(self) -> anyhow::Result<()> {
        let (sender, mut pods) = mpsc::unbounded_channel();
        let mut terminating = HashMap::new();
        let handle = |event: Event, _: &str| {
            let pod = event.object.metadata;
            if !pod.namespace.starts_with(NAMESPACE_PREFIX) {
                return;
            }
            let is_terminating = pod.deletion_timestamp.is_some();
            if event.r#type == "DELETED" {
                terminating.remove(&pod.uid);
                self.counts.deleted.fetch_add(1, Ordering::Relaxed);
            } else if terminating.insert(pod.uid.clone(), is_terminating) != Some(is_terminating) {
                // The receiver lives as long as the watch.
                let _ = sender.send(pod);
            }
        };

        let syncing = async {
            while let Some(pod) = pods.recv().await {
                self.sync(&pod).await?;
            }
            Ok(())
        };
        let path = format!(
            "/api/v1/pods?fieldSelector=spec.nodeName%3D{}&",
            name(self.number)
        );
        tokio::try_join!(
            self.client.watch(&path, handle),
            syncing,
            self.send_heartbeats()
        )
        .map(drop)
    }

    async fn sync(&self, pod: &Metadata) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/{}/pods/{}", pod.namespace, pod.name);
        if pod.deletion_timestamp.is_some() {
            return self
                .client
                .delete(&format!("{path}?gracePeriodSeconds=0"))
                .await;
        }
        let number = self.counts.bound.fetch_add(1, Ordering::Relaxed);
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 1).to_bits() + number);
        let now = meta::timestamp(trireme_client::now());
        let conditions = ["Initialized", "ContainersReady", "Ready"]
            .map(|name| json!({"type": name, "status": "True", "lastTransitionTime": now}));
        let container = json!({
            "name": "app", "image": "app", "imageID": "app", "ready": true, "started": true, "restartCount": 0,
            "state": {"running": {"startedAt": now}},
        });
        let patch = json!({"status": {
            "phase": "Running", "startTime": now, "hostIP": self.address(), "podIP": ip, "podIPs": [{"ip": ip}],
            "conditions": conditions, "containerStatuses": [container],
        }});
        self.client.patch(&format!("{path}/status"), &patch).await?;
        self.counts.started.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn kubelet_lease(&self) -> Value {
        let name = name(self.number);
        let now = meta::micro_timestamp(trireme_client::now());
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": KUBELET_LEASE_SECONDS, "renewTime": now},
        })
    }

    async fn send_heartbeats(&self) -> anyhow::Result<()> {
        let period = if self.is_kubelet {
            KUBELET_RENEW_INTERVAL
        } else {
            heartbeat::INTERVAL
        };

        // Spread the nodes over the period, as their start times do in a real cluster.
        let offset = period * (self.number % 997) / 997;
        let mut ticks = tokio::time::interval_at(Instant::now() + offset, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let path = format!("{LEASES}/{}", name(self.number));
        let mut renewed: Option<Instant> = None;
        let mut stream = None;
        loop {
            let now = ticks.tick().await;
            if self.is_kubelet {
                self.client.patch(&path, &self.kubelet_lease()).await?;
                continue;
            }
            let mut reply = self.heartbeat(&mut stream).await;
            if reply.is_none() {
                reply = self.heartbeat(&mut stream).await;
            }
            let Some(interval) = reply else {
                continue;
            };
            if interval > heartbeat::INTERVAL {
                ticks.reset_after(heartbeat::PAUSE);
            }
            if !interval.is_zero() && renewed.is_none_or(|at| now >= at + interval) {
                let lease = heartbeat::lease(&name(self.number), interval, trireme_client::now());
                self.client.patch(&path, &lease).await?;
                renewed = Some(now);
            }
        }
    }

    /// Sends one heartbeat, and returns the interval at which the Lease must be renewed, or zero if it is unknown. After a
    /// failure, the next call opens a new stream.
    async fn heartbeat(&self, stream: &mut Option<HeartbeatStream>) -> Option<Duration> {
        let (requests, mut replies) = match stream.take() {
            Some(open) => open,
            None => {
                let (requests, mut receiver) = mpsc::channel(1);
                let frames = futures_util::stream::poll_fn(move |context| {
                    let frame = |()| Ok(Frame::data(Bytes::from_static(EMPTY_GRPC_FRAME)));
                    receiver.poll_recv(context).map(|next| next.map(frame))
                });
                let path = "/trireme.v1.Heartbeats/Send";
                let body = StreamBody::new(frames).boxed_unsync();
                let response = self
                    .client
                    .send(&Method::POST, path, "application/grpc", body)
                    .await
                    .ok()?;
                if let Some(status) = tonic::Status::from_header_map(response.headers()) {
                    return (status.code() == tonic::Code::Unimplemented)
                        .then_some(heartbeat::INTERVAL);
                }
                (requests, response.into_body())
            }
        };
        requests.send(()).await.ok()?;
        let frame = replies.frame().await?.ok()?.into_data().ok()?;
        let reply = HeartbeatReply::decode(frame.get(EMPTY_GRPC_FRAME.len()..)?).ok()?;
        *stream = Some((requests, replies));
        Some(Duration::from_secs(reply.lease_renew_seconds.into()))
    }
}
