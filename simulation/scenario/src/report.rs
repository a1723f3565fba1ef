//! The result of a command. It serializes to JSON; its modules render the other formats.

mod html;
mod junit;
mod sarif;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::diagnosis::unchecked_findings;
use crate::timeline::total_requests;
use crate::verdict::Outages;
use crate::{
    Finding, Lane, Manifests, Millis, Outcome, PlannedFault, Profile, Scenario, Second,
    Suppression, Timeline, Verdict, evaluate,
};

/// The reason of a new entry in a baseline file.
const BASELINE_REASON: &str = "in the baseline";
/// Describes the model of an application about which the scenario says nothing.
const MODEL_NOTE: &str = "Unless the scenario says otherwise, an application starts in 1s, responds in 5ms and stops listening at SIGTERM.";

/// The results of all simulated seeds of a scenario, and of its live run if there was one.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The title of the HTML page.
    pub title: String,
    /// True if the live run passed or, without a live run, if all seeds passed.
    pub passed: bool,
    /// The timing of the simulated cluster.
    pub profile: Profile,
    /// True if an assumption that is not suppressed fails the run.
    pub strict: bool,
    /// The parts of the input that were skipped or assumed, on which the verdicts depend.
    pub assumptions: Vec<Finding>,
    /// The number of simulated seeds.
    pub seeds: u64,
    /// The seeds with a failure that is not suppressed, or with a violated cluster invariant.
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
    /// Notes on how the runs depart from the input. They include the explanation of each assumption.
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
    /// The result that counts: that of the live run if there is one.
    pub status: Status,
    /// The causes of the failures.
    #[serde(skip)]
    findings: Vec<Finding>,
}

/// The result of an expectation, in the order in which reports list them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The expectation failed.
    Fail,
    /// The expectation failed, but all of its findings are suppressed.
    Known,
    /// The expectation held.
    Pass,
}

impl Status {
    fn of(outcome: &Outcome) -> Status {
        match (outcome.verdict.passed, outcome.is_new_failure()) {
            (true, _) => Status::Pass,
            (false, true) => Status::Fail,
            (false, false) => Status::Known,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Status::Fail => "FAIL",
            Status::Known => "KNOWN",
            Status::Pass => "PASS",
        }
    }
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

    /// Joins the runs of one seed, so that a report can show them one after the other.
    pub fn concatenate(seed: u64, runs: Vec<Run>) -> Run {
        let mut runs = runs.into_iter();
        let Run {
            mut faults,
            mut timeline,
            ..
        } = runs.next().unwrap_or_default();
        for run in runs {
            let offset = Millis::from_secs(timeline.seconds.len() as u64);
            faults.extend(run.faults.into_iter().map(|fault| PlannedFault {
                at: fault.at + offset,
                ..fault
            }));
            for event in run.timeline.events {
                let repeats_leader = event.lane == Lane::Leadership
                    && timeline
                        .events_in(event.lane)
                        .last()
                        .is_some_and(|last| last.text == event.text);
                if !repeats_leader {
                    timeline.add_event(event.lane, event.at + offset, event.length, event.text);
                }
            }
            timeline.seconds.extend(run.timeline.seconds);
            timeline.impacts.extend(run.timeline.impacts);
        }
        Run::new(seed, faults, timeline)
    }
}

impl Summary {
    fn new(expectation: String, first_verdict: Verdict) -> Summary {
        Summary {
            expectation,
            failed_seeds: 0,
            simulated: first_verdict,
            live: None,
            status: Status::Pass,
            findings: Vec::new(),
        }
    }
}

impl Report {
    /// Evaluates the runs of one seed. If there are several, the others continue from the first. Returns the index of
    /// the first run that fails the seed.
    pub fn add_seed(
        &mut self,
        manifests: &Manifests,
        scenario: &Scenario,
        runs: &[Run],
    ) -> Option<usize> {
        let mut first_failure = None;
        let mut failed_expectations = BTreeSet::new();
        for (run_index, run) in runs.iter().enumerate() {
            let outcomes = evaluate(
                manifests,
                scenario,
                run,
                runs.first().filter(|_| run_index > 0),
            );
            if !run.timeline.violations.is_empty()
                || outcomes.iter().flatten().any(Outcome::is_new_failure)
            {
                first_failure.get_or_insert(run_index);
            }

            for (index, outcome) in outcomes.into_iter().enumerate() {
                let Some(outcome) = outcome else { continue };
                if !outcome.verdict.passed {
                    failed_expectations.insert(index);
                }
                self.add_outcome(scenario, index, outcome);
            }
            for mut finding in unchecked_findings(manifests, scenario, run) {
                finding
                    .explanation
                    .insert_str(0, "No expectation covers this: ");
                finding.add_if_new(&mut self.assumptions);
            }
        }

        for index in failed_expectations {
            self.expectations[index].failed_seeds += 1;
        }
        self.seeds += 1;
        self.failed_seeds
            .extend(first_failure.map(|index| runs[index].seed));
        self.passed = self.failed_seeds.is_empty();
        first_failure
    }

    fn add_outcome(&mut self, scenario: &Scenario, index: usize, outcome: Outcome) {
        let expectation = &scenario.expectations[index];
        if index == self.expectations.len() {
            self.expectations.push(Summary::new(
                expectation.to_string(),
                outcome.verdict.clone(),
            ));
        }

        let summary = &mut self.expectations[index];
        summary.status = summary.status.min(Status::of(&outcome));
        if expectation.is_worse(&outcome.verdict, &summary.simulated) {
            summary.simulated = outcome.verdict;
        }
        for finding in outcome.findings {
            finding.clone().add_if_new(&mut summary.findings);
            finding.add_if_new(&mut self.findings);
        }
    }

