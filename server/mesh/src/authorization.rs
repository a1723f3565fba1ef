//! Authorization: translates AuthorizationPolicies and legacy ServiceRoles into Envoy RBAC filters.
//!
//! Filters run in this order: `CUSTOM` providers, JWT validation, `DENY`, `ALLOW`. If any `ALLOW` policy applies,
//! requests that match none are denied. On TCP connections, an `ALLOW` rule with HTTP-only fields never matches, and a
//! `DENY` rule matches on its remaining fields. A misconfiguration therefore fails closed.
//!
//! The `ALLOW` policies that target a Service or waypoint form a filter of their own. As in Istio, where a separate
//! proxy enforces them, a request must pass both them and the workload's policies.

mod custom;
pub mod roles;
mod rule;

use std::collections::{BTreeMap, BTreeSet};

use trireme_model::istio::{
    AuthorizationAction, AuthorizationPolicy, AuthorizationPolicySpec, AuthorizationSource,
    Targeted,
};

use crate::authentication;
use crate::policy_target::{Frontends, targeting};
use crate::proto::{extensions, hcm, http_filter, listener, network_filter, rbac};
use crate::view::View;
use crate::workload::Workload;

pub use rule::match_all;

use extensions::filters::http::rbac::v3 as of_requests;
use extensions::filters::network::rbac::v3 as of_connections;
use rbac::rbac::Action;
use rule::PolicyBuilder;

const HTTP_FILTER: &str = "envoy.filters.http.rbac";
const NETWORK_FILTER: &str = "envoy.filters.network.rbac";
/// Annotation that puts a policy in dry-run mode, in which matches are counted but not enforced.
const DRY_RUN: &str = "istio.io/dry-run";

/// Policy actions in evaluation order, each with the stat prefix for its dry-run results.
const ACTIONS: [(AuthorizationAction, Action, &str); 3] = [
    (
        AuthorizationAction::Audit,
        Action::Log,
        "istio_dry_run_audit_",
    ),
    (
        AuthorizationAction::Deny,
        Action::Deny,
        "istio_dry_run_deny_",
    ),
    (
        AuthorizationAction::Allow,
        Action::Allow,
        "istio_dry_run_allow_",
    ),
];

/// Envoy RBAC policies, keyed by name.
type Policies = BTreeMap<String, rbac::Policy>;

/// The rules of one RBAC filter: enforced rules and shadow (dry-run) rules.
pub struct Rules {
    action: Action,
    enforced: Option<Policies>,
    shadow: Option<Policies>,
    shadow_prefix: &'static str,
}

impl Rules {
    pub fn denying(policies: Policies) -> Rules {
        Rules {
            action: Action::Deny,
            enforced: Some(policies),
            shadow: None,
            shadow_prefix: "",
        }
    }

    /// Returns rules that deny all traffic. `reason` is the policy name that appears in the log.
    pub fn deny_all(reason: &str) -> Rules {
        Rules::denying([(reason.to_owned(), match_all())].into())
    }

    fn message(self) -> of_requests::Rbac {
        let to_rbac = |policies: Policies| rbac::Rbac {
            action: self.action as i32,
            policies: policies.into_iter().collect(),
            ..rbac::Rbac::default()
        };
        let shadow_prefix = self.shadow.as_ref().map_or("", |_| self.shadow_prefix);
        of_requests::Rbac {
            rules: self.enforced.map(to_rbac),
            shadow_rules: self.shadow.map(to_rbac),
            shadow_rules_stat_prefix: shadow_prefix.to_owned(),
            ..of_requests::Rbac::default()
        }
    }

    pub fn into_http_filter(self) -> hcm::HttpFilter {
        http_filter(HTTP_FILTER, &self.message())
    }

    fn into_network_filter(self) -> listener::Filter {
        let http_config = self.message();
        let filter = of_connections::Rbac {
            rules: http_config.rules,
            shadow_rules: http_config.shadow_rules,
            shadow_rules_stat_prefix: http_config.shadow_rules_stat_prefix,
            stat_prefix: "tcp.".to_owned(),
            ..of_connections::Rbac::default()
        };
        network_filter(NETWORK_FILTER, &filter)
    }
}

/// Returns the authentication and authorization HTTP filters for a workload port. Port 0 stands for all undeclared
/// ports.
pub fn http_filters(view: &View, workload: &Workload, port: u32) -> Vec<hcm::HttpFilter> {
    let target = Port::of(view, workload, port);
    let mut filters = Vec::new();
    for name in target.providers() {
        let ext_authz = custom::http_ext_authz(view, name);
        let gate = target.provider_rules(name, true, ext_authz.is_some());
        filters.extend([gate.into_http_filter()].into_iter().chain(ext_authz));
    }
    filters.extend(authentication::filter(view, workload, port));
    filters.extend(target.rules(true).into_iter().map(Rules::into_http_filter));
    filters
}

