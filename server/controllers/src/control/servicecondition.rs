//! Conditions of a Service. Several controllers write them: each keeps its own, and leaves the others' as they are and
//! where they are.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};

use super::second;
use crate::view::View;

/// What a controller has to say of a Service now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub type_: &'static str,
    pub holds: bool,
    /// One word in camel case, for programs.
    pub reason: &'static str,
    pub message: String,
}

impl Finding {
    /// As a condition of the object with this `metadata`, in the place of the `known` one.
    pub fn written(
        self,
        view: &View,
        metadata: &ObjectMeta,
        known: Option<&Condition>,
    ) -> Condition {
        let status = if self.holds { "True" } else { "False" };
        let same = known.filter(|known| known.status == status);
        if let Some(known) = same
            && known.reason == self.reason
            && known.message == self.message
        {
            return known.clone();
        }
        Condition {
            type_: self.type_.to_owned(),
            status: status.to_owned(),
            reason: self.reason.to_owned(),
            message: self.message,
            last_transition_time: same.map_or_else(
                || Time(second(view.now())),
                |known| known.last_transition_time.clone(),
            ),
            observed_generation: metadata.generation,
        }
    }
}

/// The Service's conditions when those of the types `own` are what was found.
pub(super) fn conditions(
    view: &View,
    service: &Service,
    own: &[&str],
    mut findings: Vec<Finding>,
) -> Option<Vec<Condition>> {
    let old = service.status.iter();
    let old = old.flat_map(|status| status.conditions.iter().flatten());
    let mut conditions: Vec<Condition> = Vec::new();
    for known in old {
        if !own.contains(&known.type_.as_str()) {
            conditions.push(known.clone());
            continue;
        }
        let place = findings.iter().position(|it| it.type_ == known.type_);
        if let Some(place) = place {
            let finding = findings.remove(place);
            conditions.push(finding.written(view, &service.metadata, Some(known)));
        }
    }
    let new = findings.into_iter();
    conditions.extend(new.map(|finding| finding.written(view, &service.metadata, None)));
    (!conditions.is_empty()).then_some(conditions)
}
