//! Property tests: invariants that hold for any order of events.

use super::harness::pod;
use crate::resize::{self, Allocation, Resized};
use crate::{
    Action, ImageOutcome, Instance, PodRuntime, ProbeKind, ProbeOutcome, Report, StartFailure,
    backoff, decide,
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;
use serde_json::json;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Step {
    /// Completes one of the actions that the state machine has started. `pick` selects the action, and `good`
    /// determines whether it succeeds.
    Complete { pick: usize, good: bool },
    /// A container exits.
    Exit { pick: usize, code: i32 },
    /// Time passes.
    Pass { seconds: i64 },
    /// The agent is killed and restarted.
    Restart,
    /// The pod is deleted.
    Delete { grace_s: i64 },
    /// The pod sandbox is lost.
    LoseSandbox,
    /// The pod requests a resize, and the node admits it.
    Resize { milli: u32 },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        10 => (any::<usize>(), prop::bool::weighted(0.8)).prop_map(|(pick, good)| Step::Complete { pick, good }),
        3 => (any::<usize>(), prop_oneof![Just(0), Just(1), Just(137)]).prop_map(|(pick, code)| Step::Exit { pick, code }),
        3 => (0i64..700).prop_map(|seconds| Step::Pass { seconds }),
        1 => Just(Step::Restart),
        1 => (1i64..40).prop_map(|grace_s| Step::Delete { grace_s }),
        1 => Just(Step::LoseSandbox),
        1 => (1u32..3).prop_map(|milli| Step::Resize { milli }),
    ];
    prop::collection::vec(step, 1..120)
}

/// The actual state of the simulated node, against which the agent's state is checked.
#[derive(Default)]
struct ActualState {
    /// The running containers, each mapped from its name to the attempt number of its current run.
    live: BTreeMap<String, u32>,
    /// The time of each container's latest exit.
    exited_at: BTreeMap<String, Timestamp>,
    /// The container that was resized since its last start, which reset its backoff.
    resized: Option<String>,
    /// Start and exit times of each container's attempts.
    starts: BTreeMap<String, Vec<(Timestamp, Option<Timestamp>)>>,
    in_flight: Vec<Action>,
    /// The container and pod resources that the simulated `Resize` action in progress is applying.
    granted: Allocation,
}

fn check_and_begin(
    pod: &k8s_openapi::api::core::v1::Pod,
    runtime: &mut PodRuntime,
    actual: &mut ActualState,
    now: Timestamp,
) -> Result<bool, TestCaseError> {
    for round in 0.. {
        prop_assert!(round < 30, "planning does not converge");
        let plan = decide(pod, runtime, now);
        if plan.actions.is_empty() {
            prop_assert!(
                plan.wake_at.is_none_or(|at| at > now),
                "the wake-up time must be in the future"
            );
            runtime.record_status(&plan.status);
            return Ok(false);
        }

        let terminating = pod.metadata.deletion_timestamp.is_some() || runtime.gone;
        for action in plan.actions {
            match &action {
                Action::Start {
                    container, attempt, ..
                } => {
                    prop_assert!(!terminating, "a terminating pod must not start containers");
                    prop_assert!(
                        !actual.live.contains_key(container),
                        "{container} is already running"
                    );
                    let open = actual
                        .in_flight
                        .iter()
                        .any(|a| matches!(a, Action::Start { container: c, .. } if c == container));
                    prop_assert!(!open, "{container} is already starting");
                    let was_resized = actual.resized.take_if(|name| *name == *container).is_some();
                    let past = actual.starts.entry(container.clone()).or_default();
                    if let (Some((_, Some(_))), Some(ended)) =
                        (past.last(), actual.exited_at.get(container))
                    {
                        let waited = now.duration_since(*ended).as_secs();
                        // If a container exits twice in quick succession, the restart after the second exit must wait
                        // for the backoff.
                        if past.len() >= 2 && *attempt >= 2 {
                            let (before_start, before_end) = past[past.len() - 2];
                            let quick = before_end.is_some_and(|end| {
                                ended.duration_since(end).as_secs() <= backoff::RESET_S
                            });
                            let _ = before_start;
                            if quick && !was_resized {
                                prop_assert!(waited >= i64::from(backoff::INITIAL_S));
                            }
                        }
                        prop_assert!(waited >= 0);
                    }
                    actual.in_flight.push(action.clone());
                }
                Action::EnsureImage { .. } | Action::CreateSandbox | Action::PrepareVolumes => {
                    prop_assert!(!terminating, "a terminating pod must not prepare anything");
                    actual.in_flight.push(action.clone());
                }
                Action::DeleteObject | Action::CleanUp => {
                    prop_assert!(
                        actual.live.is_empty(),
                        "the pod was deleted while {:?} were running",
                        actual.live
                    );
                    runtime.begin(&action, now);
                    return Ok(true);
                }
                Action::RemoveSandbox => {
                    prop_assert!(actual.live.is_empty());
                    actual.in_flight.push(action.clone());
                }
                Action::RemoveVolumes
                | Action::Probe { .. }
                | Action::Hook { .. }
                | Action::Resize { .. } => {
                    actual.in_flight.push(action.clone());
                }
                _ => {}
            }

            if let Action::Resize { .. } = &action {
                let open = actual.in_flight.iter();
                let resizes = open.filter(|action| matches!(action, Action::Resize { .. }));
                prop_assert_eq!(resizes.count(), 1, "two resizes are in progress");
                actual.granted = runtime.allocated.clone().unwrap_or_default();
            }
            runtime.begin(&action, now);
        }
    }
    Ok(false)
}

