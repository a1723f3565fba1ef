//! Checkers for proxy traffic. They use the observations of clients and upstreams, and samples of the proxies' internal
//! state.
//!
//! A proxy selects an upstream host some time before the request arrives at that host. The request may first wait for a
//! connection, and then spends time on the network. The exact time of the selection is unknown, so the checkers compute
//! a window in which it must have happened. A selection is a violation only if the host was ineligible during the whole
//! window.
//!
//! The window covers the request's time on the network ([`Arrival::transit_ms`]). It extends further back for as long
//! as the Envoy cluster continuously had pending requests, but by no more than [`Bounds::wait_ms`]. The samples do not
//! show which request was pending. The check is therefore weaker for a cluster that is always at its connection limit.

use std::collections::{BTreeMap, BTreeSet};

/// One host of a cluster, as seen by a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    /// True if outlier detection has ejected the host.
    pub ejected: bool,
    /// The time at which the ejection expires.
    pub due_ms: u64,
}

/// Circuit breaker counts of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BreakerCounts {
    pub connections: u32,
    pub pending: u32,
    pub requests: u32,
    pub retries: u32,
}

/// A snapshot of the state of one Envoy cluster in one proxy. The state is assumed to stay the same until the next
/// sample of that cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub at_ms: u64,
    pub proxy: u64,
    /// Identifies the proxy process. The number increases each time the proxy starts.
    pub instance: u64,
    pub cluster: String,
    /// Incremented at every configuration change that the proxy receives.
    pub configuration: u64,
    /// The configured hosts, sorted by name.
    pub hosts: Vec<Host>,
    /// Time of the next outlier detection sweep. It does not change until that sweep has run.
    pub next_sweep_ns: u64,
    pub counts: BreakerCounts,
    /// Number of requests that are waiting for an upstream connection. If the Envoy cluster was removed and recreated,
    /// this includes the requests that are still waiting on the removed cluster.
    pub waiting: u32,
    /// Number of connection pools that may still have connections. Each worker has one pool per host, including removed
    /// hosts. Each recent change of the cluster's configuration adds another full set of pools, because in-flight
    /// requests finish on the pools from before the change.
    pub pools: u32,
    /// The name of an Envoy cluster that one of the proxy's routes refers to but that the proxy does not have, if there
    /// is one.
    pub dangling: Option<String>,
}

/// The arrival of a request at an upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrival {
    pub at_ms: u64,
    pub proxy: u64,
    pub cluster: String,
    /// The route that the request was sent through.
    pub route: String,
    pub request: u64,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    pub host: String,
    /// True if the upstream truncated its response.
    pub truncated: bool,
    /// An upper bound on the time that the request spent on the network.
    pub transit_ms: u64,
    /// The version of the route that the request was sent through.
    pub configuration: Option<u64>,
}

/// The outcome of a request, as seen by its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The client received one complete response.
    Responded { status: u16, body: String },
    /// The response started but was truncated.
    Truncated,
    /// The connection was closed without a response.
    Closed,
    /// The client timed out. It received no response, and the connection was not closed.
    TimedOut,
    /// The client received extra bytes after the end of one complete response.
    Surplus,
}

/// A request, as recorded by its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub id: u64,
    pub proxy: u64,
    pub cluster: String,
    pub began_ms: u64,
    pub ended_ms: u64,
    pub outcome: RequestOutcome,
    /// The version of the route configuration that handled the request, as reported in a response header.
    pub configuration: Option<u64>,
}

/// A period in which a proxy was down or not ready yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    pub proxy: u64,
    pub from_ms: u64,
    pub to_ms: u64,
}

/// A period in which an upstream was down, or unreachable from a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamOutage {
    pub host: String,
    /// The affected proxy. `None` means all proxies.
    pub proxy: Option<u64>,
    pub from_ms: u64,
    pub to_ms: u64,
}

