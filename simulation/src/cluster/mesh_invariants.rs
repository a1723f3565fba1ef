//! The proxy's invariants in a whole cluster: mTLS, outlier detection, circuit breakers, and independence of the servers.

use std::collections::BTreeMap;
use std::time::Duration;

use trireme_check::mtls::{self, Observation};
use trireme_check::traffic::{self, Bounds, BreakerCounts, Sample, Traffic};

use super::network::Sandbox;
use super::outages::{Cause, Effect};
use super::topology::SERVERS;
use super::{POLL_MS, World, enrollment};
use crate::machine;
use crate::proxies::sampler::{self, Names};

/// The settings of the DestinationRule in `self_test/manifests.yaml`.
const BOUNDS: Bounds = Bounds {
    wait_ms: 0,
    sweep_ms: 1000 + 2 * POLL_MS,
    max_ejection_percent: 50,
    panic_percent: 0,
    limits: BreakerCounts {
        connections: 4,
        pending: 3,
        requests: 4,
        retries: 2,
    },
    retry_budget_percent: 0,
    retries_per_request: 2,
};
/// Each host's pool may open one connection beyond the limit. A Service has this many hosts during a rollout.
const POOLS: u32 = 8;
const SERVER_OUTAGE: Duration = Duration::from_secs(10);
/// The request header in which an application reports its real identity.
pub const CALLER_HEADER: &str = "x-caller";

#[derive(Default)]
pub struct Samples(BTreeMap<(u64, String), Vec<Sample>>);

impl Samples {
    /// Records the changed state of each proxy's outbound clusters.
    pub fn take(&mut self, world: &World) {
        for sandbox in world.network.sandboxes() {
            let Some(instance) = sandbox.proxy.borrow().upgrade() else {
                continue;
            };
            let id = sandbox.ip.to_bits().into();
            let live = instance.shared.live();
            for state in live.in_use().filter(|state| state.config.outlier.is_some()) {
                let name = &state.config.name;
                let names = Names::default();
                let sample = Sample {
                    pools: POOLS,
                    dangling: sampler::dangling(&live),
                    ..sampler::sample(id, &instance, name, name, Some(state), &names)
                };
                let samples = self.0.entry((id, name.to_string())).or_default();
                if !sampler::is_unchanged(samples.last(), &sample) {
                    samples.push(sample);
                }
            }
        }
    }

    pub fn check(self, world: &World) {
        if self.0.is_empty() {
            world
                .record
                .violation("no proxy has used outlier detection");
        }
        let bounds = self
            .0
            .keys()
            .map(|(_, cluster)| (cluster.clone(), BOUNDS))
            .collect();
        let traffic = Traffic {
            samples: self.0.into_values().flatten().collect(),
            ..Traffic::default()
        };
        for violation in traffic::check(&traffic, &bounds) {
            world.record.violation(violation);
        }
    }
}

/// Checks that a request reached the workload of its Service over mTLS, with the caller's real identity.
pub fn check_request<B>(receiver: &Sandbox, request: &http::Request<B>) {
    if !enrollment::is_meshed(&receiver.pod()) {
        return;
    }
    let header = |name| request.headers().get(name)?.to_str().ok();
    let observation = Observation::Request {
        caller: header(CALLER_HEADER),
        forwarded: header("x-forwarded-client-cert")
            .and_then(|certificate| Some(certificate.rsplit_once("URI=")?.1)),
        meant_for: header("host")
            .or(request.uri().host())
            .and_then(|host| host.split('.').next())
            .unwrap_or_default(),
        reached: &receiver.workload,
        permissive: false,
    };
    if let Some(violation) = mtls::violation(observation) {
        receiver.node.world.record.violation(violation);
    }
}

/// Checks invariant I7: all requests succeed while no server is reachable.
pub async fn check_without_servers(world: &World) {
    let servers = (1..=SERVERS).map(machine::name).collect();
    world
        .outages
        .borrow_mut()
        .start(Cause::ServerCheck, Effect::Partition, servers);
    tokio::time::sleep(SERVER_OUTAGE).await;
    let mut recorder = world.recorder.borrow_mut();
    recorder.finish_second();
    let requests = recorder.timeline.seconds.pop().unwrap_or_default().requests;
    if requests.is_empty() || requests.values().any(|counts| counts.failed > 0) {
        world
            .record
            .violation("the proxies serve all requests while the servers are unreachable");
    }
}
