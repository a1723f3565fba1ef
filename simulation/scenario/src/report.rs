//! The result of a command. It serializes to JSON; `text` and `html` render the other formats.

mod html;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::timeline::total_requests;
use crate::verdict::Outages;
use crate::{Finding, Manifests, PlannedFault, Scenario, Second, Timeline, Verdict, diagnose};

/// The results of all simulated seeds of a scenario, and of its live run if there was one.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The title of the HTML page.
    pub title: String,
    /// True if the live run passed or, without a live run, if all seeds passed.
    pub passed: bool,
    /// The number of simulated seeds.
    pub seeds: u64,
    /// The seeds in which an expectation failed or a cluster invariant was violated.
    pub failed_seeds: Vec<u64>,
    /// The results of each expectation, in the scenario's order.
    pub expectations: Vec<Summary>,
    /// The fields that explain the failures.
    pub findings: Vec<Finding>,
    /// The run that the report shows: the first failing seed after shrinking, or else the first seed.
    pub simulated: Run,
    /// The command-line flags that repeat `simulated`.
    pub replay: String,
    /// The run on the live cluster.
    pub live: Option<Run>,
    /// The reason why the live run ended early.
    pub aborted: Option<String>,
    /// Notes on how the runs depart from the input.
    pub notes: Vec<String>,
}

/// The results of one expectation.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// The description of the expectation.
    pub expectation: String,
    /// The number of seeds in which the expectation failed.
    pub failed_seeds: u64,
    /// The worst result of any seed.
    pub simulated: Verdict,
    /// The result of the live run.
    pub live: Option<Verdict>,
}

/// One simulated or live run.
#[derive(Debug, Default, Serialize)]
pub struct Run {
    /// The seed from which the faults were planned.
    pub seed: u64,
    /// The injected faults.
    pub faults: Vec<PlannedFault>,
    /// The result of each Service under load.
    pub services: BTreeMap<String, ServiceResult>,
    /// The recorded events and measurements.
    pub timeline: Timeline,
}

/// The availability of one Service over a whole run.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceResult {
    /// The share of requests that succeeded.
    pub success_percent: f64,
    /// The length of the longest outage, or zero if there was none.
    pub recovery_ms: u64,
    /// False if the run ended during an outage.
    pub recovered: bool,
}

/// A run with its heading in the report.
struct TitledRun<'a> {
    title: String,
    run: &'a Run,
}

impl ServiceResult {
    fn new(seconds: &[Second], service: &str) -> ServiceResult {
        let outages = Outages::of(seconds, service);
        let requests = total_requests(seconds, service);
        ServiceResult {
            success_percent: requests.success_percent().unwrap_or(0.0),
            recovery_ms: outages.longest.0,
            recovered: !outages.is_ongoing,
        }
    }
}

impl Run {
    /// Creates a run from its timeline, and computes the result of each Service.
    pub fn new(seed: u64, faults: Vec<PlannedFault>, timeline: Timeline) -> Run {
        let seconds = &timeline.seconds;
        let service_ids: BTreeSet<&String> = seconds
            .iter()
            .flat_map(|second| second.requests.keys())
            .collect();
        let services = service_ids
            .into_iter()
            .map(|id| (id.clone(), ServiceResult::new(seconds, id)))
            .collect();

        Run {
            seed,
            faults,
            services,
            timeline,
        }
    }
}

impl Summary {
    fn new(expectation: String, first_verdict: Verdict) -> Summary {
        Summary {
            expectation,
            failed_seeds: 0,
            simulated: first_verdict,
            live: None,
        }
    }
}

impl Report {
    /// Evaluates the timeline of a simulated seed, and adds its verdicts to the summaries.
    pub fn add_seed(&mut self, scenario: &Scenario, seed: u64, timeline: &Timeline) {
        let verdicts = scenario.verdicts(timeline);
        let passed =
            timeline.violations.is_empty() && verdicts.iter().all(|verdict| verdict.passed);

        for (index, verdict) in verdicts.into_iter().enumerate() {
            let expectation = &scenario.expectations[index];
            if index == self.expectations.len() {
                self.expectations
                    .push(Summary::new(expectation.to_string(), verdict.clone()));
            }

            let summary = &mut self.expectations[index];
            if !verdict.passed {
                summary.failed_seeds += 1;
            }
            if expectation.is_worse(&verdict, &summary.simulated) {
                summary.simulated = verdict;
            }
        }

        self.seeds += 1;
        if !passed {
            self.failed_seeds.push(seed);
        }
        self.passed = self.failed_seeds.is_empty();
    }

    /// Diagnoses a run, and adds its findings.
    pub fn explain(&mut self, manifests: &Manifests, scenario: &Scenario, run: &Run) {
        self.add_findings(diagnose(manifests, scenario, &run.faults, &run.timeline));
    }

    /// Adds the findings about fields that have none yet.
    pub fn add_findings(&mut self, findings: Vec<Finding>) {
        for finding in findings {
            finding.add_if_new(&mut self.findings);
        }
    }

    /// Adds the live run, which then decides whether the report passes. `aborted` is the reason why it ended early.
    pub fn add_live(
        &mut self,
        manifests: &Manifests,
        scenario: &Scenario,
        run: Run,
        aborted: Option<String>,
    ) {
        self.passed = aborted.is_none();
        let verdicts = scenario.verdicts(&run.timeline);
        for (summary, verdict) in self.expectations.iter_mut().zip(verdicts) {
            self.passed &= verdict.passed;
            summary.live = Some(verdict);
        }

        self.explain(manifests, scenario, &run);
        self.live = Some(run);
        self.aborted = aborted;
    }

    /// Returns the simulated run and, if there is one, the live run.
    fn runs(&self) -> Vec<TitledRun<'_>> {
        let mut runs = vec![TitledRun {
            title: format!("Simulated, seed {}", self.simulated.seed),
            run: &self.simulated,
        }];
        if let Some(run) = &self.live {
            let title = "Live".into();
            runs.push(TitledRun { title, run });
        }
        runs
    }

    /// Returns the failures that belong to no expectation.
    fn other_failures(&self) -> Vec<String> {
        let violations = &self.simulated.timeline.violations;
        let mut failures: Vec<String> = violations
            .iter()
            .map(|violation| format!("Cluster invariant violated: {violation}"))
            .collect();
        if let Some(reason) = &self.aborted {
            failures.push(format!("The live run was aborted: {reason}"));
        }
        failures
    }
}

fn pass_or_fail(passed: bool) -> &'static str {
    if passed { "PASS" } else { "FAIL" }
}
