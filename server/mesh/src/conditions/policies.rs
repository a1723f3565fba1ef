//! Analyzes security policies and Telemetry resources for references to missing workloads, services, roles, providers
//! and JWKS.

use trireme_model::istio::v1alpha1_security::{Policy, ServiceRole};
use trireme_model::istio::{AuthorizationPolicy, JwtRule, Targeted, Telemetry};
use trireme_reconcile::ObjectKey;

use super::gateways::check_selector;
use super::{Concern, Finding, Findings};
use crate::authorization::{self, roles};
use crate::gateway::api::ManagedGateway;
use crate::mesh::Mesh;
use crate::mesh_config::{BUILT_IN_METRICS, BUILT_IN_TRACING, Provider};
use crate::policy_gap::{self, Gap};
use crate::provider::ProviderService;
use crate::service::Origin;
use crate::telemetry::is_workload_scoped;
use crate::view::{Pod, Typed, View, in_namespace, selects};
use crate::workload_port::target_matches;
use crate::{access_log, jwks, validate, waypoint};

pub fn policy_kind(key: &ObjectKey) -> &'static str {
    if key.namespace.is_empty() {
        "MeshPolicy"
    } else {
        "Policy"
    }
}

pub(super) fn each<T>(
    kind: &'static str,
    objects: &Typed<T>,
    check: impl Fn(&T, &mut Findings<'_>),
) -> Vec<Finding> {
    let mut all = Vec::new();
    for (key, object) in objects {
        let mut found = Findings::of(kind, key);
        check(object, &mut found);
        all.append(&mut found.found);
    }
    all
}

pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let view = mesh.view();
    let all = [
        gaps(view),
        each(
            "AuthorizationPolicy",
            &view.authorization_policies,
            |policy, found| authorization_policy(mesh, policy, found),
        ),
        each(
            "RequestAuthentication",
            &view.request_authentications,
            |authentication, found| {
                targets(mesh, &authentication.spec, true, found);
                authentication
                    .spec
                    .jwt_rules
                    .iter()
                    .for_each(|rule| issuer(view, rule, found));
            },
        ),
        each("Telemetry", &view.telemetries, |object, found| {
            telemetry(mesh, object, found)
        }),
        each("Policy", &view.authentication_policies, |object, found| {
            policy(view, object, found)
        }),
        each("ServiceRole", &view.roles, |object, found| {
            role(view, object, found)
        }),
        each(
            "ServiceRoleBinding",
            &view.role_bindings,
            |binding, found| {
                let name = &binding.spec.role_ref.name;
                if !view
                    .roles
                    .contains_key(&ObjectKey::new(binding.namespace(), name))
                {
                    found.missing("ServiceRole", name);
                }
            },
        ),
        each("ClusterRbacConfig", &view.rbac_configs, |config, found| {
            for target in config.spec.inclusion.iter().chain(&config.spec.exclusion) {
                for host in target
                    .services
                    .iter()
                    .filter(|host| view.registry.for_host(host).is_empty())
                {
                    found.missing("service (fully qualified name)", host);
                }
                for name in target
                    .namespaces
                    .iter()
                    .filter(|name| !view.namespaces.contains_key(*name))
                {
                    found.missing("namespace", name);
                }
            }
        }),
    ];
    all.concat()
}

/// Reports a problem if a policy's workload selector or `targetRefs` match nothing. If `mesh_wide_in_root` is true, the
/// selector of a policy in the Istio root namespace is matched against pods in all namespaces.
fn targets(mesh: &Mesh, spec: &impl Targeted, mesh_wide_in_root: bool, found: &mut Findings<'_>) {
    let view = mesh.view();
    let key = found.key;
    let mesh_wide = mesh_wide_in_root && key.namespace == view.mesh.root_namespace;
    if let Some(labels) = spec.labels() {
        check_selector(mesh, labels, (!mesh_wide).then_some(&key.namespace), found);
    }
    for target in spec.targets() {
        let target_key = ObjectKey::new(&key.namespace, &target.name);
        match target.kind.as_str() {
            "Service" => service_target(view, &target_key, found),
            "Gateway" => gateway_target(view, &target_key, found),
            _ => {}
        }
    }
}

fn service_target(view: &View, key: &ObjectKey, found: &mut Findings<'_>) {
    let Some(service) = view.registry.for_source(Origin::Kubernetes, key).first() else {
        return found.missing("Service", &key.name);
    };
    let lacks_proxy =
        |pod: &Pod| !pod.sidecar && !pod.gateway && selects(&service.selector, &pod.labels);
    if service.selector.is_empty() || in_namespace(&view.pods, &key.namespace).any(lacks_proxy) {
        let message = format!(
            "This policy is not enforced for the endpoints of Service {} that it does not select, or that are outside the mesh",
            key.name
        );
        found.add(Concern::Limited, "", "EndpointsOutsideMesh", message);
    }
}

