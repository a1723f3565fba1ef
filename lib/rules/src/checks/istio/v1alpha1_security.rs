//! Validation of the legacy v1alpha1 security kinds (Policy, MeshPolicy, ClusterRbacConfig, ServiceRole and
//! ServiceRoleBinding), following Istio 1.4.

use trireme_model::istio::AuthorizationCondition;
use trireme_model::istio::v1alpha1_security::{
    ClusterRbacConfig, PathMatch, Policy, RbacMode, SINGLETON_NAME, ServiceRole,
    ServiceRoleBinding, Subject, constrained_label,
};

use super::authorization_policy::check_condition;
use super::request_authentication::check_rule;
use super::{Report, host, item_path};

/// Maximum number of combinations of JWT `triggerRules` in a v1alpha1 authentication policy. A combination picks at
/// most one trigger rule from each JWT issuer. The limit is needed because the proxy configuration contains a separate
/// rule for every combination.
const MAX_TRIGGER_COMBINATIONS: usize = 64;
/// ServiceRole constraint keys that match properties of the destination workload rather than of the request.
const WORKLOAD_CONSTRAINTS: [&str; 3] = [
    "destination.name",
    "destination.namespace",
    "destination.user",
];

pub fn mesh_policy(object: &Policy, report: &mut Report) {
    match object.spec.targets.is_empty() {
        true => policy(object, report),
        false => report.forbidden(
            "spec.targets",
            "a MeshPolicy applies to all Services; use a Policy to target specific ones",
        ),
    }
}

pub fn policy(object: &Policy, report: &mut Report) {
    let spec = &object.spec;
    if spec.targets.is_empty() != (object.name() == SINGLETON_NAME) {
        let detail = "must be \"default\" if and only if the policy has no targets";
        report.invalid("metadata.name", object.name(), detail);
    }

    for (index, target) in spec.targets.iter().enumerate() {
        let path = item_path("spec", "targets", index);
        if !host::is_dns_label(&target.name) {
            report.invalid(
                format!("{path}.name"),
                target.name.as_str(),
                "must be the short name of a Service",
            );
        }
        for (index, port) in target
            .ports
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.name.is_empty())
        {
            report.check(
                &item_path(&path, "ports", index),
                port.number,
                host::port(port.number.into()),
            );
        }
    }

    let choices = spec
        .origins
        .iter()
        .map(|origin| origin.jwt.trigger_rules.len() + 1);
    if choices.fold(1, usize::saturating_mul) > MAX_TRIGGER_COMBINATIONS {
        let detail = format!(
            "the triggerRules have more than {MAX_TRIGGER_COMBINATIONS} combinations; merge the paths into fewer \
             trigger rules"
        );
        report.forbidden("spec.origins", detail);
    }

    for (index, origin) in spec.origins.iter().enumerate() {
        let path = item_path("spec", "origins", index) + ".jwt";
        check_rule(&origin.jwt.rule(), &path, report);
        for (index, rule) in origin.jwt.trigger_rules.iter().enumerate() {
            let path = item_path(&path, "triggerRules", index);
            for paths in rule.excluded_paths.iter().chain(&rule.included_paths) {
                if let Some(regex) = &paths.regex {
                    report.check(
                        &path,
                        regex.as_str(),
                        trireme_re2::compile_full_match(regex).map(drop),
                    );
                } else if *paths == PathMatch::default() {
                    report.required(
                        &path,
                        "each path must set one of exact, prefix, suffix or regex",
                    );
                }
            }
        }
    }
}

pub fn config(object: &ClusterRbacConfig, report: &mut Report) {
    if object.name() != SINGLETON_NAME {
        report.invalid(
            "metadata.name",
            object.name(),
            "must be \"default\": only one ClusterRbacConfig is allowed",
        );
    }
    let spec = &object.spec;
    for (mode, path, target) in [
        (RbacMode::OnWithInclusion, "spec.inclusion", &spec.inclusion),
        (RbacMode::OnWithExclusion, "spec.exclusion", &spec.exclusion),
    ] {
        match (spec.mode == mode, target) {
            (true, None) => report.required(
                path,
                "required by the selected spec.mode; set this field to {} to select no services or namespaces",
            ),
            (false, Some(_)) => report.warn(path, "has no effect with the selected spec.mode"),
            _ => {}
        }
    }
}

pub fn role(object: &ServiceRole, report: &mut Report) {
    for (index, rule) in object.spec.rules.iter().enumerate() {
        let path = item_path("spec", "rules", index);
        for value in rule.paths.iter().chain(&rule.methods) {
            if value.is_empty() || value.contains(['{', '}']) {
                report.invalid(
                    &path,
                    value.as_str(),
                    "paths and methods must not be empty or contain templates",
                );
            }
        }
        for (index, constraint) in rule.constraints.iter().enumerate() {
            let key = constraint.key.as_str();
            if !WORKLOAD_CONSTRAINTS.contains(&key) && constrained_label(key).is_none() {
                check_condition(constraint, &item_path(&path, "constraints", index), report);
            }
        }
    }
}

pub fn binding(object: &ServiceRoleBinding, report: &mut Report) {
    for (index, subject) in object.spec.subjects.iter().enumerate() {
        let path = item_path("spec", "subjects", index);
        if *subject == Subject::default() {
            report.required(
                &path,
                "must set one of user, group or properties; use user \"*\" to match everyone",
            );
        }
        for (key, value) in &subject.properties {
            let condition = AuthorizationCondition {
                key: key.clone(),
                values: vec![value.clone()],
                not_values: Vec::new(),
            };
            check_condition(&condition, &format!("{path}.properties[{key}]"), report);
        }
    }
}
