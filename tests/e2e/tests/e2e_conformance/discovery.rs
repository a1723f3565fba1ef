//! Conformance cases for aggregated and legacy discovery.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{Objects, expect_fields, find_item, items, text, wait_until, with};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "AggregatedDiscovery should support raw aggregated discovery endpoint Accept headers",
        |scene| built_in(scene, AGGREGATED),
    ),
    (
        "AggregatedDiscovery should support aggregated discovery interface",
        |scene| built_in(scene, CLIENT_GO_ACCEPT),
    ),
    (
        "AggregatedDiscovery should support raw aggregated discovery request for CRDs",
        |scene| custom_resource(scene, AGGREGATED),
    ),
    (
        "AggregatedDiscovery should support aggregated discovery interface for CRDs",
        |scene| custom_resource(scene, CLIENT_GO_ACCEPT),
    ),
];

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// The `Accept` header of client-go's discovery client, which detects the format from the response's media type.
const CLIENT_GO_ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
    application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";

const RESOURCES: &str = "/v1/namespaces
admissionregistration.k8s.io/v1/validatingwebhookconfigurations
apiextensions.k8s.io/v1/customresourcedefinitions
apiregistration.k8s.io/v1/apiservices
apps/v1/deployments
authentication.k8s.io/v1/tokenreviews
authorization.k8s.io/v1/selfsubjectaccessreviews
autoscaling/v1/horizontalpodautoscalers
autoscaling/v2/horizontalpodautoscalers
batch/v1/jobs
certificates.k8s.io/v1/certificatesigningrequests
coordination.k8s.io/v1/leases
discovery.k8s.io/v1/endpointslices
events.k8s.io/v1/events
networking.k8s.io/v1/ingresses
node.k8s.io/v1/runtimeclasses
policy/v1/poddisruptionbudgets
scheduling.k8s.io/v1/priorityclasses
storage.k8s.io/v1/csinodes";

/// Returns `group/version/resource` for every usable resource. Like client-go, it skips stale versions and resources
/// without a kind.
fn discovered_resources(context: &CaseContext, accept: &str) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for root in ["/api", "/apis"] {
        let (media_type, bytes) =
            context
                .wire
                .bytes(&format!("GET {root}?timeout=32s"), accept, None)?;
        let has_parameter = |part: &str| media_type.split(';').any(|it| it.trim() == part);
        ensure!(
            AGGREGATED.split(';').all(has_parameter),
            "{root} has unexpected media type {media_type}"
        );
        let document: Value = serde_json::from_slice(&bytes)?;
        for group in items(&document["items"]) {
            let fresh = |version: &&Value| version["freshness"] != "Stale";
            for version in items(&group["versions"]).iter().filter(fresh) {
                let typed = items(&version["resources"])
                    .iter()
                    .filter(|it| it["responseKind"]["kind"].is_string());
                let group = text(&group["metadata"]["name"]);
                let version = text(&version["version"]);
                all.extend(typed.map(|it| format!("{group}/{version}/{}", text(&it["resource"]))));
            }
        }
    }
    Ok(all)
}

fn built_in(context: &CaseContext, accept: &str) -> Result<()> {
    let all = discovered_resources(context, accept)?;
    let missing: Vec<&str> = RESOURCES
        .lines()
        .filter(|it| !all.iter().any(|found| found == it))
        .collect();
    ensure!(missing.is_empty(), "discovery lacks {missing:?}");
    Ok(())
}

/// Creates a CRD in a group unique to the case, and returns the group.
pub fn create_crd(context: &CaseContext, kind: &str, spec: Value) -> Result<String> {
    let group = format!("{}.example.com", context.namespace);
    let singular = kind.to_lowercase();
    let names = json!({"plural": format!("{singular}s"), "singular": singular, "kind": kind, "listKind": format!("{kind}List")});
    let spec = with(
        spec,
        json!({"group": group, "scope": "Namespaced", "names": names}),
    );
    let crds = context.cluster_scoped("apiextensions.k8s.io/v1", "CustomResourceDefinition");
    crds.create(json!({"metadata": {"name": format!("{singular}s.{group}")}, "spec": spec}))?;
    Ok(group)
}

/// Tests that discovery lists a CRD's resource after the CRD is created, and stops listing it after the CRD is deleted.
/// The CRD's kind is lowercase, which is allowed.
fn custom_resource(context: &CaseContext, accept: &str) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let group = create_crd(
        context,
        "thing",
        json!({"versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}),
    )?;
    let resource_path = format!("{group}/v1/things");
    let wait_for_discovery = |expected: bool| {
        wait_until(
            &format!("presence of {resource_path} in discovery is {expected}"),
            &|| {
                ensure!(
                    discovered_resources(context, accept)?.contains(&resource_path) == expected,
                    "discovery has not been updated"
                );
                Ok(())
            },
        )
    };
    wait_for_discovery(true)?;

    let things = context
        .namespaced(&format!("{group}/v1"), "thing")
        .dynamic();
    let mut watch = things.watch_from_list("")?;
    things.create(json!({"metadata": {"name": "first"}, "anything": "goes"}))?;
    crate::objects::expect_event(&mut watch, "ADDED", &json!({"anything": "goes"}))?;
    context
        .cluster_scoped("apiextensions.k8s.io/v1", "CustomResourceDefinition")
        .delete(&format!("things.{group}"))?;
    wait_for_discovery(false)
}

/// Checks that non-aggregated discovery lists a resource in `/apis`, `/apis/GROUP` and `/apis/GROUP/VERSION`. Each
/// entry of `parts` is a subresource suffix such as `/status`, or an empty string for the resource itself.
pub fn expect_in_discovery(objects: &Objects, parts: &[&str]) -> Result<()> {
    let get = |path: &str| {
        objects
            .wire
            .request(&format!("GET /apis{path}"), crate::wire::JSON, None)
    };
    let (group, version) = objects
        .api_version
        .split_once('/')
        .context("apiVersion has no group")?;
    let version = json!({"version": version});
    find_item(
        &find_item(&get("")?["groups"], &json!({"name": group}))?["versions"],
        &version,
    )?;
    find_item(&get(&format!("/{group}"))?["versions"], &version)?;
    let resources = get(&format!("/{}", objects.api_version))?;
    expect_fields(
        &resources,
        &json!({"kind": "APIResourceList", "groupVersion": objects.api_version}),
    )?;
    for part in parts {
        find_item(
            &resources["resources"],
            &json!({"name": format!("{}{part}", objects.plural())}),
        )?;
    }
    Ok(())
}