/// The timeouts, outlier detection settings and circuit breaker limits that are configured for an Envoy cluster. The
/// checkers verify the proxy's behaviour against them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Maximum time that a request waits for a connection.
    pub wait_ms: u64,
    /// Maximum interval between outlier detection sweeps, including the tolerance for a late sweep.
    pub sweep_ms: u64,
    pub max_ejection_percent: u64,
    /// The panic threshold. When the percentage of healthy hosts is below this threshold, the load balancer also
    /// selects ejected hosts.
    pub panic_percent: u64,
    pub limits: BreakerCounts,
    /// The retry budget as a percentage of active requests. If a budget is configured, `limits.retries` is the minimum
    /// number of concurrent retries that it allows.
    pub retry_budget_percent: u64,
    pub retries_per_request: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("request {id} got {ending:?} instead of exactly one response")]
    NotOneResponse { id: u64, ending: RequestOutcome },
    #[error("{failed} of {requests} requests failed; the first got {first:?}")]
    RequestsFailed {
        failed: usize,
        requests: usize,
        first: RequestOutcome,
    },
    #[error(
        "at {at_ms} ms request {request} arrived at {host}, which proxy {proxy} had ejected since {since_ms} ms"
    )]
    SentToEjectedHost {
        at_ms: u64,
        request: u64,
        host: String,
        proxy: u64,
        since_ms: u64,
    },
    #[error(
        "at {at_ms} ms request {request} arrived at {host}, which had not been an endpoint at proxy {proxy} since \
         {since_ms} ms"
    )]
    SentToRemovedHost {
        at_ms: u64,
        request: u64,
        host: String,
        proxy: u64,
        since_ms: u64,
    },
    #[error(
        "at {at_ms} ms proxy {proxy} had ejected {ejected} of {hosts} hosts of {cluster}, more than the maximum of \
         {percent} %"
    )]
    MaxEjectionExceeded {
        at_ms: u64,
        proxy: u64,
        cluster: String,
        ejected: u64,
        hosts: u64,
        percent: u64,
    },
    #[error("at {at_ms} ms proxy {proxy} unejected {host} outside a sweep")]
    BetweenSweeps {
        at_ms: u64,
        proxy: u64,
        host: String,
    },
    #[error(
        "at {at_ms} ms proxy {proxy} had {taken} {what} to {cluster}, more than the limit of {limit}"
    )]
    OverLimit {
        at_ms: u64,
        proxy: u64,
        cluster: String,
        what: &'static str,
        taken: u32,
        limit: u32,
    },
    #[error("proxy {proxy} is idle, but still counts {taken:?} for {cluster}")]
    LeakedCounts {
        proxy: u64,
        cluster: String,
        taken: BreakerCounts,
    },
    #[error(
        "request {request} was attempted {attempts} times, but at most {allowed} attempts are allowed"
    )]
    TooManyAttempts {
        request: u64,
        attempts: u32,
        allowed: u32,
    },
    #[error(
        "attempt {attempt} of request {request} went to {host} again, though {other} had not been tried"
    )]
    SameHost {
        request: u64,
        attempt: u32,
        host: String,
        other: String,
    },
    #[error(
        "request {request} found no healthy upstream, although proxy {proxy} had {hosts} hosts and panic mode uses \
         all of them"
    )]
    NoHost {
        request: u64,
        proxy: u64,
        hosts: usize,
    },
    #[error("at {at_ms} ms a route of proxy {proxy} referred to the missing cluster {cluster}")]
    DanglingCluster {
        at_ms: u64,
        proxy: u64,
        cluster: String,
    },
    #[error(
        "at {at_ms} ms proxy {proxy} still had {host} of {cluster} ejected, although the ejection expired at \
         {due_ms} ms and a sweep was due since"
    )]
    EjectionOverdue {
        at_ms: u64,
        proxy: u64,
        cluster: String,
        host: String,
        due_ms: u64,
    },
    #[error(
        "proxy {proxy} still had {host} of {cluster} ejected at {at_ms} ms, long after healing"
    )]
    StillEjected {
        at_ms: u64,
        proxy: u64,
        cluster: String,
        host: String,
    },
}

