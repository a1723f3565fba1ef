//! The result of a command, as text and JSON. `html` renders the same result as a page.

mod html;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::timeline::Requests;
use crate::verdict::{format_percent, longest_outage};
use crate::{Finding, Manifests, Millis, PlannedFault, Scenario, Timeline, Verdict};

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub title: String,
    pub passed: bool,
    pub seeds: u64,
    pub failed_seeds: Vec<u64>,
    pub expectations: Vec<Summary>,
    pub findings: Vec<Finding>,
    /// The first failing seed after shrinking, or else the first seed.
    pub simulated: Run,
    /// The flags that repeat `simulated`.
    pub replay: String,
    pub live: Option<Run>,
    /// Why the live run ended early.
    pub aborted: Option<String>,
    pub notes: Vec<String>,
}

/// The results of one expectation.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub expectation: String,
    pub failed_seeds: u64,
    /// The worst result of any seed.
    pub simulated: Verdict,
    pub live: Option<Verdict>,
}

#[derive(Debug, Default, Serialize)]
pub struct Run {
    pub seed: u64,
    pub faults: Vec<PlannedFault>,
    pub services: BTreeMap<String, ServiceResult>,
    pub timeline: Timeline,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceResult {
    pub success_percent: f64,
    /// The length of the longest outage.
    pub recovery_ms: u64,
    pub recovered: bool,
}

impl Run {
    pub fn new(seed: u64, faults: Vec<PlannedFault>, timeline: Timeline) -> Run {
        let names: BTreeSet<_> = timeline
            .seconds
            .iter()
            .flat_map(|it| it.requests.keys())
            .collect();
        let services = names.into_iter().map(|name| {
            let (outage, is_ongoing) = longest_outage(&timeline.seconds, name);
            let success_percent = Requests::sum(&timeline.seconds, name)
                .success_percent()
                .unwrap_or(0.0);
            (
                name.clone(),
                ServiceResult {
                    success_percent,
                    recovery_ms: outage.0,
                    recovered: !is_ongoing,
                },
            )
        });
        Run {
            seed,
            faults,
            services: services.collect(),
            timeline,
        }
    }
}

impl Report {
    /// Counts the verdicts of a seed. Returns true if the seed passed.
    pub fn add_seed(&mut self, scenario: &Scenario, seed: u64, timeline: &Timeline) -> bool {
        let mut passed = timeline.violations.is_empty();
        for (index, (expectation, verdict)) in scenario
            .expectations
            .iter()
            .zip(scenario.verdicts(timeline))
            .enumerate()
        {
            if index == self.expectations.len() {
                self.expectations.push(Summary {
                    expectation: expectation.to_string(),
                    failed_seeds: 0,
                    simulated: verdict.clone(),
                    live: None,
                });
            }
            let summary = &mut self.expectations[index];
            passed &= verdict.passed;
            summary.failed_seeds += u64::from(!verdict.passed);
            if expectation.is_worse(&verdict, &summary.simulated) {
                summary.simulated = verdict;
            }
        }
        self.seeds += 1;
        self.failed_seeds.extend((!passed).then_some(seed));
        self.passed = self.failed_seeds.is_empty();
        passed
    }

    /// Adds the findings of a run.
    pub fn explain(&mut self, manifests: &Manifests, scenario: &Scenario, run: &Run) {
        self.add_findings(crate::diagnose(
            manifests,
            scenario,
            &run.faults,
            &run.timeline,
        ));
    }

    /// Keeps the first finding for each field.
    pub fn add_findings(&mut self, findings: Vec<Finding>) {
        for finding in findings {
            if !self
                .findings
                .iter()
                .any(|it| (&it.object, &it.field) == (&finding.object, &finding.field))
            {
                self.findings.push(finding);
            }
        }
    }

    /// Adds the live run, which then decides whether the report passes.
    pub fn add_live(
        &mut self,
        manifests: &Manifests,
        scenario: &Scenario,
        run: Run,
        aborted: Option<String>,
    ) {
        self.passed = aborted.is_none();
        for (summary, verdict) in self
            .expectations
            .iter_mut()
            .zip(scenario.verdicts(&run.timeline))
        {
            self.passed &= verdict.passed;
            summary.live = Some(verdict);
        }
        self.explain(manifests, scenario, &run);
        (self.live, self.aborted) = (Some(run), aborted);
    }

    fn runs(&self) -> impl Iterator<Item = (String, &Run)> {
        let simulated = (
            format!("Simulated, seed {}", self.simulated.seed),
            &self.simulated,
        );
        [simulated]
            .into_iter()
            .chain(self.live.iter().map(|it| ("Live".into(), it)))
    }

    fn problems(&self) -> impl Iterator<Item = String> {
        let violations = self
            .simulated
            .timeline
            .violations
            .iter()
            .map(|it| format!("Cluster invariant violated: {it}"));
        violations.chain(
            self.aborted
                .iter()
                .map(|it| format!("The live run was aborted: {it}")),
        )
    }
}

fn pass_or_fail(passed: bool) -> &'static str {
    if passed { "PASS" } else { "FAIL" }
}

impl fmt::Display for ServiceResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} succeeded, ", format_percent(self.success_percent))?;
        match (self.recovery_ms, self.recovered) {
            (0, _) => write!(f, "no outage"),
            (ms, true) => write!(f, "recovered in {}", Millis(ms)),
            (_, false) => write!(f, "did not recover"),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Summary {
            expectation,
            failed_seeds,
            simulated,
            live,
        } in &self.expectations
        {
            let seeds = format!(
                "{}; {failed_seeds} of {} seeds failed",
                simulated.observed, self.seeds
            );
            match live {
                None => writeln!(
                    f,
                    "{}  {expectation} (worst: {seeds})",
                    pass_or_fail(simulated.passed)
                ),
                Some(live) => writeln!(
                    f,
                    "{}  {expectation} (live: {}; predicted: {seeds})",
                    pass_or_fail(live.passed),
                    live.observed
                ),
            }?;
        }

        self.problems()
            .try_for_each(|it| writeln!(f, "FAIL  {it}"))?;
        for Finding {
            object,
            location,
            field,
            explanation,
            suggestion,
        } in &self.findings
        {
            writeln!(
                f,
                "\n{object}: {field} ({location})\n  {explanation}\n  {suggestion}"
            )?;
        }

        if self.live.is_some() {
            for (title, run) in self.runs() {
                writeln!(f, "\n{title}:")?;
                run.services
                    .iter()
                    .try_for_each(|(name, result)| writeln!(f, "  {name}: {result}"))?;
            }
        } else if !self.passed {
            writeln!(
                f,
                "\nSeed {} fails with {} fault(s). To replay it, use {}",
                self.simulated.seed,
                self.simulated.faults.len(),
                self.replay
            )?;
            self.simulated
                .faults
                .iter()
                .try_for_each(|it| writeln!(f, "  {}. At {}: {it}", it.number, it.at))?;
        }

        self.notes
            .iter()
            .try_for_each(|it| writeln!(f, "Note: {it}"))
    }
}
