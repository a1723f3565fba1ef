//! Diagnosis of a failed run: names the objects and fields that explain the failure.
//!
//! Each rule needs both a setting in the manifests and its symptom in the timeline.

mod evidence;
mod finding;
mod services;
mod workloads;

use std::collections::BTreeSet;

use crate::{Expectation, Manifests, PlannedFault, Scenario, Timeline};
use evidence::Evidence;
pub use finding::Finding;
use finding::Findings;

/// Returns the findings about the subjects of the failed expectations, and about everything that those call.
pub fn diagnose(
    manifests: &Manifests,
    scenario: &Scenario,
    faults: &[PlannedFault],
    timeline: &Timeline,
) -> Vec<Finding> {
    let evidence = Evidence {
        manifests,
        scenario,
        faults,
        timeline,
    };
    let failed = failed_expectations(scenario, timeline);
    let suspects = Suspects::find(manifests, scenario, &failed);
    let mut findings = Findings::new(manifests);

    for service in &suspects.services {
        services::diagnose(&evidence, service, &mut findings);
    }

    for workload in manifests.workloads() {
        let required_ready = failed
            .iter()
            .filter(|expectation| expectation.workload.as_ref() == Some(&workload.id))
            .filter_map(|expectation| expectation.ready_replicas)
            .max();
        if required_ready.is_some() || suspects.workloads.contains(&workload.id) {
            workloads::diagnose_availability(&evidence, &workload, required_ready, &mut findings);
        }
    }

    // The application's model is blamed only if the configuration explains nothing.
    if findings.is_empty() {
        for workload in suspects
            .workloads
            .iter()
            .filter_map(|id| manifests.workload(id))
        {
            workloads::diagnose_application(&evidence, &workload, &mut findings);
        }
    }
    findings.into_vec()
}

fn failed_expectations<'a>(scenario: &'a Scenario, timeline: &Timeline) -> Vec<&'a Expectation> {
    scenario
        .expectations
        .iter()
        .zip(scenario.verdicts(timeline))
        .filter(|(_, verdict)| !verdict.passed)
        .map(|(expectation, _)| expectation)
        .collect()
}

/// The IDs of the Services and workloads that take part in serving the requests of the failed expectations.
#[derive(Default)]
struct Suspects {
    services: BTreeSet<String>,
    workloads: BTreeSet<String>,
}

impl Suspects {
    fn find(manifests: &Manifests, scenario: &Scenario, failed: &[&Expectation]) -> Suspects {
        let mut suspects = Suspects::default();
        let mut pending: Vec<String> = failed
            .iter()
            .filter_map(|expectation| expectation.service.clone())
            .collect();

        while let Some(service) = pending.pop() {
            for workload in manifests.workloads_behind(&service) {
                let is_new = suspects.workloads.insert(workload.id.clone());
                if is_new && let Some(application) = scenario.applications.get(&workload.id) {
                    let targets = application
                        .calls
                        .iter()
                        .filter_map(|call| manifests.target(call).ok());
                    pending.extend(targets.map(|target| target.service));
                }
            }
            suspects.services.insert(service);
        }
        suspects
    }
}