    /// Moves the findings of a shrunk run to the front.
    pub fn put_first(&mut self, manifests: &Manifests, scenario: &Scenario, run: &Run) {
        let others = std::mem::take(&mut self.findings);
        let outcomes = evaluate(manifests, scenario, run, None)
            .into_iter()
            .flatten();
        for finding in outcomes.flat_map(|outcome| outcome.findings).chain(others) {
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
        for (summary, outcome) in self
            .expectations
            .iter_mut()
            .zip(evaluate(manifests, scenario, &run, None))
        {
            let Some(outcome) = outcome else { continue };
            self.passed &= !outcome.is_new_failure();
            summary.status = Status::of(&outcome);
            summary.live = Some(outcome.verdict);
            for finding in outcome.findings {
                finding.clone().add_if_new(&mut summary.findings);
                finding.add_if_new(&mut self.findings);
            }
        }
        self.live = Some(run);
        self.aborted = aborted;
    }

    /// Adds the assumptions and the locations, after all runs.
    pub fn finish(&mut self, manifests: &Manifests, scenario: &Scenario) {
        self.profile = scenario.profile;
        for entry in manifests
            .findings
            .0
            .iter()
            .filter(|entry| !entry.is_mistake)
        {
            entry.finding.clone().add_if_new(&mut self.assumptions);
        }
        self.assumptions.retain(|assumption| {
            !self
                .findings
                .iter()
                .any(|finding| finding.has_same_identity(assumption))
        });
        for assumption in &mut self.assumptions {
            assumption.apply(&scenario.suppressions);
        }
        self.passed &= self.strict_failures() == 0;

        self.findings
            .sort_by_key(|finding| finding.suppressed.is_some());
        manifests.locate(self.findings.iter_mut().chain(&mut self.assumptions));

        let explanations: BTreeSet<&String> = self
            .assumptions
            .iter()
            .map(|assumption| &assumption.explanation)
            .collect();
        self.notes.extend(explanations.into_iter().cloned());
        for suppression in &scenario.suppressions {
            if !self
                .findings
                .iter()
                .chain(&self.assumptions)
                .any(|finding| suppression.matches(finding))
            {
                self.notes.push(format!(
                    "The suppression of {}: {} matches nothing in this run.",
                    suppression.object, suppression.field
                ));
            }
        }
    }

    /// Returns the entries of a baseline that accepts this report. Those of the `previous` one keep their reasons.
    pub fn baseline(&self, previous: &[Suppression]) -> BTreeSet<Suppression> {
        let assumptions = self.assumptions.iter().filter(|_| self.strict);
        let entry = |finding: &Finding| match previous.iter().find(|entry| entry.matches(finding)) {
            Some(entry) => entry.clone(),
            None => Suppression {
                object: finding.object.clone(),
                field: finding.field.clone(),
                reference: finding.reference.clone(),
                reason: BASELINE_REASON.into(),
            },
        };
        self.findings
            .iter()
            .chain(assumptions)
            .filter(|finding| finding.suppressed.is_none())
            .map(entry)
            .collect()
    }

    /// Returns false if the report has a failure that no suppression can accept.
    pub fn can_be_baseline(&self) -> bool {
        self.expectations
            .iter()
            .all(|summary| summary.simulated.value.is_some())
            && self.simulated.timeline.violations.is_empty()
    }

    fn open_assumptions(&self) -> impl Iterator<Item = &Finding> {
        self.assumptions
            .iter()
            .filter(|assumption| assumption.suppressed.is_none())
    }

    fn strict_failures(&self) -> usize {
        self.open_assumptions().filter(|_| self.strict).count()
    }

    /// Returns the assumptions that are not suppressed, grouped by their explanation.
    fn assumption_groups(&self) -> Vec<Vec<&Finding>> {
        let mut groups: Vec<Vec<&Finding>> = Vec::new();
        for assumption in self.open_assumptions() {
            match groups
                .iter_mut()
                .find(|group| group[0].explanation == assumption.explanation)
            {
                Some(group) => group.push(assumption),
                None => groups.push(vec![assumption]),
            }
        }
        groups
    }

    /// Returns the notes that repeat no assumption.
    fn other_notes(&self) -> impl Iterator<Item = &String> {
        self.notes.iter().filter(|note| {
            self.assumptions
                .iter()
                .all(|assumption| assumption.explanation != **note)
        })
    }

    /// Returns the results of the expectations, the failures first. There are none if the application did not start.
    fn summaries(&self) -> Vec<&Summary> {
        let has_results = self.simulated.timeline.has_started() || self.live.is_some();
        let mut summaries: Vec<&Summary> =
            self.expectations.iter().filter(|_| has_results).collect();
        summaries.sort_by_key(|summary| summary.status);
        summaries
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
        if self.live.is_none() {
            let not_started = self
                .simulated
                .timeline
                .symptoms
                .iter()
                .filter(|symptom| symptom.kind == crate::SymptomKind::NotStarted);
            failures.extend(not_started.map(|symptom| {
                format!(
                    "{} did not start, so no fault was injected",
                    symptom.subject
                )
            }));
        }
        if let count @ 1.. = self.strict_failures() {
            failures.push(format!(
                "--strict allows no assumption, and the verdict depends on {count}"
            ));
        }
        if let Some(reason) = &self.aborted {
            failures.push(format!("The live run was aborted: {reason}"));
        }
        failures
    }
}

fn pass_or_fail(passed: bool) -> &'static str {
    if passed { "PASS" } else { "FAIL" }
}
