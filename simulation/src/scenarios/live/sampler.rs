//! Samples the Raft leader and the sidecars' statistics of a live cluster.
//!
//! Both are optional, because the user may lack the permissions. Errors are therefore ignored.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};
use trireme_client::Client;
use trireme_scenario::ClusterStatistic;

use crate::scenarios::pods;
use crate::scenarios::recorder::Recorder;
use crate::scenarios::rest::RestClient;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A slow proxy must not delay the next sample.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
const MAX_CONCURRENT_SCRAPES: usize = 32;
/// The port on which an Istio sidecar serves its Prometheus metrics.
const METRICS_PORT: u16 = 15090;

/// Passes samples of a live cluster to a recorder.
pub struct Sampler<'a> {
    /// Reaches the sidecars through the API server's pod proxy.
    pub rest: &'a RestClient,
    /// Reads the status of the servers.
    pub client: &'a Client,
    /// Provides the pods, and receives the samples.
    pub recorder: &'a RefCell<Recorder>,
}

impl Sampler<'_> {
    /// Takes a sample in each interval, until the future is dropped.
    pub async fn run(&self) -> ! {
        loop {
            tokio::join!(self.sample(), sleep(SAMPLE_INTERVAL));
        }
    }

    /// Takes one sample of the leader and of all sidecars.
    pub async fn sample(&self) {
        let scrapes = stream::iter(self.pods_with_sidecar())
            .for_each_concurrent(MAX_CONCURRENT_SCRAPES, |pod| self.scrape(pod));
        let status_request = timeout(REQUEST_TIMEOUT, self.client.cluster_status());
        let ((), status) = tokio::join!(scrapes, status_request);

        if let Ok(Ok(status)) = status {
            let leader = status
                .servers
                .into_iter()
                .find(|member| member.role.eq_ignore_ascii_case("leader"))
                .and_then(|member| member.server);
            self.recorder
                .borrow_mut()
                .record_leader(leader.map(|server| server.name));
        }
    }

    fn pods_with_sidecar(&self) -> Vec<String> {
        let recorder = self.recorder.borrow();
        recorder
            .pods()
            .filter(|pod| pods::phase(&pod.object) == Some("Running"))
            .filter(|pod| pods::has_sidecar(&pod.object))
            .map(|pod| pod.name().to_owned())
            .collect()
    }

    async fn scrape(&self, pod: String) {
        let pods = self.rest.pods_path();
        let path = format!("{pods}/{pod}:{METRICS_PORT}/proxy/stats/prometheus");
        let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, self.rest.get(&path)).await else {
            return;
        };

        for statistic in response.text().lines().filter_map(parse_statistic) {
            self.recorder.borrow_mut().record_statistic(&pod, statistic);
        }
    }
}

/// Parses a line such as `envoy_cluster_NAME{cluster_name="CLUSTER"} VALUE`.
fn parse_statistic(line: &str) -> Option<ClusterStatistic<'_>> {
    let line = line.strip_prefix("envoy_cluster_")?;
    let (name, rest) = line.split_once("{cluster_name=\"")?;
    let (cluster, value) = rest.split_once("\"} ")?;
    Some(ClusterStatistic {
        cluster,
        name,
        value: value.parse().ok()?,
    })
}
