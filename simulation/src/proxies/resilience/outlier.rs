//! Outlier detection scenarios, whose histories [`trireme_check::ejection`] checks.
//!
//! A scenario has three phases. First, one host fails every request, so that it is ejected repeatedly and for longer
//! each time. Then hosts fail at random rates and in random ways, which produces results on both sides of each
//! threshold. Finally, all hosts are healthy until every ejection has expired.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use trireme_check::ejection::{
    self, Event, MAX_SWEEP_DELAY_MS, MinimumTraffic, Reason, Settings, Step,
};
use trireme_proxy_core::config::OutlierDetection;
use trireme_proxy_core::outlier_detection::Detector;

use super::fixture::{self, Fixture};
use super::upstreams::{Behavior, host_of};
use super::{Bug, Counts, Scenario};

/// Number of hosts. Among five hosts, one that fails every request is two standard deviations below the mean.
const HOSTS: usize = 5;
/// Number of requests per interval that a host needs for success rate and failure percentage detection.
const REQUEST_VOLUME: u32 = 4;
/// Route timeout. It exceeds the time for connecting and one round trip, so only a held request reaches it.
const ROUTE_TIMEOUT: Duration = Duration::from_millis(15);
/// Upper bound of the time that one request takes, including the client's connection to the proxy.
const MAX_REQUEST_MS: u64 = 30;
/// Number of intervals in which one host fails every request. It suffices for two ejections and returns.
const FAILING_INTERVALS: u64 = 9;
/// Number of intervals in which hosts fail at random.
const RANDOM_INTERVALS: u64 = 10;
const SUCCESSES: [Behavior; 2] = [Behavior::Respond(200), Behavior::Respond(404)];
const FAILURES: [Behavior; 7] = [
    Behavior::Respond(500),
    Behavior::Respond(502),
    Behavior::Respond(503),
    Behavior::Respond(504),
    Behavior::Refuse,
    Behavior::Reset,
    Behavior::Hold,
];

/// Returns the name of each scenario, and the only reason that it enforces. `None` enforces all reasons together.
pub fn cases() -> impl Iterator<Item = (String, Option<Reason>)> {
    let single = Reason::ALL.map(|reason| (reason.name().to_owned(), Some(reason)));
    single.into_iter().chain([("all_reasons".to_owned(), None)])
}

fn is_local_origin(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::ConsecutiveLocalOriginFailure
            | Reason::LocalOriginSuccessRate
            | Reason::LocalOriginFailurePercentage
    )
}

fn random_settings(reason: Option<Reason>, random: &mut ChaCha8Rng) -> Settings {
    let interval_ms = random.random_range(1_500..=3_000);
    let base_ejection_ms = interval_ms * random.random_range(110..=170) / 100;
    let max_ejection_percent = [10, 20, 39, 40, 100][random.random_range(0..5)];
    let mut traffic = || MinimumTraffic {
        hosts: random.random_range(3..=HOSTS as u32),
        requests: REQUEST_VOLUME,
    };
    Settings {
        hosts: HOSTS,
        enforced: reason.map_or(Reason::ALL.into(), |reason| [reason].into()),
        success_rate_traffic: traffic(),
        failure_percentage_traffic: traffic(),
        split_local_origin_errors: reason.is_some_and(is_local_origin) || random.random(),
        consecutive_5xx: random.random_range(1..=5),
        consecutive_gateway_failure: random.random_range(1..=5),
        consecutive_local_origin_failure: random.random_range(1..=5),
        success_rate_stdev_factor: random.random_range(1_000..=1_900),
        failure_percentage_threshold: [25, 50, 85, 100][random.random_range(0..4)],
        interval_ms,
        base_ejection_ms,
        max_ejection_ms: base_ejection_ms * random.random_range(150..=250) / 100,
        max_jitter_ms: interval_ms / 4 * random.random_range(0..=1),
        max_ejection_percent,
        // Ten percent of the hosts is less than one host, so no host could be ejected without this setting.
        always_eject_one_host: max_ejection_percent == 10,
    }
}