/// All samples of one cluster at one proxy, in time order.
struct Timeline<'a> {
    bounds: &'a Bounds,
    samples: Vec<&'a Sample>,
}

impl<'a> Timeline<'a> {
    /// Returns the samples that describe the proxy's state from `from_ms` to `to_ms`. The result includes the last
    /// sample before `from_ms`, because that sample still applies at the start of the period.
    fn between(&self, from_ms: u64, to_ms: u64) -> &[&'a Sample] {
        let end = self.samples.partition_point(|sample| sample.at_ms <= to_ms);
        let start = self.samples[..end]
            .partition_point(|sample| sample.at_ms < from_ms)
            .saturating_sub(1);
        &self.samples[start..end]
    }

    fn is_in_panic_mode(&self, sample: &Sample) -> bool {
        let healthy = sample.hosts.iter().filter(|host| !host.ejected).count() as u64;
        100 * healthy < self.bounds.panic_percent * sample.hosts.len() as u64
    }

    /// Returns true if the load balancer may select the host.
    fn available(&self, sample: &Sample, name: &str) -> bool {
        let host = sample.hosts.iter().find(|host| host.name == name);
        host.is_some_and(|host| !host.ejected || self.is_in_panic_mode(sample))
    }

    /// Returns the time of the first sample if all samples satisfy the predicate.
    fn since(&self, samples: &[&Sample], predicate: impl Fn(&Sample) -> bool) -> Option<u64> {
        let first = samples.first()?;
        samples
            .iter()
            .all(|sample| predicate(sample))
            .then_some(first.at_ms)
    }

    /// Returns the earliest time at which the proxy may have selected the host for the request in `arrival`.
    ///
    /// If a sample of the proxy's state shows no pending requests, every request whose host was selected before that
    /// sample had already been sent. Such a request arrives at most one network transit time after the sample. A
    /// request that arrives later must therefore have had its host selected after the sample.
    fn earliest_selection(&self, arrival: &Arrival) -> u64 {
        let sent_ms = arrival.at_ms.saturating_sub(arrival.transit_ms);
        let earliest_ms = sent_ms.saturating_sub(self.bounds.wait_ms);
        let end = self
            .samples
            .partition_point(|sample| sample.at_ms <= sent_ms);
        let mut from_ms = sent_ms;
        for sample in self.samples[..end].iter().rev() {
            if sample.waiting == 0 || from_ms <= earliest_ms {
                break;
            }
            from_ms = sample.at_ms;
        }
        // Start the window one sampling interval earlier, because the proxy's state can change up to `STEP_MS` before a
        // sample records the change.
        from_ms.max(earliest_ms).saturating_sub(STEP_MS)
    }

    fn check_arrival(&self, arrival: &Arrival) -> Result<(), Violation> {
        let at_ms = arrival.at_ms;
        let request = arrival.request;
        let proxy = arrival.proxy;
        let from_ms = self.earliest_selection(arrival);
        let samples = self.between(from_ms, at_ms);
        if samples.first().is_none_or(|first| first.at_ms > from_ms) {
            // The samples of the proxy's state do not cover the whole period in which the host may have been selected,
            // so the selection cannot be checked.
            return Ok(());
        }

        let host = arrival.host.clone();
        let known = |sample: &Sample| sample.hosts.iter().any(|one| one.name == host);
        if let Some(since_ms) = self.since(samples, |sample| !known(sample)) {
            return Err(Violation::SentToRemovedHost {
                at_ms,
                request,
                host,
                proxy,
                since_ms,
            });
        }

        let unavailable = |sample: &Sample| known(sample) && !self.available(sample, &host);
        if let Some(since_ms) = self.since(samples, unavailable) {
            return Err(Violation::SentToEjectedHost {
                at_ms,
                request,
                host,
                proxy,
                since_ms,
            });
        }
        Ok(())
    }

