//! An unrelated client that patches a ConfigMap ten times per second, and measures the latency.
//!
//! It has its own thread. On the hollow nodes' thread, its latency would include the time it waits for them.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::client::Client;
use super::thread::RuntimeThread;

const INTERVAL: Duration = Duration::from_millis(100);
/// The bystander takes turns with this many ConfigMaps, so that a slow write does not conflict with the next one.
const OBJECTS: u32 = 50;
/// Slower writes are printed among the progress lines, to show when a stall happened. This is half of Kubernetes' SLO.
const SLOW_WRITE: Duration = Duration::from_millis(500);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub struct Bystander {
    client: Arc<Client>,
    thread: RuntimeThread,
}

impl Bystander {
    /// Starts the thread, and creates the ConfigMaps.
    pub async fn start(client: Client) -> anyhow::Result<Bystander> {
        let bystander = Bystander {
            client: Arc::new(client),
            thread: RuntimeThread::start()?,
        };
        // The connection runs on the thread of its first request.
        let creating = create_config_maps(bystander.client.clone());
        bystander.thread.runtime.spawn(creating).await??;
        Ok(bystander)
    }

    /// Writes until `work` is done. Returns the result of `work` and the p99 latency of the writes.
    pub async fn during<T>(
        &self,
        phase: &'static str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Duration)> {
        let (stop, stopped) = oneshot::channel();
        let writing = self
            .thread
            .runtime
            .spawn(write(self.client.clone(), phase, stopped));
        let result = work.await?;
        drop(stop);
        let mut latencies = writing.await??;
        latencies.sort();
        let p99 = latencies.get(latencies.len() * 99 / 100);
        Ok((result, p99.copied().unwrap_or_default()))
    }
}

async fn create_config_maps(client: Arc<Client>) -> anyhow::Result<()> {
    for number in 0..OBJECTS {
        let metadata = json!({"name": format!("bystander-{number}")});
        let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        client.create(CONFIG_MAPS, &config_map).await?;
    }
    Ok(())
}

/// Starts writes at a fixed rate, whether or not earlier ones have finished. Returns their latencies.
async fn write(
    client: Arc<Client>,
    phase: &str,
    mut stopped: oneshot::Receiver<()>,
) -> anyhow::Result<Vec<Duration>> {
    let mut ticks = tokio::time::interval(INTERVAL);
    let mut writes = JoinSet::new();
    for number in (0..OBJECTS).cycle() {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = &mut stopped => break,
        }
        let client = client.clone();
        let patch = json!({"data": {"value": format!("{phase} {}", writes.len())}});
        writes.spawn(async move {
            let start = Instant::now();
            let path = format!("{CONFIG_MAPS}/bystander-{number}");
            client.patch(&path, &patch).await?;
            let latency = start.elapsed();
            if latency > SLOW_WRITE {
                eprintln!("bystander: a write took {latency:.1?}");
            }
            anyhow::Ok(latency)
        });
    }
    writes.join_all().await.into_iter().collect()
}
