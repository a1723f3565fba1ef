//! A node's `/stats/summary`, with the CPU usage that a controller workload has set. Autoscalers read it through the real
//! resource metrics API.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use trireme_model::meta;

use super::network::Sandbox;
use super::node::Node;
use super::topology::KUBELET_PORT;
use crate::sim::TcpListener;

/// The changes of the CPU usage of each pod with an `app` label: the time in microseconds, and the new millicores.
#[derive(Default)]
pub struct CpuUsage(RefCell<BTreeMap<String, Vec<(i64, i64)>>>);

impl CpuUsage {
    pub fn set(&self, app: &str, millicores: i64) {
        let change = (trireme_client::now().as_microsecond(), millicores);
        self.0
            .borrow_mut()
            .entry(app.into())
            .or_default()
            .push(change);
    }

    fn pod_stats(&self, sandbox: &Sandbox) -> Option<Value> {
        let pod = json!(sandbox.pod());
        let now = trireme_client::now();
        let container = &pod["status"]["containerStatuses"][0];
        let started: jiff::Timestamp = container["state"]["running"]["startedAt"]
            .as_str()?
            .parse()
            .ok()?;
        let mut until = now.as_microsecond();
        let mut nanoseconds = 0;
        for (since, millicores) in self.0.borrow().get(meta::label(&pod, "app")?)?.iter().rev() {
            let since = started.as_microsecond().max(*since);
            nanoseconds += (until - since) * millicores;
            until = since;
        }
        Some(json!({"podRef": {"uid": meta::uid(&pod)}, "containers": [{
            "name": container["name"], "startTime": started, "memory": {"workingSetBytes": 0},
            "cpu": {"time": now, "usageCoreNanoSeconds": nanoseconds},
        }]}))
    }
}

fn summary(node: &Node) -> String {
    let sandboxes = node.world.network.sandboxes();
    let local = sandboxes
        .iter()
        .filter(|sandbox| sandbox.node.name == node.name);
    let pods: Vec<_> = local
        .filter_map(|sandbox| node.world.cpu_usage.pod_stats(sandbox))
        .collect();
    json!({"pods": pods}).to_string()
}

pub async fn serve(node: Rc<Node>) -> std::io::Result<()> {
    let listener = TcpListener::bind(KUBELET_PORT)?;
    loop {
        let (stream, _) = listener.accept().await?;
        let node = node.clone();
        tokio::task::spawn_local(async move {
            let stream = node.world.credentials.acceptor.accept(stream).await.ok()?;
            let respond =
                service_fn(|_| async { Ok::<_, Infallible>(http::Response::new(summary(&node))) });
            http1::Builder::new()
                .serve_connection(TokioIo::new(stream), respond)
                .await
                .ok()
        });
    }
}
