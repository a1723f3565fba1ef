//! Polls pod resource metrics, custom metrics and external metrics for HorizontalPodAutoscalers. Polling runs only
//! while at least one HorizontalPodAutoscaler exists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;
use trireme_api::Api;
use trireme_client::{Client, ListOptions};
use trireme_controllers::{MetricQuery, MetricResponse, ObjectKey, PodUsage, View, metric_queries};
use trireme_model::quantity::Quantity;
use trireme_model::{kinds, meta};

/// Poll interval, the same as the sync period of Kubernetes' autoscaler.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of concurrent requests for pod metrics, each of which lists one namespace. The same limit applies to
/// metrics adapter queries. The API server queries the nodes to serve a list, and concurrent lists share those results.
const CONCURRENT_LISTS: usize = 8;

pub struct Usage {
    pub pods: BTreeMap<ObjectKey, PodUsage>,
    pub query_adapters: BTreeMap<MetricQuery, MetricResponse>,
}

/// Polls the metrics for HorizontalPodAutoscalers. It tracks the poll that is in progress, if any, and the time of the
/// next poll.
#[derive(Default)]
pub struct MetricsPoller {
    next: Option<Instant>,
    running: JoinSet<Usage>,
}

impl MetricsPoller {
    /// Returns when to call [`MetricsPoller::begin_if_due`] next, or `None` if there is no autoscaler or a poll is
    /// running.
    pub fn due(&self) -> Option<Instant> {
        self.next.filter(|_| self.running.is_empty())
    }

    /// Makes a poll due immediately, so that a new autoscaler does not wait for the next interval.
    pub fn poll_now(&mut self) {
        self.next = Some(Instant::now());
    }

    pub fn begin_if_due(&mut self, client: &Client, api: &Arc<Api>, view: &View) {
        if self.due().is_none_or(|due| due > Instant::now()) {
            return;
        }
        let autoscalers = view.keys(kinds::HORIZONTAL_POD_AUTOSCALER, None);
        let namespaces: BTreeSet<String> = autoscalers
            .into_iter()
            .map(|key| key.namespace.clone())
            .collect();
        self.next = (!namespaces.is_empty()).then(|| Instant::now() + POLL_INTERVAL);
        if !namespaces.is_empty() {
            let client = client.clone();
            let api = api.clone();
            let queries = metric_queries(view);
            self.running.spawn(async move {
                let (pods, adapter_metrics) = tokio::join!(
                    measure(client, &api, namespaces),
                    query_adapters(api.clone(), queries)
                );
                Usage {
                    pods,
                    query_adapters: adapter_metrics,
                }
            });
        }
    }

    /// Waits for the running poll and returns its result. Returns `None` immediately if none is running.
    pub async fn finished(&mut self) -> Option<Usage> {
        crate::runtime::threads::resume_panic(self.running.join_next().await?)
    }

    pub async fn stop(&mut self) {
        self.running.shutdown().await;
    }
}

/// Returns the metrics of all pods in these namespaces. If listing a namespace's metrics fails, the namespace is
/// omitted, and its autoscalers then report missing metrics.
async fn measure(
    client: Client,
    api: &Api,
    namespaces: BTreeSet<String>,
) -> BTreeMap<ObjectKey, PodUsage> {
    let lists = namespaces.into_iter().map(|namespace| {
        let client = client.clone();
        async move {
            // An installed metrics-server takes precedence. Without its response, try the built-in API.
            let path = format!("namespaces/{namespace}/pods");
            if let Some(Ok(list)) = api
                .fetch_from_group(kinds::POD_METRICS.group(), &path, &[])
                .await
            {
                return list["items"].as_array().cloned().unwrap_or_default();
            }
            let options = ListOptions {
                namespace: Some(namespace),
                ..ListOptions::default()
            };
            let listed = client.list(kinds::POD_METRICS, &options).await;
            listed.map(|list| list.items).unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to list pod metrics");
                Vec::new()
            })
        }
    });

    let lists: Vec<Vec<Value>> = futures_util::stream::iter(lists)
        .buffer_unordered(CONCURRENT_LISTS)
        .collect()
        .await;
    lists.iter().flatten().filter_map(read).collect()
}

/// Queries the metrics adapters. Queries for which no adapter is registered are omitted.
async fn query_adapters(
    api: Arc<Api>,
    queries: BTreeSet<MetricQuery>,
) -> BTreeMap<MetricQuery, MetricResponse> {
    let requests = queries.into_iter().map(|metric_query| {
        let api = api.clone();
        async move {
            let MetricQuery { group, path, query } = &metric_query;
            let response = api.fetch_from_group(group, path, query).await?;
            let values = response.map(|list| values(&list));
            Some((metric_query, values))
        }
    });
    futures_util::stream::iter(requests)
        .buffer_unordered(CONCURRENT_LISTS)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Extracts the values of a MetricValueList or an ExternalMetricValueList. The values of an ExternalMetricValueList
/// have no object name.
fn values(list: &Value) -> Vec<(String, i64)> {
    let items = list["items"].as_array().into_iter().flatten();
    let value = |item: &Value| {
        let name = item["describedObject"]["name"].as_str().unwrap_or_default();
        let value = Quantity::parse(item["value"].as_str()?).ok()?.milli();
        Some((name.to_owned(), i64::try_from(value).ok()?))
    };
    items.filter_map(value).collect()
}

fn read(pod: &Value) -> Option<(ObjectKey, PodUsage)> {
    let until: Timestamp = pod["timestamp"].as_str()?.parse().ok()?;
    let window: SignedDuration = pod["window"].as_str()?.parse().ok()?;
    let amounts = |container: &Value| {
        let usage = container["usage"].as_object()?;
        let milli = |(resource, amount): (&String, &Value)| {
            let amount = Quantity::parse(amount.as_str()?).ok()?.milli();
            Some((resource.clone(), i64::try_from(amount).ok()?))
        };
        let usage = usage.iter().filter_map(milli).collect();
        Some((container["name"].as_str()?.to_owned(), usage))
    };
    let containers = pod["containers"].as_array()?.iter().filter_map(amounts);
    let usage = PodUsage {
        until,
        window,
        containers: containers.collect(),
    };
    Some((ObjectKey::new(meta::namespace(pod), meta::name(pod)), usage))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn parses_adapter_metric_lists() {
        let list = json!({"items": [
            {"describedObject": {"kind": "Pod", "name": "web"}, "metric": {"name": "hits"}, "value": "1500m"},
            {"metricName": "queue", "value": "3"}, {"metricName": "odd", "value": "many"}]});
        let expected = [("web".to_owned(), 1_500), (String::new(), 3_000)];
        assert_eq!(values(&list), expected);
    }

    #[test]
    fn parses_pod_metrics() {
        let (key, usage) = read(&json!({
            "metadata": {"namespace": "default", "name": "web"},
            "timestamp": "2026-01-02T03:04:05Z", "window": "15.25s",
            "containers": [{"name": "main", "usage": {"cpu": "1500001n", "memory": "2Ki"}}],
        }))
        .unwrap();
        assert_eq!(key, ObjectKey::new("default", "web"));
        assert_eq!(usage.window, SignedDuration::from_millis(15_250));
        let main = &usage.containers["main"];
        assert_eq!((main["cpu"], main["memory"]), (2, 2_048_000));
    }
}