    /// Checks that the attempts of one request stay within the retry limit, and that a retry does not return to a host
    /// of an earlier attempt while an untried host is available.
    fn check_retries(&self, arrivals: &[&Arrival]) -> Result<(), Violation> {
        let allowed = 1 + self.bounds.retries_per_request;
        let (Some(first), Some(last)) = (arrivals.first(), arrivals.last()) else {
            return Ok(());
        };
        let request = first.request;
        let attempts = (arrivals.len() as u32).max(last.attempt);
        if attempts > allowed {
            return Err(Violation::TooManyAttempts {
                request,
                attempts,
                allowed,
            });
        }

        let mut tried: BTreeSet<&str> = BTreeSet::new();
        for arrival in arrivals {
            if tried.contains(arrival.host.as_str()) {
                let from_ms = self.earliest_selection(first);
                let samples = self.between(from_ms, arrival.at_ms);
                let names = samples.first().map_or(&[][..], |sample| &sample.hosts);
                let mut untried = names.iter().map(|host| host.name.as_str()).filter(|name| {
                    !tried.contains(name)
                        && samples.iter().all(|sample| self.available(sample, name))
                });
                // If an attempt never arrived at an upstream, the host of that attempt is unknown, and may be one of
                // the hosts that appear untried. Skip one untried host for each such attempt.
                let unseen = (arrival.attempt as usize).saturating_sub(1 + tried.len());
                if let Some(other) = untried.nth(unseen) {
                    return Err(Violation::SameHost {
                        request,
                        attempt: arrival.attempt,
                        host: arrival.host.clone(),
                        other: other.to_owned(),
                    });
                }
            }
            tried.insert(&arrival.host);
        }
        Ok(())
    }

    fn check_limits(&self, sample: &Sample, budget: u32) -> Result<(), Violation> {
        let limits = self.bounds.limits;
        let taken = sample.counts;
        // The connection limit can be exceeded by one connection per pool. A connection pool that has no connections
        // may always open one, so that its requests do not wait forever.
        let pool_allowance = sample.pools;
        for (what, taken, limit) in [
            (
                "connections",
                taken.connections,
                limits.connections + pool_allowance,
            ),
            ("pending requests", taken.pending, limits.pending),
            ("requests", taken.requests, limits.requests),
            ("retries", taken.retries, limits.retries.max(budget)),
        ] {
            if taken > limit {
                return Err(Violation::OverLimit {
                    at_ms: sample.at_ms,
                    proxy: sample.proxy,
                    cluster: sample.cluster.clone(),
                    what,
                    taken,
                    limit,
                });
            }
        }
        Ok(())
    }

