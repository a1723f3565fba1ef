//! ClusterRole aggregation controller: fills a ClusterRole that has an `aggregationRule` with the rules of all roles
//! that its selectors match. To add rules for a new resource to `view`, `edit` and `admin`, a user therefore only needs
//! to create a ClusterRole with the right label.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use crate::encoding::object_value;
use crate::labels::selects;
use crate::view::{Object, View};

const NAME: &str = "clusterrole-aggregation-controller";

pub(crate) struct ClusterRoleAggregationController;

impl Controller for ClusterRoleAggregationController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        _after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind != kinds::CLUSTER_ROLE {
            return Vec::new();
        }
        // The changed ClusterRole may match an aggregation rule by its old or its new labels. ClusterRoles are few and
        // rarely change, so simply enqueue all aggregated roles.
        view.objects
            .cluster_roles
            .iter()
            .filter(|(_, role)| role.aggregation_rule.is_some())
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(role) = view.objects.cluster_roles.get(key) else {
            return plan;
        };
        if role.aggregation_rule.is_none() || role.metadata.deletion_timestamp.is_some() {
            return plan;
        }
        let rules = aggregated_rules(view, role);
        if rules == role.rules.clone().unwrap_or_default() {
            return plan;
        }
        let mut updated = ClusterRole::clone(role);
        updated.rules = Some(rules);
        plan.push(Intent::new(
            NAME,
            "the rules of the ClusterRoles selected by the aggregation rule changed",
            Action::Update {
                kind: kinds::CLUSTER_ROLE.clone(),
                object: object_value(&updated),
            },
        ));
        plan
    }
}

/// Returns the rules of all ClusterRoles that the `aggregationRule` of `role` selects, without duplicates. As in
/// Kubernetes, the rules are ordered by selector and then by role name.
fn aggregated_rules(view: &View, role: &Arc<ClusterRole>) -> Vec<PolicyRule> {
    let selectors = role
        .aggregation_rule
        .iter()
        .flat_map(|rule| rule.cluster_role_selectors.iter().flatten());
    let mut rules: Vec<PolicyRule> = Vec::new();
    for selector in selectors {
        let selected = view
            .objects
            .cluster_roles
            .values()
            .filter(|other| other.metadata.name != role.metadata.name)
            .filter(|other| selects(selector, other.metadata.labels.as_ref()));
        for rule in selected.flat_map(|other| other.rules.iter().flatten()) {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
    }
    rules
}