/// Converts the checker's settings to the proxy's configuration, and plants `bug` in it.
fn proxy_config(settings: &Settings, bug: Option<Bug>) -> OutlierDetection {
    let enforcing = |reason| {
        100 * u32::from(settings.enforced.contains(&reason) && bug != Some(Bug::NeverEjects))
    };
    let mut config = OutlierDetection {
        consecutive_5xx: settings.consecutive_5xx,
        enforcing_consecutive_5xx: enforcing(Reason::Consecutive5xx),
        consecutive_gateway_failure: settings.consecutive_gateway_failure,
        enforcing_consecutive_gateway_failure: enforcing(Reason::ConsecutiveGatewayFailure),
        split_external_local_origin_errors: settings.split_local_origin_errors,
        consecutive_local_origin_failure: settings.consecutive_local_origin_failure,
        enforcing_consecutive_local_origin_failure: enforcing(
            Reason::ConsecutiveLocalOriginFailure,
        ),
        interval: Duration::from_millis(settings.interval_ms),
        base_ejection_time: Duration::from_millis(settings.base_ejection_ms),
        max_ejection_time: Duration::from_millis(settings.max_ejection_ms),
        max_ejection_time_jitter: Duration::from_millis(settings.max_jitter_ms),
        max_ejection_percent: settings.max_ejection_percent,
        always_eject_one_host: settings.always_eject_one_host,
        success_rate_minimum_hosts: settings.success_rate_traffic.hosts,
        success_rate_request_volume: settings.success_rate_traffic.requests,
        success_rate_stdev_factor: settings.success_rate_stdev_factor,
        enforcing_success_rate: enforcing(Reason::SuccessRate),
        enforcing_local_origin_success_rate: enforcing(Reason::LocalOriginSuccessRate),
        failure_percentage_threshold: settings.failure_percentage_threshold,
        enforcing_failure_percentage: enforcing(Reason::FailurePercentage),
        enforcing_failure_percentage_local_origin: enforcing(Reason::LocalOriginFailurePercentage),
        failure_percentage_minimum_hosts: settings.failure_percentage_traffic.hosts,
        failure_percentage_request_volume: settings.failure_percentage_traffic.requests,
        ..OutlierDetection::default()
    };
    match bug {
        Some(Bug::EjectsHealthyHost) => {
            config.failure_percentage_threshold = 0;
            config.failure_percentage_minimum_hosts = 1;
            if settings.split_local_origin_errors {
                config.enforcing_failure_percentage_local_origin = 100;
            } else {
                config.enforcing_failure_percentage = 100;
            }
            config.max_ejection_percent = 100;
        }
        Some(Bug::ReturnsEarly) => config.base_ejection_time -= config.interval,
        Some(Bug::ReturnsLate) => config.base_ejection_time += 2 * config.interval,
        _ => {}
    }
    config
}

/// How one host behaves during one interval.
#[derive(Clone, Copy)]
struct HostPlan {
    failure_rate: f64,
    /// The way in which the host fails, or `None` for a random way each time.
    failure: Option<Behavior>,
}

const HEALTHY: HostPlan = HostPlan {
    failure_rate: 0.0,
    failure: None,
};

impl HostPlan {
    /// Returns the host's behaviour for one request.
    fn behavior(self, random: &mut ChaCha8Rng) -> Behavior {
        if !random.random_bool(self.failure_rate) {
            return SUCCESSES[random.random_range(0..SUCCESSES.len())];
        }
        let any_failure = FAILURES[random.random_range(0..FAILURES.len())];
        self.failure.unwrap_or(any_failure)
    }
}

struct Driver<'a> {
    scenario: Scenario,
    settings: &'a Settings,
    fixture: &'a Fixture,
    detector: &'a Detector,
    steps: Vec<Step>,
}