fn gateway_target(view: &View, key: &ObjectKey, found: &mut Findings<'_>) {
    let is_waypoint = || found.kind != "Telemetry" && waypoint::is_used(view, key);
    if ManagedGateway::lookup(view, key).is_none() && !is_waypoint() {
        found.missing("Gateway with proxies, or waypoint in use", &key.name);
    }
}

fn gaps(view: &View) -> Vec<Finding> {
    let finding = |gap: Gap| Finding {
        kind: gap.policy_kind,
        key: gap.policy,
        concern: Concern::Limited,
        code: "",
        reason: gap.reason,
        message: format!("This policy is not enforced for {}", gap.description),
    };
    policy_gap::find(view).into_iter().map(finding).collect()
}

/// Checks that the MeshConfig extension provider `name` exists and is reachable. The `uses_grpc` callback returns
/// whether the provider is called over gRPC, or `None` if it is not the type of provider that the caller needs.
fn provider(
    view: &View,
    name: &str,
    uses_grpc: fn(&Provider) -> Option<bool>,
    effect: &str,
    found: &mut Findings<'_>,
) {
    let resolved = view.mesh.provider(name).and_then(|provider| {
        Some((
            uses_grpc(provider)?,
            provider.service()?,
            ProviderService::of(view, provider),
        ))
    });
    let message = match resolved {
        None => "is not listed in the extensionProviders of ConfigMap istio-system/istio, or has the wrong type".to_owned(),
        Some((_, (host, port), None)) => format!("refers to {host}:{port}, which no Service or ServiceEntry defines"),
        Some((true, (host, port), Some(provider_service))) if !provider_service.supports_grpc() => format!("refers to {host}:{port}, but that port must be named grpc or http2"),
        Some(_) => return,
    };
    found.add(
        Concern::Unresolved,
        "",
        "ProviderNotFound",
        format!("Provider {name:?} {message}: {effect}"),
    );
}

fn authorization_policy(mesh: &Mesh, object: &AuthorizationPolicy, found: &mut Findings<'_>) {
    let view = mesh.view();
    let spec = &object.spec;
    targets(mesh, spec, true, found);
    if !view.issues_identities() && authorization::needs_identities(spec) {
        let message = "Workload certificates are not being issued yet, so no client matches the identities in this policy";
        found.add(
            Concern::Limited,
            "",
            "IdentitiesNotIssued",
            message.to_owned(),
        );
    }

    if let Some(reference) = &spec.provider {
        let uses_grpc = |provider: &Provider| {
            provider
                .authorizer()
                .map(|_| provider.envoy_ext_authz_grpc.is_some())
        };
        provider(
            view,
            &reference.name,
            uses_grpc,
            "requests that match the rules are denied",
            found,
        );
    }

    let sources = || {
        spec.rules
            .iter()
            .flat_map(|rule| &rule.from)
            .filter_map(|from| from.source.as_ref())
    };
    for name in sources().flat_map(|source| source.namespaces.iter().chain(&source.not_namespaces))
    {
        if !name.contains('*') && !view.namespaces.contains_key(name) {
            found.missing("namespace", name);
        }
    }

    let needs_tokens = sources()
        .any(|source| source.request_principals.len() + source.not_request_principals.len() > 0)
        || spec
            .rules
            .iter()
            .flat_map(|rule| &rule.when)
            .any(|condition| condition.key.starts_with("request.auth."));
    let root = view.mesh.root_namespace.as_str();
    let policy_namespace = object.namespace();
    let mut authentications = view
        .request_authentications
        .keys()
        .chain(view.authentication_policies.keys());
    if needs_tokens
        && !authentications.any(|authentication| {
            policy_namespace == root
                || [root, policy_namespace, ""].contains(&authentication.namespace.as_str())
        })
    {
        let message = "The policy has rules that match JWT claims, but no RequestAuthentication applies to its workloads, so \
             no request has a validated token";
        found.add(
            Concern::Unresolved,
            "",
            "NoRequestAuthentication",
            message.to_owned(),
        );
    }
}

fn issuer(view: &View, rule: &JwtRule, found: &mut Findings<'_>) {
    let name = &rule.issuer;
    let error = match jwks::url(rule) {
        None => "jwks contains no key of type RSA, EC, OKP or oct".to_owned(),
        Some(url) => match jwks::fetched(view, &url).filter(|cached| !cached.error.is_empty()) {
            Some(fetched) => format!("{url}: {}", fetched.error),
            None => return,
        },
    };
    if jwks::usable_jwks(view, rule).is_none() {
        found.add(
            Concern::Unresolved,
            "",
            "KeysUnknown",
            format!("All tokens from issuer {name:?} are rejected: {error}"),
        );
    } else if rule.jwks.is_empty() {
        found.add(
            Concern::Limited,
            "",
            "KeysOutdated",
            format!("Using the last fetched JWKS of issuer {name:?}: {error}"),
        );
    }
}

