//! Istio 1.4 RBAC. If the ClusterRbacConfig enables RBAC for a Service, only subjects that are bound to a ServiceRole
//! for that Service have access. Each combination of a ServiceRole rule and a subject becomes one AuthorizationPolicy
//! rule.

use trireme_model::istio::v1alpha1_security::{
    AccessRule, Enforcement, PrincipalBinding, RbacMode, RbacTarget, Subject, constrained_label,
};
use trireme_model::istio::{
    AuthorizationCondition, AuthorizationOperation, AuthorizationRule, RuleTo,
};
use trireme_reconcile::ObjectKey;

use super::Policies;
use super::rule::PolicyBuilder;
use crate::policy_target::Frontends;
use crate::service::Service;
use crate::view::{View, in_namespace};
use crate::workload::{Role, Workload};
use crate::workload_port::WorkloadPort;

/// Returns true if `text` matches one of the patterns, which may begin or end with `*`.
pub fn matches_any(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(
        |pattern| match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
            (Some(start), _) => text.starts_with(start),
            (_, Some(end)) => text.ends_with(end),
            _ => pattern == text,
        },
    )
}

/// Returns true if the ClusterRbacConfig enables RBAC for a Service.
pub fn is_enabled(view: &View, service: &Service) -> bool {
    let is_in = |target: &Option<RbacTarget>| {
        let mut fields = target.iter();
        fields.any(|target| {
            target.services.contains(&service.host)
                || target.namespaces.contains(&service.namespace)
        })
    };
    view.rbac_configs
        .values()
        .any(|config| match config.spec.mode {
            RbacMode::Off => false,
            RbacMode::On => true,
            RbacMode::OnWithInclusion => is_in(&config.spec.inclusion),
            RbacMode::OnWithExclusion => !is_in(&config.spec.exclusion),
        })
}

/// Translates the Istio 1.4 ServiceRoles and ServiceRoleBindings for a workload port into Envoy `ALLOW` policies.
/// `dry_run` selects the dry-run policies instead of the enforced ones. Returns `None` if Istio 1.4 RBAC does not apply
/// to the port.
pub fn allowed(
    view: &View,
    workload: &Workload,
    port: u32,
    http: bool,
    dry_run: bool,
) -> Option<Policies> {
    let config = view.rbac_configs.values().next()?;
    let workload_port = WorkloadPort::of(view, workload, port);
    let mut services = workload_port.services(view);
    services.retain(|(service, _)| is_enabled(view, service));
    let bindings = || in_namespace(&view.role_bindings, &workload.namespace);
    let applies = match config.spec.enforcement_mode {
        Enforcement::Permissive => dry_run,
        Enforcement::Enforced => {
            !dry_run || bindings().any(|binding| binding.spec.mode == Enforcement::Permissive)
        }
    };
    if services.is_empty() || workload.role != Role::Sidecar || !applies {
        return None;
    }

    let namespace = workload.namespace.as_str();
    let builder = PolicyBuilder {
        mesh: &view.mesh,
        frontends: &Frontends::default(),
        is_targeted: false,
        namespace,
        http,
        denies: false,
    };
    let by_peer = workload_port
        .policy(view)
        .is_some_and(|policy| policy.spec.principal_binding == PrincipalBinding::UsePeer);
    let mut policies = Policies::new();
    for binding in
        bindings().filter(|binding| dry_run || binding.spec.mode == Enforcement::Enforced)
    {
        let role = view
            .roles
            .get(&ObjectKey::new(namespace, &binding.spec.role_ref.name));
        for (index, access) in role
            .into_iter()
            .flat_map(|role| &role.spec.rules)
            .enumerate()
        {
            let Some(base_rule) = services
                .iter()
                .find_map(|(service, _)| to_authorization_rule(access, service, workload))
            else {
                continue;
            };
            for (number, subject) in binding.spec.subjects.iter().enumerate() {
                let mut rule = base_rule.clone();
                rule.when.extend(conditions(subject, by_peer));
                let name = format!(
                    "ns[{namespace}]-binding[{}]-rule[{index}]-subject[{number}]",
                    binding.name()
                );
                policies.extend(builder.policy(&rule).ok().map(|policy| (name, policy)));
            }
        }
    }
    Some(policies)
}

/// Converts an access rule of an Istio 1.4 ServiceRole to an AuthorizationPolicy rule. Returns `None` if the access
/// rule does not apply to `service` or `workload`.
fn to_authorization_rule(
    access: &AccessRule,
    service: &Service,
    workload: &Workload,
) -> Option<AuthorizationRule> {
    let mut rule = AuthorizationRule::default();
    for constraint in &access.constraints {
        let actual = match (constraint.key.as_str(), constrained_label(&constraint.key)) {
            (_, Some(label)) => workload.labels.get(label)?,
            ("destination.name", _) => &service.name,
            ("destination.namespace", _) => &service.namespace,
            ("destination.user", _) => &workload.service_account,
            _ => {
                rule.when.push(constraint.clone());
                continue;
            }
        };
        if !matches_any(&constraint.values, actual) {
            return None;
        }
    }
    let operation = Some(AuthorizationOperation {
        methods: access.methods.clone(),
        paths: access.paths.clone(),
        ..AuthorizationOperation::default()
    });
    rule.to.push(RuleTo { operation });
    matches_any(&access.services, &service.host).then_some(rule)
}

fn conditions(subject: &Subject, by_peer: bool) -> Vec<AuthorizationCondition> {
    let user = match subject.user.as_str() {
        "*" | "allUsers" => "",
        "allAuthenticatedUsers" => "*",
        user => user,
    };
    let fields = [
        ("source.principal", user),
        ("request.auth.claims[groups]", subject.group.as_str()),
    ];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    let properties = subject
        .properties
        .iter()
        .map(|(key, value)| match key.as_str() {
            "request.auth.principal" if by_peer => ("source.principal", value.as_str()),
            key => (key, value.as_str()),
        });
    let all = fields
        .chain(properties)
        .map(|(key, value)| AuthorizationCondition {
            key: key.to_owned(),
            values: vec![value.to_owned()],
            not_values: Vec::new(),
        });
    all.collect()
}