    fn check_transitions(&self) -> Result<(), Violation> {
        let mut max_active = 0;
        for (index, sample) in self.samples.iter().enumerate() {
            let at_ms = sample.at_ms;
            let proxy = sample.proxy;
            let cluster = sample.cluster.clone();
            if let Some(missing) = &sample.dangling {
                return Err(Violation::DanglingCluster {
                    at_ms,
                    proxy,
                    cluster: missing.clone(),
                });
            }

            max_active = max_active.max(sample.counts.requests + sample.counts.pending);
            let share = u64::from(max_active) * self.bounds.retry_budget_percent / 100;
            self.check_limits(sample, u32::try_from(share).unwrap_or(u32::MAX))?;
            let Some(before) = index.checked_sub(1).map(|index| self.samples[index]) else {
                continue;
            };
            let count =
                |sample: &Sample| sample.hosts.iter().filter(|it| it.ejected).count() as u64;
            for host in before.hosts.iter().filter(|host| host.ejected) {
                if sample.at_ms > host.due_ms + self.bounds.sweep_ms
                    && before.instance == sample.instance
                {
                    return Err(Violation::EjectionOverdue {
                        at_ms,
                        proxy,
                        cluster,
                        host: host.name.clone(),
                        due_ms: host.due_ms,
                    });
                }
            }

            // Do not compare samples across a restart or a configuration change. A host that was removed and added
            // again within one step has the same name but is a new host.
            if (before.instance, before.configuration) != (sample.instance, sample.configuration) {
                continue;
            }

            let ejected = count(sample);
            let hosts = sample.hosts.len() as u64;
            let percent = self.bounds.max_ejection_percent;
            if ejected > count(before) && 100 * ejected > percent * hosts {
                return Err(Violation::MaxEjectionExceeded {
                    at_ms,
                    proxy,
                    cluster,
                    ejected,
                    hosts,
                    percent,
                });
            }

            let swept = before.next_sweep_ns != sample.next_sweep_ns;
            for (old, new) in before.hosts.iter().zip(&sample.hosts) {
                if old.ejected && !new.ejected && !swept {
                    return Err(Violation::BetweenSweeps {
                        at_ms,
                        proxy,
                        host: new.name.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Checks that the proxy did not wrongly respond with "no healthy upstream". That response is a violation if the
    /// panic threshold is nonzero and the Envoy cluster had hosts for the whole duration of the request.
    fn check_no_host(&self, request: &Request) -> Result<(), Violation> {
        let RequestOutcome::Responded { body, .. } = &request.outcome else {
            return Ok(());
        };
        if self.bounds.panic_percent == 0 || body != NO_HOST {
            return Ok(());
        }
        let samples = self.between(request.began_ms, request.ended_ms);
        let hosts = samples.iter().map(|sample| sample.hosts.len()).min();
        match hosts {
            Some(hosts) if hosts > 0 => Err(Violation::NoHost {
                request: request.id,
                proxy: request.proxy,
                hosts,
            }),
            _ => Ok(()),
        }
    }
}

/// Interval between samples of a proxy.
const STEP_MS: u64 = 1;

/// The body of a proxy's response when it has no host to select.
const NO_HOST: &str = "no healthy upstream";

/// All traffic observations of one run.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    pub requests: Vec<Request>,
    pub arrivals: Vec<Arrival>,
    pub samples: Vec<Sample>,
    pub outages: Vec<Outage>,
    pub upstream_outages: Vec<UpstreamOutage>,
}

impl Traffic {
    /// Returns true if a request got exactly one complete response, or if an outage of the proxy or an upstream
    /// explains why the response is missing or truncated.
    fn has_valid_outcome(&self, request: &Request, arrivals: &[&Arrival]) -> bool {
        let proxy_was_down = || {
            self.outages.iter().any(|outage| {
                outage.proxy == request.proxy
                    && outage.from_ms <= request.ended_ms
                    && request.began_ms <= outage.to_ms
            })
        };
        let broken = |arrival: &&Arrival| {
            arrival.truncated
                || self.upstream_outages.iter().any(|it| {
                    it.host == arrival.host
                        && it.proxy.is_none_or(|proxy| proxy == arrival.proxy)
                        && it.from_ms <= request.ended_ms
                        && arrival.at_ms <= it.to_ms
                })
        };
        match request.outcome {
            RequestOutcome::Responded { .. } => true,
            RequestOutcome::Truncated => proxy_was_down() || arrivals.iter().any(broken),
            RequestOutcome::Closed => proxy_was_down(),
            RequestOutcome::TimedOut | RequestOutcome::Surplus => false,
        }
    }
}

/// Runs all proxy traffic checks on the recorded requests and samples. Returns at most one violation per check: the
/// first that the check finds.
pub fn check(traffic: &Traffic, bounds: &BTreeMap<String, Bounds>) -> Vec<Violation> {
    let mut timelines: BTreeMap<u64, BTreeMap<&str, Timeline<'_>>> = BTreeMap::new();
    for sample in &traffic.samples {
        let Some(bounds) = bounds.get(&sample.cluster) else {
            continue;
        };
        let timeline = timelines
            .entry(sample.proxy)
            .or_default()
            .entry(&sample.cluster)
            .or_insert_with(|| Timeline {
                bounds,
                samples: Vec::new(),
            });
        timeline.samples.push(sample);
    }

    let mut by_request: BTreeMap<u64, Vec<&Arrival>> = BTreeMap::new();
    for arrival in &traffic.arrivals {
        by_request.entry(arrival.request).or_default().push(arrival);
    }
    let mut found = Vec::new();
    found.extend(first(traffic.requests.iter().map(|request| {
        let arrivals = by_request.get(&request.id).map_or(&[][..], Vec::as_slice);
        if traffic.has_valid_outcome(request, arrivals) {
            return Ok(());
        }
        Err(Violation::NotOneResponse {
            id: request.id,
            ending: request.outcome.clone(),
        })
    })));
    fn find<'a, 'b>(
        timelines: &'b BTreeMap<u64, BTreeMap<&'a str, Timeline<'a>>>,
        proxy: u64,
        cluster: &str,
    ) -> Option<&'b Timeline<'a>> {
        timelines.get(&proxy)?.get(cluster)
    }
    found.extend(first(traffic.requests.iter().map(|request| {
        find(&timelines, request.proxy, &request.cluster)
            .map_or(Ok(()), |timeline| timeline.check_no_host(request))
    })));
    found.extend(first(traffic.arrivals.iter().map(|arrival| {
        find(&timelines, arrival.proxy, &arrival.cluster)
            .map_or(Ok(()), |timeline| timeline.check_arrival(arrival))
    })));
    found.extend(first(by_request.values().map(|arrivals| {
        let of = arrivals[0];
        find(&timelines, of.proxy, &of.cluster)
            .map_or(Ok(()), |timeline| timeline.check_retries(arrivals))
    })));
    found.extend(first(
        timelines
            .values()
            .flat_map(BTreeMap::values)
            .map(Timeline::check_transitions),
    ));
    found
}

fn first(results: impl IntoIterator<Item = Result<(), Violation>>) -> Option<Violation> {
    results.into_iter().find_map(Result::err)
}

/// Checks that every request got status 200. This holds when there are no faults, even while pods, routes and subsets
/// are replaced.
pub fn check_all_succeeded(outcomes: &[RequestOutcome]) -> Result<(), Violation> {
    let is_success =
        |ending: &&RequestOutcome| matches!(ending, RequestOutcome::Responded { status: 200, .. });
    let mut failed = outcomes.iter().filter(|ending| !is_success(ending));
    match failed.next() {
        None => Ok(()),
        Some(first) => Err(Violation::RequestsFailed {
            failed: 1 + failed.count(),
            requests: outcomes.len(),
            first: first.clone(),
        }),
    }
}

/// Checks the proxies after all faults and all traffic have ended. No host may still be ejected. All circuit breaker
/// counts must be zero, except the connection count, because idle connections stay open. `samples` contains the last
/// sample of each Envoy cluster at each proxy.
pub fn check_idle<'a>(
    samples: impl IntoIterator<Item = &'a Sample>,
    now_ms: u64,
) -> Vec<Violation> {
    let mut found = Vec::new();
    for sample in samples {
        let proxy = sample.proxy;
        let cluster = sample.cluster.clone();
        let taken = BreakerCounts {
            connections: 0,
            ..sample.counts
        };
        if taken != BreakerCounts::default() {
            found.push(Violation::LeakedCounts {
                proxy,
                cluster: cluster.clone(),
                taken: sample.counts,
            });
        }
        if let Some(host) = sample.hosts.iter().find(|host| host.ejected) {
            found.push(Violation::StillEjected {
                at_ms: now_ms,
                proxy,
                cluster,
                host: host.name.clone(),
            });
        }
    }
    found
}

#[cfg(test)]
#[path = "traffic_tests.rs"]
pub(crate) mod tests;
