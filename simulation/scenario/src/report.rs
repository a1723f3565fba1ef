//! The result of a command. It serializes to JSON; its modules render the other formats.

mod group;
mod html;
mod junit;
mod sarif;
mod text;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::diagnosis::unchecked_findings;
use crate::{
    Finding, Manifests, Outcome, Profile, Run, Scenario, Severity, Suppression, Symptom,
    SymptomKind, Verdict, evaluate,
};
pub use text::Detail;

/// The report keeps the timelines of this many findings. The others have only their replay flags.
const MAX_TIMELINES: usize = 10;
/// The reason of a new entry in a baseline file.
const BASELINE_REASON: &str = "in the baseline";
const OLD_BASELINE_NOTE: &str = "The baseline has entries without sizes, which also accept a worse outage. Run --update-baseline to add them.";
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
    /// The lowest severity of the findings that fail the run.
    pub fail_on: Severity,
    /// The parts of the input that were skipped or assumed, on which the verdicts depend.
    pub assumptions: Vec<Finding>,
    /// The number of simulated seeds.
    pub seeds: u64,
    /// The seeds with a failure that is not suppressed, or with a violated cluster invariant.
    pub failed_seeds: Vec<u64>,
    /// The results of each expectation, in the scenario's order.
    pub expectations: Vec<Summary>,
    /// The fields that explain the failures, the most severe first.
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
    /// The runs that show the most important findings, by their replay flags.
    #[serde(skip)]
    pub evidence: BTreeMap<String, Run>,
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
    /// The expectation failed, but its findings are less severe than `--fail-on`.
    Warn,
    /// The expectation failed, but all of its findings are suppressed.
    Known,
    /// The expectation held.
    Pass,
}

impl Status {
    /// Returns the status of an expectation whose failure has these causes.
    pub(crate) fn of(findings: &[Finding], fail_on: Severity) -> Status {
        let status_of = |finding: &Finding| match finding.suppressed {
            Some(_) => Status::Known,
            None if finding.fails(fail_on) => Status::Fail,
            None => Status::Warn,
        };
        findings.iter().map(status_of).min().unwrap_or(Status::Pass)
    }

    fn label(self) -> &'static str {
        match self {
            Status::Fail => "FAIL",
            Status::Warn => "WARN",
            Status::Known => "KNOWN",
            Status::Pass => "PASS",
        }
    }
}

/// A run with its heading in the report.
struct TitledRun<'a> {
    title: String,
    run: &'a Run,
}