fn telemetry(mesh: &Mesh, object: &Telemetry, found: &mut Findings<'_>) {
    let view = mesh.view();
    let spec = &object.spec;
    targets(mesh, spec, false, found);
    for gateway in policy_gap::shared_gateways(view, object.namespace(), spec) {
        let message = format!("This policy has no effect on {gateway}");
        found.add(Concern::Limited, "", "SharedGateway", message);
    }
    for reference in spec
        .tracing
        .iter()
        .flat_map(|tracing| &tracing.providers)
        .filter(|reference| reference.name != BUILT_IN_TRACING)
    {
        let uses_grpc = |provider: &Provider| {
            provider
                .opentelemetry
                .as_ref()
                .map(|collector| collector.http.is_none())
        };
        provider(
            view,
            &reference.name,
            uses_grpc,
            "tracing is disabled",
            found,
        );
    }

    for reference in spec
        .access_logging
        .iter()
        .flat_map(|logging| &logging.providers)
    {
        match access_log::for_provider(&view.mesh, &reference.name)
            .map(|log| validate::check_access_log(&log))
        {
            None => found.missing("access log provider (envoyFileAccessLog)", &reference.name),
            Some(Err(message)) => found.rejected(format!(
                "The access log of provider {:?} is omitted: {message}",
                reference.name
            )),
            Some(Ok(())) => {}
        }
    }

    for reference in spec
        .metrics
        .iter()
        .flat_map(|metrics| &metrics.providers)
        .filter(|reference| reference.name != BUILT_IN_METRICS)
    {
        found.missing(
            "metrics provider (only prometheus is supported)",
            &reference.name,
        );
    }

    let older = in_namespace(&view.telemetries, object.namespace())
        .filter(|other| other.creation_order() < object.creation_order());
    for other in older.filter(|other| {
        other.spec.labels() == spec.labels() && other.spec.targets() == spec.targets()
    }) {
        let code = if is_workload_scoped(object) {
            "IST0159"
        } else {
            "IST0160"
        };
        let message = format!(
            "The older Telemetry {} selects the same workloads and takes precedence; merge the two resources",
            other.name()
        );
        found.add(Concern::Conflict, code, "ConflictingTelemetries", message);
    }
}

fn policy(view: &View, object: &Policy, found: &mut Findings<'_>) {
    found.kind = policy_kind(found.key);
    for origin in &object.spec.origins {
        issuer(view, &origin.jwt.rule(), found);
    }
    let namespace = object.namespace();
    for target in &object.spec.targets {
        let services = view
            .registry
            .for_source(Origin::Kubernetes, &ObjectKey::new(namespace, &target.name));
        let ports = services
            .iter()
            .flat_map(|service| service.ports.iter().map(move |port| (service, port)));
        let ports: Vec<_> = ports
            .filter(|(service, port)| target_matches(target, service, port))
            .collect();
        if ports.len() < target.ports.len().max(1) {
            found.missing("service or port", &target.name);
        }

        for other in in_namespace(&view.authentication_policies, namespace)
            .filter(|other| other.creation_order() < object.creation_order())
        {
            if other.spec.targets.iter().any(|other_target| {
                ports
                    .iter()
                    .any(|(service, port)| target_matches(other_target, service, port))
            }) {
                let message = format!(
                    "The older Policy {} also targets {} and takes precedence",
                    other.name(),
                    target.name
                );
                found.add(Concern::Conflict, "", "ConflictingPolicies", message);
            }
        }
    }
}

fn role(view: &View, object: &ServiceRole, found: &mut Findings<'_>) {
    for rule in &object.spec.rules {
        let all = view.registry.all().flat_map(|(_, services)| services);
        let matched: Vec<_> = all
            .filter(|service| {
                service.namespace == object.namespace()
                    && roles::matches_any(&rule.services, &service.host)
            })
            .collect();
        let names = rule.services.join(", ");
        if matched.is_empty() {
            found.missing("service (fully qualified, in this namespace)", &names);
        } else if !matched
            .iter()
            .any(|service| roles::is_enabled(view, service))
        {
            let message = format!(
                "This role has no effect because no ClusterRbacConfig enables RBAC for {names}"
            );
            found.add(Concern::Limited, "", "RolesOff", message);
        }
    }
}