/// The inbound port for which the authorization filters of a TCP filter chain are built.
#[derive(Clone, Copy)]
pub struct TcpPort {
    pub port: u32,
    /// True if the port also serves HTTP through protocol detection. A client can evade detection by sending data
    /// slowly or sending a malformed request. Such a client reaches the TCP filter chain, and must not bypass HTTP-only
    /// policies there.
    pub detects_http: bool,
}

impl TcpPort {
    pub fn of_gateway(port: u32) -> TcpPort {
        TcpPort {
            port,
            detects_http: false,
        }
    }
}

/// Returns the network authorization filters for a TCP filter chain, followed by the terminal filter `last`.
pub fn network_filters(
    view: &View,
    workload: &Workload,
    tcp_port: TcpPort,
    last: listener::Filter,
) -> Vec<listener::Filter> {
    let target = Port::of(view, workload, tcp_port.port);
    let mut filters = Vec::new();
    for name in target.providers() {
        let ext_authz = custom::network_ext_authz(view, name);
        let is_http_only = ext_authz.is_none() && custom::http_ext_authz(view, name).is_some();
        if tcp_port.detects_http || !is_http_only {
            let gate = target.provider_rules(name, false, ext_authz.is_some());
            filters.extend([gate.into_network_filter()].into_iter().chain(ext_authz));
        }
    }
    if tcp_port.detects_http && authentication::is_required(view, workload, tcp_port.port) {
        filters.push(Rules::deny_all("origin-authentication").into_network_filter());
    }
    filters.extend(
        target
            .rules(false)
            .into_iter()
            .map(Rules::into_network_filter),
    );
    filters.push(last);
    filters
}

/// Returns true if the policy matches on peer identity, which requires mTLS.
pub fn needs_identities(spec: &AuthorizationPolicySpec) -> bool {
    let uses_identity = |source: &AuthorizationSource| {
        let lists = [
            &source.principals,
            &source.namespaces,
            &source.service_accounts,
        ];
        lists.iter().any(|list| !list.is_empty())
    };
    spec.rules.iter().any(|rule| {
        let sources = rule.from.iter().filter_map(|from| from.source.as_ref());
        let keys = [
            "source.principal",
            "source.namespace",
            "source.serviceAccount",
        ];
        sources.into_iter().any(uses_identity)
            || rule
                .when
                .iter()
                .any(|condition| keys.contains(&condition.key.as_str()))
    })
}

fn is_dry_run(policy: &AuthorizationPolicy) -> bool {
    let annotations = policy.metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.get(DRY_RUN).is_some_and(|value| value == "true"))
}

/// Translates the rules of an AuthorizationPolicy into Envoy RBAC policies.
pub fn rbac_policies(
    view: &View,
    frontends: &Frontends<'_>,
    policy: &AuthorizationPolicy,
    http: bool,
) -> Policies {
    let namespace = policy.namespace();
    let name = policy.name();
    let builder = PolicyBuilder {
        mesh: &view.mesh,
        frontends,
        is_targeted: !policy.spec.targets().is_empty(),
        namespace,
        http,
        denies: matches!(
            policy.spec.action,
            AuthorizationAction::Deny | AuthorizationAction::Custom
        ),
    };
    let rules = policy.spec.rules.iter().enumerate();
    let translated = rules.filter_map(|(index, rule)| {
        Some((
            format!("ns[{namespace}]-policy[{name}]-rule[{index}]"),
            builder.policy(rule).ok()?,
        ))
    });
    translated.collect()
}

/// Finds a generated Envoy RBAC policy name in `text`, such as `ns[..]-policy[..]-rule[..]` or
/// `ns[..]-binding[..]-rule[..]`. Returns the AuthorizationPolicy or ServiceRoleBinding that the name refers to, and
/// the index of the rule in that object.
pub fn origin(text: &str) -> Option<(String, &str)> {
    let (_, rest) = text.split_once("ns[")?;
    let parts: Vec<&str> = rest.split(['[', ']']).collect();
    let [namespace, kind, name, "-rule", rule, ..] = parts[..] else {
        return None;
    };
    let kind = if kind == "-binding" {
        "ServiceRoleBinding"
    } else {
        "AuthorizationPolicy"
    };
    Some((format!("{kind} {namespace}/{name}"), rule))
}

