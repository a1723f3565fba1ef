//! The model of a load generator, and the check of a workload's dependencies.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use tokio::task::spawn_local;
use tokio::time::Instant;
use trireme_scenario::{Profile, SymptomKind, Target};

use super::network::Sandbox;
use super::topology::LOAD_NODE;
use super::upstream::Upstream;
use crate::scenarios::job::Job;
use crate::scenarios::load::{self, LoadGenerator};

const STATUS_FORBIDDEN: u16 = 403;
/// The dependencies are idle during their check, and do no work for it.
pub const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds the additional requests of the default load for one terminating pod.
const MAX_EXTRA_REQUESTS: usize = 20;
/// While requests are steady, one in this many is sent, and the others repeat its result.
const SAMPLING_FACTOR: u64 = 10;

#[derive(Clone, Copy)]
struct Response {
    status: Option<u16>,
    latency: Duration,
}

struct Generator {
    sandbox: Rc<Sandbox>,
    upstream: Upstream,
    timeout: Duration,
    /// True if a denial only shows that this pod is not one of the real clients.
    accepts_denial: bool,
    latest: Cell<Option<Response>>,
}

/// Returns the generators of each load pod. The pod is that of the first one. Without mesh routing, a proxy shares no
/// state between Services, so clients with the same identity need only one.
pub fn groups(job: &Job) -> Result<Vec<Vec<LoadGenerator<'_>>>> {
    let mut groups: Vec<Vec<LoadGenerator>> = Vec::new();
    for generator in load::generators(job, Some(LOAD_NODE))? {
        let can_share = |other: &LoadGenerator| {
            job.idle_latency().is_some()
                && other.namespace == generator.namespace
                && other.load.service_account == generator.load.service_account
                && other.has_sidecar == generator.has_sidecar
                && other.target.service != generator.target.service
        };
        match groups.iter_mut().find(|group| group.iter().all(can_share)) {
            Some(group) => group.push(generator),
            None => groups.push(vec![generator]),
        }
    }
    Ok(groups)
}

/// Runs the generators of the load pod whose first entry has this index.
pub async fn run(sandbox: Rc<Sandbox>, first_index: usize) -> Option<!> {
    let mut groups = groups(&sandbox.node.world.job).ok()?.into_iter();
    for generator in groups.find(|group| group[0].index == first_index)? {
        spawn_local(generate(sandbox.clone(), generator.index, generator.target));
    }
    std::future::pending().await
}

/// Sends the requests of one entry of the scenario's load at a fixed rate, like `cli/hello/load.rs`.
async fn generate(sandbox: Rc<Sandbox>, index: usize, target: Target) {
    let world = &sandbox.node.world;
    let job = &world.job;
    let load = &job.scenario.load[index];
    let is_default = job.scenario.mode.has_default_load;
    let generator = Rc::new(Generator {
        accepts_denial: is_default && job.manifests.may_authorize_others(&target.service),
        upstream: Upstream::new(target, &sandbox),
        timeout: load.timeout.duration(),
        sandbox: sandbox.clone(),
        latest: Cell::new(None),
    });

    world.has_started.cancelled().await;
    if is_default {
        spawn_local(generator.clone().cover_terminations());
    }

    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / load.rate));
    for number in 0..u64::MAX {
        ticks.tick().await;
        let may_repeat =
            world.recorder.borrow().is_sampling() && !number.is_multiple_of(SAMPLING_FACTOR);
        match generator.latest.get() {
            Some(response) if may_repeat && response.status == Some(200) => {
                generator.record(response)
            }
            _ => drop(spawn_local(generator.clone().send())),
        }
    }
}

impl Generator {
    async fn send(self: Rc<Self>) {
        let start = Instant::now();
        let request = self.upstream.get(&self.sandbox, self.timeout);
        let status = match self.sandbox.node.world.open_requests.track(request).await {
            Some(STATUS_FORBIDDEN) if self.accepts_denial => Some(200),
            status => status,
        };
        let response = Response {
            status,
            latency: start.elapsed().min(self.timeout),
        };
        self.latest.set(Some(response));
        self.record(response);
    }

    fn record(&self, response: Response) {
        let mut recorder = self.sandbox.node.world.recorder.borrow_mut();
        let service = &self.upstream.target.service;
        recorder.record_request(service, response.status, response.latency);
    }

    /// Sends requests back to back while the removal of an endpoint propagates. The default rate would miss that time.
    async fn cover_terminations(self: Rc<Self>) {
        let mut terminations = self.sandbox.node.terminations.subscribe();
        let mut seen = None;
        while terminations.changed().await.is_ok() {
            let latest = terminations
                .borrow_and_update()
                .get(&self.upstream.target.service)
                .copied();
            if std::mem::replace(&mut seen, latest) == latest {
                continue;
            }
            let end = Instant::now() + Profile::Trireme.endpoint_propagation().duration();
            for _ in (0..MAX_EXTRA_REQUESTS).take_while(|_| Instant::now() < end) {
                self.clone().send().await;
            }
        }
    }
}

/// Reports the dependencies that a pod cannot reach.
pub async fn check_dependencies(sandbox: &Sandbox) {
    let manifests = &sandbox.node.world.job.manifests;
    let uses_dns = manifests
        .workload(&sandbox.workload)
        .is_some_and(|workload| manifests.has_egress_to_pods(&workload));
    if uses_dns || !sandbox.model.dependencies.is_empty() {
        // This reports a denial. The check continues, so that accepting that finding hides no other.
        sandbox.can_resolve_names();
    }
    let targets = sandbox
        .model
        .dependencies
        .iter()
        .filter_map(|dependency| manifests.target(dependency).ok());
    join_all(targets.map(|target| check_dependency(sandbox, target))).await;
}

async fn check_dependency(sandbox: &Sandbox, target: Target) {
    let manifests = &sandbox.node.world.job.manifests;
    let service = target.service.clone();
    let upstream = Upstream::ping(target, sandbox);
    match upstream.get(sandbox, DEPENDENCY_TIMEOUT).await {
        Some(STATUS_FORBIDDEN) if !manifests.authorizes_by_request(&service) => {
            sandbox.report(SymptomKind::Forbidden(service), "");
        }
        None | Some(500..) => sandbox.report(SymptomKind::Unreachable(service), ""),
        Some(_) => {}
    }
}
