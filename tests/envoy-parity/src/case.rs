//! The framework for parity tests, which run the same scenario against Envoy and the Trireme proxy. This module defines
//! test cases and their fixture, and compares the results of the two proxies.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::client::{self, Request, Response};
use crate::config::Resources;
use crate::loopback::CaseScope;
use crate::proxy::Proxy;
use crate::statistics;
use crate::upstream::{Attempt, Upstreams};

/// The observed behaviour of one proxy in one case.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Results that must be identical for Envoy and the Trireme proxy.
    pub exact: Value,
    /// Frequency counts by sample name, such as the number of requests that each upstream host received. The counts of
    /// Envoy and the Trireme proxy are compared with a chi-squared test.
    pub samples: BTreeMap<String, BTreeMap<String, u64>>,
    /// Measured durations by name. Each value is the duration and the allowed difference between Envoy and the Trireme
    /// proxy, both in milliseconds.
    pub times: BTreeMap<String, (f64, f64)>,
}

impl From<Value> for Observation {
    fn from(exact: Value) -> Observation {
        Observation {
            exact,
            ..Observation::default()
        }
    }
}

pub type CaseFuture = Pin<Box<dyn Future<Output = Result<Observation>> + Send>>;
pub type Script = Box<dyn Fn(Fixture) -> CaseFuture + Send + Sync>;
pub type Configuration = Box<dyn Fn(&CaseScope) -> Resources + Send + Sync>;

