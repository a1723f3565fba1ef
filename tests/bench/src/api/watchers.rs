//! Watch fan-out benchmark: the time until a write reaches many clients that watch the same objects.

use std::time::Duration;

use anyhow::{Context as _, bail};
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use serde_json::json;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::release::client::{Client, JSON};
use crate::release::load::Load;

const WATCHED: &str = "watched";
/// Name prefix of the measured ConfigMaps. The prefix distinguishes them from the ConfigMap that is created
/// automatically in every namespace.
const EVENT: &str = "event-";
/// Timeout for an event to reach all watchers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of connections that are opened at a time. The watches on one batch of connections start before the next batch
/// is opened, because the servers close a connection if its client waits too long before sending a request.
const CONNECT_BATCH_SIZE: usize = 50;

/// Returns the median and p99 of the time from sending a write until a watcher receives its event.
pub async fn measure(
    load: &Load,
    watchers: u16,
    events: u16,
) -> anyhow::Result<(Duration, Duration)> {
    let mut writer = load.clients(1).await?.remove(0);
    let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": WATCHED}});
    writer
        .request(Method::POST, "/api/v1/namespaces", Some(&body))
        .await?;

    let (arrivals_tx, mut arrivals_rx) = unbounded_channel();
    let mut tasks = JoinSet::new();
    let path = format!("/api/v1/namespaces/{WATCHED}/configmaps?watch=true");
    while tasks.len() < usize::from(watchers) {
        let left = usize::from(watchers) - tasks.len();
        for mut client in load.clients(left.min(CONNECT_BATCH_SIZE)).await? {
            // Once the response headers arrive, the watch receives all later events.
            let response = client.send(JSON, Method::GET, &path, None).await?;
            tasks.spawn(report_arrivals(
                client,
                response.into_body(),
                arrivals_tx.clone(),
            ));
        }
    }

    let mut times = Vec::new();
    for number in 0..events {
        let begin = Instant::now();
        let name = format!("{EVENT}{number}");
        let write = writer.create(WATCHED, &name);
        let all = async {
            for _ in 0..watchers {
                let at: Instant = arrivals_rx
                    .recv()
                    .await
                    .context("all watchers have exited")?;
                times.push(at - begin);
            }
            anyhow::Ok(())
        };
        let done = async { tokio::try_join!(write, all) };
        tokio::select! {
            done = tokio::time::timeout(DELIVERY_TIMEOUT, done) => {
                done.with_context(|| format!("timed out waiting for {name} to reach all watchers"))??;
            }
            Some(ended) = tasks.join_next() => {
                ended??;
                bail!("a watch closed unexpectedly");
            }
        }
    }

    times.sort_unstable();
    let last = times.len() - 1;
    Ok((times[last / 2], times[last * 99 / 100]))
}

/// Reads a watch stream and sends the arrival time of each measured event to `arrivals_tx`. The function owns `_client`
/// only to keep the connection open.
async fn report_arrivals(
    _client: Client,
    mut lines: Incoming,
    arrivals_tx: UnboundedSender<Instant>,
) -> anyhow::Result<()> {
    let mut line = Vec::new();
    while let Some(frame) = lines.frame().await {
        let Ok(data) = frame?.into_data() else {
            continue;
        };
        let now = Instant::now();
        for byte in data {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }
            let text = String::from_utf8_lossy(&line);
            if text.contains(&format!("\"name\":\"{EVENT}")) && arrivals_tx.send(now).is_err() {
                return Ok(());
            }
            line.clear();
        }
    }
    Ok(())
}
