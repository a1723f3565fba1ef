//! Finds the parts of an Istio object that proxies would reject. The xDS configuration for each part is generated and
//! parsed in isolation. This module only reports those parts; the `validate` module removes them from the configuration
//! that proxies receive.

use std::sync::Arc;

use trireme_model::istio::{
    AuthorizationAction, AuthorizationPolicy, DestinationRule, ServerTlsSettings, VirtualService,
};
use trireme_proxy_xds::parse;

use super::policies::each;
use super::{Concern, Finding, Findings};
use crate::mesh::{Mesh, client};
use crate::policy_target::Frontends;
use crate::route::{Context, translate};
use crate::scope::Scope;
use crate::view::{Typed, View};
use crate::workload::Workload;
use crate::{authorization, cluster, host, server_tls, validate};

fn rejection_findings<T>(
    mesh: &Mesh,
    kind: &'static str,
    objects: &Typed<T>,
    find: impl Fn(&T) -> Vec<String>,
) -> Vec<Finding> {
    each(kind, objects, |object, found| {
        for error in mesh.rejections(kind, found.key, || find(object)) {
            found.rejected(error);
        }
    })
}

/// Runs `check` on each item of the list `spec.<field>`, and returns a message for each item that fails. `effect` is
/// the text that states the consequence of the failure.
fn items<T>(
    field: &str,
    all: &[T],
    effect: &str,
    check: impl Fn(&T) -> validate::ValidationResult,
) -> Vec<String> {
    let mut messages = Vec::new();
    for (index, item) in all.iter().enumerate() {
        if let Err(error) = check(item) {
            messages.push(format!("spec.{field}[{index}] {effect}: {error}"));
        }
    }
    messages
}

pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let view = mesh.view();
    let tls = |settings: Option<&ServerTlsSettings>| {
        validate::check_socket(
            settings.and_then(|settings| server_tls::downstream(view, settings, true)),
        )
    };
    let all = [
        rejection_findings(mesh, "VirtualService", &view.virtual_services, |object| {
            routes(view, object)
        }),
        rejection_findings(mesh, "Gateway", &view.gateways, |gateway| {
            items("servers", &gateway.spec.servers, "is disabled", |server| {
                tls(server.tls.as_ref())
            })
        }),
        rejection_findings(mesh, "Sidecar", &view.sidecars, |sidecar| {
            items(
                "ingress",
                &sidecar.spec.ingress,
                "is disabled",
                |listener| tls(listener.tls.as_ref()),
            )
        }),
        rejection_findings(mesh, "EnvoyFilter", &view.envoy_filters, |filter| {
            items(
                "configPatches",
                &filter.spec.config_patches,
                "is omitted",
                validate::check_patch,
            )
        }),
        rejection_findings(
            mesh,
            "AuthorizationPolicy",
            &view.authorization_policies,
            |policy| rules(view, policy),
        ),
        each("DestinationRule", &view.destination_rules, |rule, found| {
            clusters(mesh, rule, found)
        }),
    ];
    let mut all = all.concat();
    for ((kind, key), errors) in &view.admission_errors {
        let mut found = Findings::of(kind.kind(), key);
        for error in errors {
            let message = format!(
                "This stored object stays in use, but a new one would be rejected: {error}"
            );
            found.add(Concern::Limited, "", "NoLongerAccepted", message);
        }
        all.append(&mut found.found);
    }
    all
}

fn routes(view: &View, object: &VirtualService) -> Vec<String> {
    Context::isolated(view, |context| {
        items("http", &object.spec.http, "is omitted", |http| {
            let matches = http
                .r#match
                .iter()
                .map(Some)
                .chain(http.r#match.is_empty().then_some(None));
            let mut generated =
                matches.filter_map(|matched| translate("", object.name(), http, matched, context));
            generated.try_for_each(|route| validate::check_route(&route))
        })
    })
}

fn rules(view: &View, object: &AuthorizationPolicy) -> Vec<String> {
    let effect = match object.spec.action {
        AuthorizationAction::Allow | AuthorizationAction::Audit => "matches no requests",
        AuthorizationAction::Deny | AuthorizationAction::Custom => "matches all requests",
    };
    let rejected = authorization::rbac_policies(view, &Frontends::default(), object, true)
        .into_iter()
        .filter_map(|(name, policy)| {
            let (_, index) = authorization::origin(&name)?;
            Some(format!(
                "spec.rules[{index}] {effect}: {}",
                validate::check_policy(&policy).err()?
            ))
        });
    rejected.collect()
}

/// Validates a DestinationRule's clusters. Each cluster is a separate xDS resource, so a rejected one does not block
/// the others.
fn clusters(mesh: &Mesh, object: &DestinationRule, found: &mut Findings<'_>) {
    let view = mesh.view();
    let namespace = object.namespace();
    let Some(service) = view
        .registry
        .visible(&host::resolve(&object.spec.host, namespace), namespace)
    else {
        return;
    };

    let find = || {
        let selector = object.spec.workload_selector.clone().unwrap_or_default();
        let workload = Workload::router(namespace, selector.match_labels);
        let rule = mesh.rules().find(
            service,
            namespace,
            &workload.labels,
            &view.mesh.root_namespace,
        );
        let scope = Scope {
            services: Arc::new([(service.host.clone(), service.clone())].into()),
            rules: rule
                .into_iter()
                .map(|rule| (service.host.clone(), rule.clone()))
                .collect(),
            ..Scope::empty()
        };
        let generated = cluster::outbound(view, &scope, client(&workload));
        let rejected = generated
            .iter()
            .filter_map(|resource| validate::summarize(parse::resource(&resource.body)).err());
        rejected
            .map(|error| {
                format!(
                    "Running proxies keep their previous configuration for {}, and new proxies cannot reach that host: {error}",
                    service.host
                )
            })
            .collect()
    };
    for error in mesh.rejections(found.kind, found.key, find) {
        found.rejected(error);
    }
}