/// Number of requests in a timing measurement. The result is the duration of the fastest request.
const TIMING_SAMPLES: usize = 4;
/// The fraction by which a duration measured through the Trireme proxy may differ from the same duration through Envoy.
const RELATIVE_TIME_TOLERANCE: f64 = 0.05;
/// Time that is added to the relative tolerance when the durations of two proxies are compared. It allows for CPU
/// scheduling delays.
const TIME_SLACK_MS: f64 = 60.0;
/// Number of consecutive responses that must reflect a configuration change before the change is considered applied.
const CONFIRMING_RESPONSES: usize = 6;
/// Time within which a configuration change must take effect, even on a loaded machine.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// A scenario that runs against both Envoy and the Trireme proxy. It consists of an xDS configuration and a script that
/// sends requests.
pub struct Case {
    pub group: &'static str,
    pub name: String,
    /// Number of scripted upstream hosts that the case needs.
    pub hosts: usize,
    pub configuration: Configuration,
    pub script: Script,
    /// The expected proportions for each named frequency sample. The samples from Envoy and from the Trireme proxy must
    /// each match these proportions, and must also match each other.
    pub expected: Vec<(String, Vec<(&'static str, f64)>)>,
}

impl Case {
    pub fn new<C, S, F>(
        group: &'static str,
        name: impl Into<String>,
        hosts: usize,
        configuration: C,
        script: S,
    ) -> Case
    where
        C: Fn(&CaseScope) -> Resources + Send + Sync + 'static,
        S: Fn(Fixture) -> F + Send + Sync + 'static,
        F: Future<Output = Result<Observation>> + Send + 'static,
    {
        Case {
            group,
            name: name.into(),
            hosts,
            configuration: Box::new(configuration),
            script: Box::new(move |fixture| Box::pin(script(fixture))),
            expected: Vec::new(),
        }
    }

    /// Adds the expectation that the frequency sample named `sample` has the proportions in `shares`, for both Envoy
    /// and the Trireme proxy.
    pub fn expecting(mut self, sample: &str, shares: &[(&'static str, f64)]) -> Case {
        self.expected.push((sample.to_owned(), shares.to_vec()));
        self
    }

    /// Creates a parity test case that sends `requests` one after the other. The case compares three things between
    /// Envoy and the Trireme proxy: the responses, the requests that the upstreams receive, and the access log lines.
    pub fn exchanges<C>(
        group: &'static str,
        name: impl Into<String>,
        hosts: usize,
        configuration: C,
        requests: Vec<Request>,
    ) -> Case
    where
        C: Fn(&CaseScope) -> Resources + Send + Sync + 'static,
    {
        Case::new(group, name, hosts, configuration, move |fixture| {
            let requests = requests.clone();
            async move { fixture.exchanges(&requests).await }
        })
    }
}

/// Test fixture: a proxy with a case's configuration, and its upstreams.
#[derive(Clone)]
pub struct Fixture {
    pub scope: CaseScope,
    pub upstreams: Upstreams,
    pub proxy: Arc<Proxy>,
}

impl Fixture {
    /// Returns a unique key for the request with the given number. The key includes the proxy and test case names, and
    /// is used to find the request in upstream records and access logs.
    pub fn key(&self, number: usize) -> String {
        format!("{}/{}/{number:05}/", self.scope.side, self.scope.name)
    }

    /// Sends a request with its key in the `x-key` header.
    pub async fn send(&self, number: usize, request: &Request) -> Result<Response> {
        let request = request.clone().header("x-key", &self.key(number));
        client::send(self.scope.listener, &request).await
    }

    /// Pushes changed resources to the proxy. Then sends `request` repeatedly until `is_applied` confirms
    /// the change. The request numbers start at `first`. Returns all responses received.
    pub async fn change(
        &self,
        resources: &Resources,
        first: usize,
        request: &Request,
        is_applied: impl Fn(&Response) -> bool,
    ) -> Result<Vec<Response>> {
        self.proxy.change(resources)?;
        let begin = Instant::now();
        let mut observed = Vec::new();
        // Require several matching responses in a row. While the change is only partly applied, round-robin load
        // balancing may alternate between an old and a new host.
        let mut in_a_row = 0;
        for number in first.. {
            let response = self.send(number, request).await?;
            in_a_row = if is_applied(&response) {
                in_a_row + 1
            } else {
                0
            };
            observed.push(response);
            if in_a_row >= CONFIRMING_RESPONSES {
                break;
            }
            ensure!(
                begin.elapsed() < CHANGE_TIMEOUT,
                "timed out after {} s waiting for the configuration change to take effect",
                CHANGE_TIMEOUT.as_secs()
            );
        }
        Ok(observed)
    }

    /// Returns every attempt that the upstream servers received for the request with the given number, including
    /// retries.
    pub fn attempts(&self, number: usize) -> Vec<Attempt> {
        self.upstreams.attempts(&self.key(number))
    }

    /// Returns each host that a request was sent to, with the request that the host received.
    pub fn upstream_requests(&self, number: usize) -> Value {
        self.upstream_requests_with(number, true)
    }

    /// Returns the upstream hosts and requests for one client request, like [`Self::upstream_requests`]. Set
    /// `are_retries` if the upstream requests after the first are retries. Their remaining-timeout header is then
    /// masked, because its value varies.
    pub fn upstream_requests_with(&self, number: usize, are_retries: bool) -> Value {
        let mut list = Vec::new();
        for (index, attempt) in self.attempts(number).into_iter().enumerate() {
            let mut request = self.normalize(attempt.request);
            // On a retry, the header with the remaining timeout varies by a few milliseconds between runs, so mask its
            // value.
            if are_retries
                && index > 0
                && let Some(remaining) =
                    request.pointer_mut("/headers/x-envoy-expected-rq-timeout-ms")
            {
                *remaining = json!("(less)");
            }
            list.push(json!({ "host": attempt.host, "request": request }));
        }
        list.into()
    }

    /// Masks the parts of a request that differ between runs and between proxies.
    fn normalize(&self, mut observed: Value) -> Value {
        if let Some(headers) = observed["headers"].as_object_mut() {
            headers.remove("x-key");
            headers.remove("x-plan");
            if let Some(list) = headers.get_mut("x-forwarded-for") {
                *list = json!(
                    list.as_array()
                        .into_iter()
                        .flatten()
                        .map(mask_added_addresses)
                        .collect::<Vec<_>>()
                );
            }
            for name in ["x-request-id", "traceparent"] {
                if let Some(value) = headers.get_mut(name) {
                    *value = json!("(any)");
                }
            }
        }
        let text = observed.to_string();
        let own = self.scope.listener.to_string();
        serde_json::from_str(&text.replace(&own, "LISTENER")).unwrap_or(observed)
    }

    pub async fn exchanges(&self, requests: &[Request]) -> Result<Observation> {
        let mut responses = Vec::new();
        for (number, request) in requests.iter().enumerate() {
            responses.push(self.send(number, request).await?);
        }
        let mut list = Vec::new();
        for (number, (request, response)) in requests.iter().zip(&responses).enumerate() {
            let own = self.scope.listener.to_string();
            let text = response.json().to_string().replace(&own, "LISTENER");
            list.push(json!({
                "request": format!("{} {}", request.method, request.target),
                "response": serde_json::from_str::<Value>(&text)?,
                "upstream": self.upstream_requests(number),
                "log": self.log(number).await?,
            }));
        }
        Ok(Observation {
            exact: list.into(),
            ..Observation::default()
        })
    }

    /// Sends requests and returns the responses and upstream requests, without waiting for the access log.
    pub async fn responses(&self, requests: &[Request]) -> Result<Value> {
        let mut list = Vec::new();
        for (number, request) in requests.iter().enumerate() {
            let response = self.send(number, request).await?;
            list.push(
                json!({ "response": response.json(), "upstream": self.upstream_requests_with(number, false) }),
            );
        }
        Ok(list.into())
    }

    /// Returns the full access log lines of the first `count` requests, including the response code details.
    pub async fn log_lines(&self, count: usize) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for key in (0..count).map(|number| self.key(number)) {
            lines.push(self.proxy.log_line(&key).await?.replace(&key, ""));
        }
        Ok(lines)
    }

    /// Returns the status, response flags and attempt count from a request's access log line.
    pub async fn log(&self, number: usize) -> Result<Value> {
        let line = self.proxy.log_line(&self.key(number)).await?;
        let mut fields = line.split(' ').skip(1);
        let mut next_field = || fields.next().unwrap_or("?").to_owned();
        Ok(json!({ "code": next_field(), "flags": next_field(), "attempts": next_field() }))
    }

    /// Returns counters of one of the case's clusters.
    pub async fn counters(&self, cluster: &str, names: &[&str]) -> Result<Value> {
        self.counters_with_prefix(&format!("cluster.{}.", self.scope.cluster(cluster)), names)
            .await
    }

    /// Returns counters of the case's HTTP connection manager.
    pub async fn http_counters(&self, names: &[&str]) -> Result<Value> {
        self.counters_with_prefix(&format!("http.{}.", self.scope.name), names)
            .await
    }

    async fn counters_with_prefix(&self, prefix: &str, names: &[&str]) -> Result<Value> {
        let all = self.proxy.statistics(prefix).await?;
        let picked: BTreeMap<&str, u64> = names
            .iter()
            .map(|name| {
                (
                    *name,
                    all.get(&format!("{prefix}{name}")).copied().unwrap_or(0),
                )
            })
            .collect();
        Ok(json!(picked))
    }

    /// Sends `request` `count` times, and returns the number of responses from each upstream host. A response that the
    /// proxy generated itself is counted under its status code.
    pub async fn sample(&self, count: usize, request: &Request) -> Result<BTreeMap<String, u64>> {
        let mut sample = BTreeMap::new();
        for number in 0..count {
            let response = self.send(number, request).await?;
            let class = match response.get("x-host") {
                Some(host) => host.to_owned(),
                None => response.status.to_string(),
            };
            *sample.entry(class).or_insert(0) += 1;
        }
        Ok(sample)
    }

    /// Sends `request` several times and returns two values in milliseconds. The first is the shortest duration, and
    /// the second is the tolerance for comparing it between Envoy and the Trireme proxy. `first` is the duration of an
    /// earlier request, which is included in the minimum. The new requests are numbered from 1. The minimum is used
    /// because load on the machine can only delay a response.
    pub async fn min_duration(&self, request: &Request, first: Duration) -> Result<(f64, f64)> {
        let mut shortest = first;
        for number in 1..TIMING_SAMPLES {
            shortest = shortest.min(self.send(number, request).await?.duration);
        }
        let time = milliseconds(shortest);
        Ok((time, time * RELATIVE_TIME_TOLERANCE + TIME_SLACK_MS))
    }

    /// Sends `count` requests concurrently, numbered from `first`, and returns the responses in order.
    pub async fn send_concurrently(
        &self,
        first: usize,
        count: usize,
        request: &Request,
    ) -> Result<Vec<Response>> {
        let sent = (first..first + count).map(|number| self.send(number, request));
        futures_util::future::try_join_all(sent).await
    }
}

/// Masks the `x-forwarded-for` entries that a proxy adds, and keeps those that the client sent. For a loopback client,
/// Envoy adds the machine's own address, whereas Trireme adds the client's.
fn mask_added_addresses(value: &Value) -> String {
    let mask = |address: &str| match address.trim() {
        "192.0.2.7" => "192.0.2.7",
        _ => "(added)",
    };
    let text = value.as_str().unwrap_or_default();
    text.split(',').map(mask).collect::<Vec<_>>().join(",")
}

/// Compares the two proxies' observations and returns an error that describes any difference.
pub fn compare(case: &Case, envoy: &Observation, own: &Observation) -> Result<()> {
    let mut differences = Vec::new();
    collect_differences("", &envoy.exact, &own.exact, &mut differences);
    if !differences.is_empty() {
        let more = differences.len().saturating_sub(6);
        differences.truncate(6);
        let more = if more > 0 {
            format!("\n      and {more} more")
        } else {
            String::new()
        };
        bail!("{}{more}", differences.join("\n      "));
    }

    for (name, sample) in &envoy.samples {
        let other = own.samples.get(name).cloned().unwrap_or_default();
        let (statistic, degrees_of_freedom) = statistics::two_samples(sample, &other);
        let limit = statistics::chi_squared_limit(degrees_of_freedom);
        ensure!(
            statistic <= limit,
            "{name}: envoy {sample:?}, trireme {other:?}: chi-squared {statistic:.1} exceeds {limit:.1}"
        );
    }

    for (name, (time, tolerance)) in &envoy.times {
        let Some((other, _)) = own.times.get(name) else {
            bail!("{name}: envoy {time:.0} ms, trireme has no measurement");
        };
        ensure!(
            (time - other).abs() <= *tolerance,
            "{name}: envoy {time:.0} ms, trireme {other:.0} ms, more than {tolerance:.0} ms apart"
        );
    }
    expect(case, own)
}

/// Checks that a proxy's samples follow the distributions that the case expects.
pub fn expect(case: &Case, observation: &Observation) -> Result<()> {
    for (name, shares) in &case.expected {
        let sample = observation.samples.get(name).cloned().unwrap_or_default();
        let (statistic, degrees_of_freedom) = statistics::one_sample(&sample, shares);
        let limit = statistics::chi_squared_limit(degrees_of_freedom);
        ensure!(
            statistic <= limit,
            "{name}: {sample:?} does not follow {shares:?}: chi-squared {statistic:.1} exceeds {limit:.1}"
        );
    }
    Ok(())
}

fn collect_differences(path: &str, envoy: &Value, own: &Value, found: &mut Vec<String>) {
    match (envoy, own) {
        (Value::Object(one), Value::Object(other)) => {
            let mut names: Vec<&String> = one.keys().chain(other.keys()).collect();
            names.sort();
            names.dedup();
            for name in names {
                let side = |map: &serde_json::Map<String, Value>| {
                    map.get(name).cloned().unwrap_or(Value::Null)
                };
                collect_differences(&format!("{path}.{name}"), &side(one), &side(other), found);
            }
        }
        (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
            for (index, (one, other)) in one.iter().zip(other).enumerate() {
                collect_differences(&format!("{path}[{index}]"), one, other, found);
            }
        }
        _ if envoy == own => {}
        _ => found.push(format!("{path}: envoy {envoy}, trireme {own}")),
    }
}

/// Converts a duration to fractional milliseconds.
pub fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}