impl Summary {
    /// Adds the causes of a failure to the expectation, and to the `findings` of the report.
    fn add_causes(&mut self, causes: Vec<Finding>, findings: &mut Vec<Finding>) {
        for cause in causes {
            cause.clone().merge_into(&mut self.findings);
            cause.merge_into(findings);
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
            let steady = runs.first().filter(|_| run_index > 0);
            let outcomes = evaluate(manifests, scenario, run, steady);
            if !run.timeline.violations.is_empty()
                || outcomes.iter().flatten().any(Outcome::is_new_failure)
            {
                first_failure.get_or_insert(run_index);
            }

            let replay = run.replay_flags(scenario.fault_count());
            for (index, outcome) in outcomes.into_iter().enumerate() {
                let Some(mut outcome) = outcome else { continue };
                for finding in &mut outcome.findings {
                    finding.replay = Some(replay.clone());
                }
                if !outcome.verdict.passed {
                    failed_expectations.insert(index);
                }
                self.add_outcome(scenario, index, outcome);
            }
            self.keep_evidence(&replay, run);

            for mut finding in unchecked_findings(manifests, scenario, run) {
                finding
                    .explanation
                    .insert_str(0, "No expectation covers this: ");
                finding.merge_into(&mut self.assumptions);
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
            self.expectations.push(Summary {
                expectation: expectation.to_string(),
                failed_seeds: 0,
                simulated: outcome.verdict.clone(),
                live: None,
                status: Status::Pass,
                findings: Vec::new(),
            });
        }

        let summary = &mut self.expectations[index];
        summary.status = summary.status.min(outcome.status);
        if expectation.is_worse(&outcome.verdict, &summary.simulated) {
            summary.simulated = outcome.verdict;
        }
        summary.add_causes(outcome.findings, &mut self.findings);
    }

    /// Makes a shrunk run the evidence of its findings, and moves those to the front.
    pub fn add_shrunk(&mut self, manifests: &Manifests, scenario: &Scenario, run: &Run) {
        let replay = run.replay_flags(scenario.fault_count());
        let outcomes = evaluate(manifests, scenario, run, None)
            .into_iter()
            .flatten();
        let mut shrunk = Vec::new();
        for mut finding in outcomes.flat_map(|outcome| outcome.findings) {
            finding.replay = Some(replay.clone());
            finding.merge_into(&mut shrunk);
        }

        // A finding that was worse with all faults keeps the run that shows its size.
        for finding in std::mem::replace(&mut self.findings, shrunk) {
            finding.merge_into(&mut self.findings);
        }
        self.keep_evidence(&replay, run);
    }

    fn sort_findings(&mut self) {
        self.findings
            .sort_by_key(|finding| (finding.suppressed.is_some(), Reverse(finding.severity)));
    }

    /// Sorts the findings, and keeps a run while it is the evidence of one of the first.
    fn keep_evidence(&mut self, replay: &str, run: &Run) {
        self.sort_findings();

        let needed = self.evidence_replays();
        self.evidence.retain(|replay, _| needed.contains(replay));
        if needed.iter().any(|needed| needed == replay) {
            self.evidence.insert(replay.into(), run.clone());
        }
    }

    /// Returns the replay flags of the runs that the report should show, in the order of their findings.
    fn evidence_replays(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        self.findings
            .iter()
            .filter(|finding| !finding.is_static)
            .filter_map(|finding| finding.replay.clone())
            .filter(|replay| seen.insert(replay.clone()))
            .take(MAX_TIMELINES)
            .collect()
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
        let outcomes = evaluate(manifests, scenario, &run, None);
        for (summary, outcome) in self.expectations.iter_mut().zip(outcomes) {
            let Some(outcome) = outcome else { continue };
            self.passed &= !outcome.is_new_failure();
            summary.status = outcome.status;
            summary.live = Some(outcome.verdict);
            summary.add_causes(outcome.findings, &mut self.findings);
        }
        self.live = Some(run);
        self.aborted = aborted;
    }

    /// Adds the assumptions and the locations, after all runs.
    pub fn finish(&mut self, manifests: &Manifests, scenario: &Scenario) {
        self.profile = scenario.profile;
        self.fail_on = scenario.mode.fail_on;
        for assumption in manifests.findings.assumptions() {
            assumption.clone().merge_into(&mut self.assumptions);
        }
        for finding in &self.findings {
            self.assumptions
                .retain(|assumption| !assumption.has_same_field(finding));
        }
        for assumption in &mut self.assumptions {
            assumption.apply(&scenario.suppressions);
        }
        self.passed &= self.failing_assumptions().count() == 0;

        self.sort_findings();
        manifests.locate(self.findings.iter_mut().chain(&mut self.assumptions));

        let explanations: BTreeSet<&String> = self
            .assumptions
            .iter()
            .map(|assumption| &assumption.explanation)
            .collect();
        self.notes.extend(explanations.into_iter().cloned());
        let is_old = |entry: &Suppression| entry.is_generated && entry.rule.is_none();
        if scenario.suppressions.iter().any(is_old) {
            self.notes.push(OLD_BASELINE_NOTE.into());
        }
        for suppression in &scenario.suppressions {
            let mut findings = self.findings.iter().chain(&self.assumptions);
            if !findings.any(|finding| suppression.matches(finding)) {
                self.notes.push(format!(
                    "The suppression of {}: {} matches nothing in this run.",
                    suppression.object, suppression.field
                ));
            }
        }
    }

    /// Returns the entries of a baseline that accepts this report. Those of the `previous` one keep their reasons.
    pub fn baseline(&self, previous: &[Suppression]) -> BTreeSet<Suppression> {
        let entry = |finding: &Finding| {
            let earlier = previous.iter().find(|entry| entry.matches(finding));
            let reason = earlier.map_or(BASELINE_REASON, |entry| &entry.reason);
            Suppression::of(finding, reason)
        };
        self.findings
            .iter()
            .chain(self.failing_assumptions())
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

    /// Returns the assumptions that fail the run, because it is strict.
    fn failing_assumptions(&self) -> impl Iterator<Item = &Finding> {
        self.open_assumptions().filter(|_| self.strict)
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

    /// Returns the runs that show the findings, in the order of those.
    fn evidence_runs(&self) -> Vec<TitledRun<'_>> {
        let titled = |replay: String| {
            let run = self.evidence.get(&replay)?;
            let title = format!("Run with {replay}");
            Some(TitledRun { title, run })
        };
        self.evidence_replays()
            .into_iter()
            .filter_map(titled)
            .collect()
    }

    /// Returns the failures that belong to no expectation.
    fn other_failures(&self) -> Vec<String> {
        let timeline = &self.simulated.timeline;
        let mut failures = Vec::new();
        for violation in &timeline.violations {
            failures.push(format!("Cluster invariant violated: {violation}"));
        }
        for Symptom { subject, kind, .. } in &timeline.symptoms {
            if *kind == SymptomKind::NotStarted && self.live.is_none() {
                failures.push(format!("{subject} did not start, so no fault was injected"));
            }
        }
        if let count @ 1.. = self.failing_assumptions().count() {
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