fn report_for(action: Action, good: bool, actual: &mut ActualState, now: Timestamp) -> Report {
    match action {
        Action::PrepareVolumes if good => Report::VolumesReady,
        Action::PrepareVolumes => Report::VolumesFailed(vec!["no".to_owned()]),
        Action::CreateSandbox if good => Report::SandboxReady {
            ip: "10.42.0.5".to_owned(),
            second_ip: Some("fd42::5".to_owned()),
        },
        Action::CreateSandbox => Report::SandboxFailed("no".to_owned()),
        Action::RemoveSandbox => Report::SandboxRemoved,
        Action::RemoveVolumes => Report::VolumesRemoved,
        Action::EnsureImage {
            container, image, ..
        } => Report::Image {
            container,
            image,
            outcome: if good {
                ImageOutcome::Present {
                    reference: "r".to_owned(),
                    id: "i".to_owned(),
                }
            } else {
                ImageOutcome::Failed {
                    reason: "ErrImagePull".to_owned(),
                    message: "no".to_owned(),
                }
            },
        },
        Action::Start {
            container, attempt, ..
        } => {
            if good {
                actual.live.insert(container.clone(), attempt);
                actual
                    .starts
                    .entry(container.clone())
                    .or_default()
                    .push((now, None));
                Report::Started {
                    id: format!("{container}-{attempt}"),
                    container,
                    attempt,
                    at: now,
                }
            } else {
                Report::StartFailed {
                    container,
                    attempt,
                    failure: StartFailure::Create("no".to_owned()),
                }
            }
        }
        Action::Probe {
            container,
            attempt,
            kind,
        } => Report::Probe {
            container,
            attempt,
            kind,
            outcome: if good {
                ProbeOutcome::Success
            } else {
                ProbeOutcome::Failure("no".to_owned())
            },
        },
        Action::Hook {
            container,
            attempt,
            kind,
            ..
        } => Report::HookDone {
            container,
            attempt,
            kind,
            error: (!good).then(|| "no".to_owned()),
        },
        Action::Resize { containers, last } => Report::Resized(Box::new(Resized {
            allocation: actual.granted.clone(),
            containers: if good { containers } else { Vec::new() },
            widened: good,
            last: good && last,
            error: (!good).then(|| "no".to_owned()),
        })),
        other => unreachable!("{other:?} has no report"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn containers_never_run_twice_and_terminating_pods_start_nothing(
        steps in steps(),
        policy in prop_oneof![Just("Always"), Just("OnFailure"), Just("Never")],
    ) {
        let mut pod = pod(json!({
            "restartPolicy": policy,
            "initContainers": [
                {"name": "init", "image": "x"},
                {"name": "side", "image": "x", "restartPolicy": "Always"}
            ],
            "containers": [
                {"name": "a", "image": "x",
                 "livenessProbe": {"tcpSocket": {"port": 1}, "failureThreshold": 1},
                 "lifecycle": {"preStop": {"exec": {"command": ["x"]}}}},
                {"name": "b", "image": "x", "readinessProbe": {"tcpSocket": {"port": 1}}}
            ]
        }));

        let mut now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let mut runtime = PodRuntime::new("192.168.1.2", now);
        runtime.allocated = Some(Allocation::of(&pod));
        let mut truth = ActualState::default();
        for step in steps {
            if check_and_begin(&pod, &mut runtime, &mut truth, now)? {
                return Ok(());
            }
            match step {
                Step::Complete { pick, good } => {
                    if truth.in_flight.is_empty() {
                        continue;
                    }
                    let action = truth.in_flight.remove(pick % truth.in_flight.len());
                    let report = report_for(action, good, &mut truth, now);
                    runtime.observe(&pod, report, now);
                }
                Step::Exit { pick, code } => {
                    let Some((name, attempt)) =
                        truth.live.iter().nth(pick % truth.live.len().max(1)).map(|(n, a)| (n.clone(), *a))
                    else {
                        continue;
                    };
                    truth.live.remove(&name);
                    truth.exited_at.insert(name.clone(), now);
                    if let Some(last) = truth.starts.entry(name.clone()).or_default().last_mut() {
                        last.1 = Some(now);
                    }
                    runtime.observe(&pod, Report::Exited {
                        container: name, attempt, exit_code: code, signal: None,
                        oom_killed: false, message: String::new(), at: now,
                    }, now);
                }
                Step::Pass { seconds } => now += SignedDuration::from_secs(seconds),
                Step::Restart => {
                    let serialized = serde_json::to_string(&runtime).unwrap();
                    runtime = serde_json::from_str(&serialized).unwrap();
                    // The actions in progress are lost when the agent is killed.
                    truth.in_flight.clear();
                    let live = truth.live.clone();
                    runtime.adopt(|name, attempt| live.get(name) == Some(&attempt));
                    for (name, record) in &runtime.containers {
                        if let Instance::Running { attempt, .. } = &record.instance {
                            prop_assert_eq!(live.get(name), Some(attempt));
                        }
                    }
                }
                Step::Delete { grace_s } => {
                    if pod.metadata.deletion_timestamp.is_none() {
                        pod.metadata.deletion_timestamp = Some(Time(now));
                        pod.metadata.deletion_grace_period_seconds = Some(grace_s);
                    }
                }
                Step::LoseSandbox => {
                    runtime.observe(&pod, Report::SandboxLost, now);
                }
                Step::Resize { milli } => {
                    let asks = json!({"requests": {"cpu": format!("{milli}m")}});
                    let containers = &mut pod.spec.as_mut().unwrap().containers;
                    containers[0].resources = serde_json::from_value(asks).unwrap();
                    truth.resized = Some(containers[0].name.clone());
                    if let Some(desired) = resize::pending_request(&pod, &runtime) {
                        let desired = Box::new(desired);
                        runtime.observe(&pod, Report::ResizeEvaluated { requested: desired, generation: None, rejection: None }, now);
                    }
                }
            }
        }
    }

    #[test]
    fn backoff_stays_within_bounds(ends in prop::collection::vec(0i64..2000, 1..40)) {
        let mut at: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let mut state = None;
        for gap in ends {
            at += SignedDuration::from_secs(gap);
            let until = backoff::BackOff::until(state.as_ref(), at);
            if let Some(until) = until {
                let wait = until.duration_since(at).as_secs();
                prop_assert!((i64::from(backoff::INITIAL_S)..=i64::from(backoff::MAX_S)).contains(&wait));
            }
            let next = backoff::BackOff::next(state.as_ref(), at);
            prop_assert!((backoff::INITIAL_S..=backoff::MAX_S).contains(&next.delay_s));
            at = until.unwrap_or(at);
            state = Some(next);
        }
    }

    #[test]
    fn probe_honors_thresholds(outcomes in prop::collection::vec(any::<bool>(), 1..60)) {
        let mut runtime = PodRuntime::new("", Timestamp::UNIX_EPOCH);
        let pod = pod(json!({"containers": [{"name": "a", "image": "x",
            "readinessProbe": {"tcpSocket": {"port": 1}, "failureThreshold": 2, "successThreshold": 3}}]}));
        runtime.containers.entry("a".to_owned()).or_default().instance = Instance::Running {
            attempt: 0, id: "i".to_owned(), started_at: Timestamp::UNIX_EPOCH, sandbox: 0,
            post_start: None, probes: crate::Probes::default(), stopping: None,
        };
        let mut passing = false;
        for (index, outcome) in outcomes.iter().enumerate() {
            let report = Report::Probe {
                container: "a".to_owned(), attempt: 0, kind: ProbeKind::Readiness,
                outcome: if *outcome { ProbeOutcome::Success } else { ProbeOutcome::Failure(String::new()) },
            };
            runtime.observe(&pod, report, Timestamp::UNIX_EPOCH);
            let row = outcomes[..=index].iter().rev().take_while(|o| *o == outcome).count();
            if *outcome && row >= 3 { passing = true; }
            if !*outcome && row >= 2 { passing = false; }
            let Instance::Running { probes, .. } = &runtime.containers["a"].instance else { unreachable!() };
            prop_assert_eq!(probes.readiness.passing, passing);
        }
    }
}