impl Driver<'_> {
    /// Runs the three phases. `failure` is a host behaviour that counts towards the enforced reason.
    async fn run(&mut self, failure: Behavior) -> anyhow::Result<()> {
        let volume = HOSTS as u32 * REQUEST_VOLUME;
        let mut plans = [HEALTHY; HOSTS];
        // Host 0 never fails, so that the proxy always has a host to send requests to.
        plans[self.scenario.random.random_range(1..HOSTS)] = HostPlan {
            failure_rate: 1.0,
            failure: Some(failure),
        };
        for _ in 0..FAILING_INTERVALS {
            self.interval(plans, volume + HOSTS as u32).await?;
        }
        for _ in 0..RANDOM_INTERVALS {
            let random = &mut self.scenario.random;
            let mut plans = [HEALTHY; HOSTS];
            for plan in &mut plans[1..] {
                plan.failure_rate = [0.0, 0.0, 0.3, 0.7, 1.0][random.random_range(0..5)];
                plan.failure = random.random::<bool>().then_some(failure);
            }
            let requests = random.random_range(volume * 3 / 4..=volume * 3 / 2);
            self.interval(plans, requests).await?;
        }
        let longest_ms = self.settings.max_ejection_ms + self.settings.max_jitter_ms;
        // Add one interval for the sweep that returns the last host, and one in which that host must get requests.
        for _ in 0..longest_ms / self.settings.interval_ms + 2 {
            self.interval([HEALTHY; HOSTS], volume * 3 / 5).await?;
        }
        Ok(())
    }

    /// Sends `requests` requests one after the other, at a random time before the next sweep, and waits for the sweep.
    async fn interval(&mut self, plans: [HostPlan; HOSTS], requests: u32) -> anyhow::Result<()> {
        let due_ms = self.detector.next_sweep().0 / 1_000_000;
        let latest_start_ms = due_ms.saturating_sub(u64::from(requests) * MAX_REQUEST_MS);
        let spare_ms = latest_start_ms.saturating_sub(self.fixture.now_ms());
        let pause_ms = self.scenario.random.random_range(0..=spare_ms);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        for _ in 0..requests {
            let upstreams = &self.fixture.upstreams;
            let behaviors = plans.map(|plan| plan.behavior(&mut self.scenario.random));
            upstreams.behaviors.replace(behaviors.into());
            let from_ms = self.fixture.now_ms();
            let response = fixture::send(self.fixture.address, self.steps.len() as u64).await;
            let attempts = upstreams.attempts.take();
            let [(host, result)] = attempts[..] else {
                bail!("expected one attempt for the response {response:?}, but got {attempts:?}");
            };
            self.record(Event::Request { host, result }, from_ms);
        }
        let wait_ms = (due_ms + MAX_SWEEP_DELAY_MS).saturating_sub(self.fixture.now_ms());
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        self.record(Event::Sweep, due_ms);
        Ok(())
    }

    /// Appends an event and the proxy's current state to the history.
    fn record(&mut self, event: Event, from_ms: u64) {
        let hosts = self.fixture.cluster.members.iter();
        let ejected = hosts.filter(|host| host.is_ejected());
        let ejections = self.detector.counters.iter().filter_map(|(name, count)| {
            let name = name.strip_prefix("ejections_enforced_")?;
            let reason = Reason::ALL.iter().find(|reason| reason.name() == name)?;
            (count > 0).then_some((*reason, count))
        });
        let step = Step {
            event,
            from_ms,
            to_ms: self.fixture.now_ms(),
            ejected: ejected.map(|host| host_of(host.address)).collect(),
            ejections: ejections.collect(),
        };
        let Scenario { name, record, .. } = &self.scenario;
        record.note(name, format_args!("{event:?}, ejected {:?}", step.ejected));
        self.steps.push(step);
    }
}

/// Runs one scenario. Returns the number of hosts that were ejected and later returned, by reason.
pub async fn run(mut scenario: Scenario, reason: Option<Reason>) -> anyhow::Result<Counts> {
    let random = &mut scenario.random;
    let settings = random_settings(reason, random);
    let split = settings.split_local_origin_errors;
    let counts_towards_reason = |failure: &Behavior| match (reason, failure) {
        (Some(reason), _) if is_local_origin(reason) => *failure == Behavior::Refuse,
        (Some(Reason::ConsecutiveGatewayFailure), Behavior::Respond(500)) => false,
        (_, Behavior::Respond(_)) => true,
        _ => !split,
    };
    let failures: Vec<_> = FAILURES.into_iter().filter(counts_towards_reason).collect();
    let failure = *failures
        .choose(random)
        .context("no failure ejects a host")?;
    let http2 = random.random();
    let workers = random.random_range(1..=2);
    scenario.record.note(
        &scenario.name,
        format_args!("{workers} workers, HTTP/2 {http2}, {settings:?}"),
    );

    let mut cluster = fixture::cluster(http2);
    cluster.outlier = Some(proxy_config(&settings, scenario.bug));
    let filter = fixture::http_filter(|route| route.timeout = Some(ROUTE_TIMEOUT))?;
    let fixture = Fixture::start(&mut scenario, filter, cluster, HOSTS, workers).await?;
    let detector = fixture.cluster.detector();
    let mut driver = Driver {
        scenario,
        settings: &settings,
        fixture: &fixture,
        detector: detector.context("the proxy did not enable outlier detection")?,
        steps: Vec::new(),
    };

    let finished = driver.run(failure).await;
    // Report the checker's violation first, because it is the likely cause if the driver had to stop early.
    let returns = ejection::check(&settings, &driver.steps)?;
    finished?;
    ensure!(
        !returns.is_empty(),
        "the ejection reason was not exercised: no host was ejected and later returned"
    );

    let counts = returns.into_iter();
    Ok(counts
        .map(|(reason, count)| (reason.name(), count))
        .collect())
}