fn provider(policy: &AuthorizationPolicy) -> &str {
    policy
        .spec
        .provider
        .as_ref()
        .map_or("", |provider| &provider.name)
}

/// One port of a workload, with the AuthorizationPolicies that apply to it.
pub struct Port<'a> {
    view: &'a View,
    workload: &'a Workload,
    number: u32,
    frontends: Frontends<'a>,
    workload_policies: Vec<&'a AuthorizationPolicy>,
    frontend_policies: Vec<&'a AuthorizationPolicy>,
}

fn with_action<'a>(
    policies: &[&'a AuthorizationPolicy],
    action: AuthorizationAction,
    dry_run: bool,
) -> Vec<&'a AuthorizationPolicy> {
    let mut all = policies.to_vec();
    all.retain(|policy| policy.spec.action == action && is_dry_run(policy) == dry_run);
    all
}

impl<'a> Port<'a> {
    pub fn of(view: &'a View, workload: &'a Workload, number: u32) -> Port<'a> {
        let objects = &view.authorization_policies;
        let frontends = match objects.is_empty() {
            true => Frontends::default(),
            false => Frontends::of(view, workload, number),
        };
        Port {
            view,
            workload,
            number,
            workload_policies: targeting(view, objects, workload),
            frontend_policies: frontends.policies(view, objects),
            frontends,
        }
    }

    /// Returns the policies with the given action: the dry-run ones if `dry_run` is true, otherwise the enforced ones.
    pub fn policies(
        &self,
        action: AuthorizationAction,
        dry_run: bool,
    ) -> Vec<&'a AuthorizationPolicy> {
        let all = [self.frontend_policies.as_slice(), &self.workload_policies].concat();
        with_action(&all, action, dry_run)
    }

    fn providers(&self) -> BTreeSet<&'a str> {
        let custom_policies = self.policies(AuthorizationAction::Custom, false);
        custom_policies.into_iter().map(provider).collect()
    }

    /// Builds the RBAC rules for the `CUSTOM` AuthorizationPolicies that use the `ext_authz` provider `name`. These are
    /// shadow (non-enforcing) rules that only mark the traffic that the provider must check. If the provider is
    /// unavailable, the rules deny that traffic instead.
    fn provider_rules(&self, name: &str, http: bool, is_available: bool) -> Rules {
        let all = self.policies(AuthorizationAction::Custom, false);
        let matching = all.into_iter().filter(|policy| provider(policy) == name);
        let rules =
            matching.flat_map(|policy| rbac_policies(self.view, &self.frontends, policy, http));
        let rules = rules
            .map(|(rule, policy)| (custom::policy_prefix(name) + &rule, policy))
            .collect();
        match is_available {
            true => Rules {
                action: Action::Deny,
                enforced: None,
                shadow: Some(rules),
                shadow_prefix: custom::SHADOW_STAT_PREFIX,
            },
            false => Rules::denying(rules),
        }
    }

    /// Returns the RBAC filters of the Services and waypoints, followed by those of the workload.
    fn rules(&self, http: bool) -> Vec<Rules> {
        let roles = |dry_run| roles::allowed(self.view, self.workload, self.number, http, dry_run);
        let mut all = self.rules_of(&self.frontend_policies, http, |_| None);
        all.extend(self.rules_of(&self.workload_policies, http, roles));
        all
    }

    /// Builds one filter for each action. `roles` returns what ServiceRoles allow, given whether the run is dry.
    fn rules_of(
        &self,
        policies: &[&AuthorizationPolicy],
        http: bool,
        roles: impl Fn(bool) -> Option<Policies>,
    ) -> Vec<Rules> {
        let each = ACTIONS
            .into_iter()
            .map(|(istio_action, action, shadow_prefix)| {
                let make = |dry_run: bool| {
                    let mut all = match action {
                        Action::Allow => roles(dry_run),
                        _ => None,
                    };
                    for policy in with_action(policies, istio_action, dry_run) {
                        // An `ALLOW` policy without rules denies everything. An empty map of RBAC policies expresses that,
                        // so create the map even if no rules are added to it.
                        all.get_or_insert_default().extend(rbac_policies(
                            self.view,
                            &self.frontends,
                            policy,
                            http,
                        ));
                    }
                    all
                };
                Rules {
                    action,
                    enforced: make(false),
                    shadow: make(true),
                    shadow_prefix,
                }
            });
        each.filter(|rules| rules.enforced.is_some() || rules.shadow.is_some())
            .collect()
    }
}
