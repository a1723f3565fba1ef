//! Validates the call graph of a scenario's applications: it must be acyclic and of bounded size.

use std::collections::BTreeMap;

use crate::field::{Field, FieldError, Invalid};
use crate::limits::{MAX_CALL_DEPTH, MAX_CALLS_PER_REQUEST};
use crate::{Application, Manifests};

/// A depth-first search of the call graph.
pub(super) struct CallGraph<'a> {
    applications: &'a BTreeMap<String, Application>,
    manifests: &'a Manifests,
    /// The workloads from the start of the search to the current one.
    callers: Vec<String>,
    /// The result of `count_calls` for each workload that has been searched completely.
    call_counts: BTreeMap<String, u64>,
}

impl<'a> CallGraph<'a> {
    pub(super) fn new(
        applications: &'a BTreeMap<String, Application>,
        manifests: &'a Manifests,
    ) -> CallGraph<'a> {
        CallGraph {
            applications,
            manifests,
            callers: Vec::new(),
            call_counts: BTreeMap::new(),
        }
    }

    /// Validates the direct and indirect calls of a workload. Returns the most calls that one request to it can cause.
    pub(super) fn count_calls(&mut self, workload: &str) -> Result<u64, FieldError> {
        if let Some(count) = self.call_counts.get(workload) {
            return Ok(*count);
        }
        let Some(application) = self.applications.get(workload) else {
            return Ok(0);
        };

        let calls = Field::new("applications").child(workload).child("calls");
        let mut total = 0;
        self.callers.push(workload.into());
        for (index, destination) in application.calls.iter().enumerate() {
            let call = calls.index(index);
            total += 1 + self.count_nested_calls(&call, destination)?;
            call.require(total <= MAX_CALLS_PER_REQUEST, Invalid::TooManyCalls)?;
        }
        self.callers.pop();

        self.call_counts.insert(workload.into(), total);
        Ok(total)
    }

    /// Returns the largest number of further calls that a call causes, over all workloads that can serve it.
    fn count_nested_calls(&mut self, call: &Field, destination: &str) -> Result<u64, FieldError> {
        let manifests = self.manifests;
        let target = manifests
            .target(destination)
            .map_err(|error| call.error(Invalid::Target(error)))?;

        let mut largest = 0;
        for callee in manifests.workloads_behind(&target.service) {
            if self.callers.contains(&callee.id) {
                return Err(call.error(Invalid::CallCycle {
                    callers: self.callers.clone(),
                    callee: callee.id,
                }));
            }
            call.require(self.callers.len() < MAX_CALL_DEPTH, Invalid::CallsTooDeep)?;
            largest = largest.max(self.count_calls(&callee.id)?);
        }
        Ok(largest)
    }
}
