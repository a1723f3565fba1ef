//! Creates the application, the gateway and the load generators in the simulated cluster, and waits for their start.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use trireme_client::{ApplyOptions, Client};
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_model::istio::mesh_config;
use trireme_model::json::{items, text};
use trireme_model::quantity::Quantity;
use trireme_model::{kinds, meta, volumes};
use trireme_node_lifecycle::{SpecContainer, containers, resources};
use trireme_scenario::{
    GATEWAY_SERVICE, INJECT_LABEL, MESH_NAMESPACE, Profile, Source, SymptomKind, WEBHOOK_KINDS,
    pod_spec_pointer,
};

use super::network::Sandbox;
use super::topology::{LOAD_NODE, node_addresses};
use super::{World, idle, load, sidecar, unused};
use crate::scenarios::driver::Driver;
use crate::scenarios::load::LOAD_LABEL;
use crate::scenarios::readiness::{self, BEFORE_FAULTS, Shortfall};
use crate::scenarios::{api, pods};

/// The time in which the controllers act on the objects of one stage, for example by creating ServiceAccounts.
const STAGE_PAUSE: Duration = Duration::from_secs(1);
/// Marks the nodes of the manifests, so that DaemonSets skip the node of the load.
const WORKER_LABEL: &str = "simulation.trireme.io/worker";
/// The injection of faults must not depend on a webhook that one of them has taken down.
const WEBHOOK_CONDITION: &str = "request.resource.group != 'chaos-mesh.org' && !(request.resource.resource == 'nodes' && request.userInfo.username == 'simulation')";

/// The order in which objects are created.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Cluster,
    Configuration,
    /// These do not apply to the load generators, which come before them.
    Limits,
    Workloads,
    /// These are created when the workloads are ready.
    Running,
}

impl Stage {
    fn of(kind: &str, is_snapshot: bool) -> Stage {
        match kind {
            "Node" | "Namespace" => Stage::Cluster,
            // The pods of a live cluster can be older than its limits.
            "LimitRange" | "ResourceQuota" if is_snapshot => Stage::Running,
            "LimitRange" | "ResourceQuota" => Stage::Limits,
            "Pod" | "ReplicaSet" | "Deployment" | "StatefulSet" | "DaemonSet" => Stage::Workloads,
            "Job" | "CronJob" | "HorizontalPodAutoscaler" => Stage::Running,
            _ if WEBHOOK_KINDS.contains(&kind) => Stage::Running,
            _ => Stage::Configuration,
        }
    }
}

/// Returns false, after recording the reasons, if a workload does not start.
pub async fn deploy(world: &World, driver: &Driver) -> Result<bool> {
    let client = &driver.client;
    let job = &world.job;
    let mut mesh_config = client
        .get(kinds::CONFIG_MAP, MESH_NAMESPACE, mesh_config::CONFIG_MAP)
        .await?;
    sidecar::disable_access_logs(&mut mesh_config)?;
    client.update(kinds::CONFIG_MAP, &mesh_config).await?;

    let taints = json!([{"key": LOAD_LABEL, "effect": "NoSchedule"}]);
    apply(client, &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": LOAD_NODE}, "spec": {"taints": taints}})).await?;
    create_stage(world, client, Stage::Cluster).await?;
    create_stage(world, client, Stage::Configuration).await?;
    create_gateway(world, client).await?;
    let load_groups = load::groups(job)?;
    let scopes = sidecar::scopes(job, &load_groups);
    api::concurrently(scopes.iter().map(|scope| apply(client, scope))).await?;
    let load_pods = driver
        .create_load(load_groups.iter().map(|group| &group[0]))
        .await?;
    sleep(STAGE_PAUSE).await;
    create_stage(world, client, Stage::Limits).await?;
    create_stage(world, client, Stage::Workloads).await?;

    let mut shortfalls = driver.wait_for_start(&load_pods).await;
    if shortfalls.is_empty() {
        let has_deployment_status = unused::has_deployment_status(job);
        let with_status = job.manifests.workloads().filter(|workload| {
            has_deployment_status || meta::kind(workload.object) != "Deployment"
        });
        let maintenance = driver.maintenance(world);
        for workload in with_status {
            maintenance.wait_for_rollout(&workload).await?;
        }
        wait_for_applications(world).await;
        shortfalls = readiness::wait(job, &world.recorder, &[], job.stall_timeout()).await;
    }
    for shortfall in &shortfalls {
        record_failed_start(world, client, shortfall).await?;
    }

    if shortfalls.is_empty() {
        create_stage(world, client, Stage::Running).await?;
    }
    Ok(shortfalls.is_empty())
}

/// A pod without a probe is ready before its application listens.
async fn wait_for_applications(world: &World) {
    let is_starting = |sandbox: &Rc<Sandbox>| idle::is_starting(sandbox) && !sandbox.is_batch();
    let deadline = Instant::now() + world.job.stall_timeout();
    while world.network.sandboxes().iter().any(is_starting) && Instant::now() < deadline {
        sleep(api::POLL_INTERVAL).await;
    }
}

/// Fails if the simulated nodes cannot run any pod of a workload, which says nothing about its manifest.
async fn record_failed_start(world: &World, client: &Client, shortfall: &Shortfall) -> Result<()> {
    let message = shortfall
        .describe(client, &world.recorder, BEFORE_FAULTS)
        .await;
    let manifests = &world.job.manifests;
    let mut recorder = world.recorder.borrow_mut();
    let reason = recorder
        .timeline
        .unschedulable
        .get(&shortfall.id)
        .unwrap_or(&message);

    let has_priorities = manifests
        .of_kind("PriorityClass")
        .filter_map(api::decode::<PriorityClass>)
        .any(|class| class.value != Some(0));
    let lacks_nodes = [
        "affinity/selector",
        "missing required label",
        "is not running",
    ]
    .iter()
    .any(|phrase| reason.contains(phrase))
        || reason.contains("Insufficient") && !has_priorities;
    let is_scheduled = recorder
        .pods()
        .any(|pod| pod.belongs_to(&shortfall.id) && pod.is_scheduled());
    if lacks_nodes && !is_scheduled && !reason.contains("Volume") {
        bail!(
            "{message}\nCheck the pod's nodeSelector, affinity and resources.requests, or describe your nodes in the scenario."
        );
    }
    if manifests.workload(&shortfall.id).is_none() {
        bail!(message);
    }
    recorder
        .timeline
        .add_symptom(&shortfall.id, SymptomKind::NotStarted, &message);
    Ok(())
}

async fn create_stage(world: &World, client: &Client, stage: Stage) -> Result<()> {
    let manifests = &world.job.manifests;
    let is_snapshot = manifests.snapshot_of.is_some();
    let sources: Vec<&Source> = manifests
        .in_creation_order()
        .filter(|source| Stage::of(meta::kind(&source.object), is_snapshot) == stage)
        .collect();
    // Helm also creates the workloads of one kind concurrently.
    let batches = sources.chunk_by(|one, other| {
        stage == Stage::Workloads && meta::kind(&one.object) == meta::kind(&other.object)
    });
    for batch in batches {
        api::concurrently(batch.iter().map(async |source| {
            let location = || source.location.clone();
            let object = adapt(world, source.object.clone()).with_context(location)?;
            apply(client, &object).await.with_context(location)
        }))
        .await?;
    }
    sleep(STAGE_PAUSE).await;
    Ok(())
}

/// Returns an object of the manifests as the simulated cluster needs it.
fn adapt(world: &World, mut manifest: Value) -> Result<Value> {
    let object = &mut manifest;
    match meta::kind(object) {
        "Node" => {
            let name = meta::name(object).to_owned();
            object["status"]["addresses"] = json!([{"type": "InternalIP", "address": node_addresses(&world.job.manifests).get(&name)}]);
            meta::set_label(object, WORKER_LABEL, "true");
            meta::set_label(object, volumes::NODE_LABEL, &name);
        }
        // Chaos experiments inject the faults into pods.
        "Namespace" => meta::set_annotation(
            object,
            trireme_chaos::ENABLE_ANNOTATION,
            trireme_chaos::ENABLED,
        ),
        "ConfigMap" => sidecar::disable_access_logs(object)?,
        "ResourceQuota" => add_room_for_load(world, object),
        "DaemonSet" => {
            object["spec"]["template"]["spec"]["nodeSelector"][WORKER_LABEL] = "true".into()
        }
        kind if WEBHOOK_KINDS.contains(&kind) => connect_webhooks(world, object),
        _ if world.job.scenario.profile == Profile::Kubernetes => {
            if let Some(pod_spec) = object.pointer_mut(pod_spec_pointer(object)) {
                add_kubernetes_tolerations(pod_spec);
            }
        }
        _ => {}
    }
    Ok(manifest)
}

/// Does what Kubernetes' DefaultTolerationSeconds plugin would, so that Trireme's has nothing to add.
fn add_kubernetes_tolerations(pod_spec: &mut Value) {
    let seconds = |profile: Profile| profile.default_toleration().duration().as_secs();
    let is_running_pod = !pod_spec["nodeName"].is_null();
    let mut tolerations = items(&pod_spec["tolerations"]).to_vec();
    for key in [
        "node.kubernetes.io/not-ready",
        "node.kubernetes.io/unreachable",
    ] {
        let default = |profile| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds(profile)});
        tolerations
            .retain(|toleration| !is_running_pod || *toleration != default(Profile::Trireme));

        if !tolerations.iter().any(|toleration| {
            ["", key].contains(&text(toleration, "key"))
                && ["", "NoExecute"].contains(&text(toleration, "effect"))
        }) {
            tolerations.push(default(Profile::Kubernetes));
        }
    }
    pod_spec["tolerations"] = tolerations.into();
}

/// Raises a quota by what the load generators in its namespace use.
fn add_room_for_load(world: &World, quota: &mut Value) {
    let scopes = items(&quota["spec"]["scopes"]);
    if quota["spec"]["scopeSelector"].is_object()
        || scopes
            .iter()
            .any(|scope| scope != "NotTerminating" && scope != "NotBestEffort")
    {
        return;
    }

    let recorder = world.recorder.borrow();
    let namespace = meta::namespace(quota).to_owned();
    let load_pods = recorder
        .pods()
        .map(|pod| &pod.object)
        .filter(|pod| pods::node(pod) == Some(LOAD_NODE) && pods::namespace(pod) == namespace);
    for pod in load_pods {
        for (name, limit) in meta::map_mut(&mut quota["spec"]["hard"]) {
            if let Ok(hard) = Quantity::parse(limit.to_string().trim_matches('"')) {
                let used = quota_usage(pod, name).into_iter();
                *limit = used.fold(hard, Quantity::add).to_string().into();
            }
        }
    }
}

/// Returns the amounts that a pod and its containers use of the quota's resource with this name.
fn quota_usage(pod: &Pod, name: &str) -> Vec<Quantity> {
    if matches!(name, "pods" | "count/pods") {
        return vec![Quantity::from_milli(1000)];
    }
    let usage = |entry: &SpecContainer| {
        let requirements = entry.container.resources.as_ref();
        match name.split_once('.').unwrap_or(("requests", name)) {
            ("requests", resource) => resources::request(requirements, resource),
            ("limits", resource) => resources::limit(requirements, resource),
            _ => None,
        }
    };
    containers(pod).iter().filter_map(usage).collect()
}

/// Keeps only the webhooks that simulated pods serve, so that the API server never calls a real address.
fn connect_webhooks(world: &World, configuration: &mut Value) {
    let mut webhooks = items(&configuration["webhooks"]).to_vec();
    webhooks.retain(|webhook| {
        serde_json::from_value(webhook.clone())
            .is_ok_and(|webhook| !world.job.manifests.webhook_backends(&webhook).is_empty())
    });
    for webhook in &mut webhooks {
        webhook["clientConfig"]["caBundle"] = BASE64_STANDARD
            .encode(&world.credentials.certificate_pem)
            .into();
        let mut conditions = items(&webhook["matchConditions"]).to_vec();
        conditions
            .push(json!({"name": "simulation.trireme.io/faults", "expression": WEBHOOK_CONDITION}));
        webhook["matchConditions"] = conditions.into();
    }
    configuration["webhooks"] = webhooks.into();
}

/// Runs the real gateway proxy next to the load, because the gateway's own availability is not under test.
async fn create_gateway(world: &World, client: &Client) -> Result<()> {
    let entry_points = world.job.manifests.entry_points.values();
    let numbers: BTreeSet<u16> = entry_points.map(|entry| entry.port).collect();
    if numbers.is_empty() {
        return Ok(());
    }

    let account = format!("{GATEWAY_SERVICE}-service-account");
    let labels =
        json!({"istio": "ingressgateway", "istio-locality": "load", INJECT_LABEL: "false"});
    let metadata =
        |name: &str| json!({"name": name, "namespace": MESH_NAMESPACE, "labels": labels});
    let ports: Value = numbers
        .into_iter()
        .map(|port| json!({"name": format!("http-{port}"), "port": port, "targetPort": port}))
        .collect();
    let pod_spec = json!({"nodeName": LOAD_NODE, "serviceAccountName": account, "containers": [{"name": PROXY_CONTAINER, "image": "proxy"}]});
    for object in [
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata(&account)}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata(GATEWAY_SERVICE), "spec": {"selector": labels, "ports": ports}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata("scenario-gateway"), "spec": pod_spec}),
    ] {
        apply(client, &object)
            .await
            .context("failed to create the gateway")?;
    }
    Ok(())
}

async fn apply(client: &Client, object: &Value) -> Result<()> {
    let kind = api::kind_of(object)?;
    match client.create(&kind, meta::namespace(object), object).await {
        // The provisioner of the built-in class cannot be changed.
        Err(error) if error.is_already_exists() && kind == *kinds::STORAGE_CLASS => {
            client
                .delete(&kind, "", meta::name(object), &Default::default())
                .await?;
            client.create(&kind, "", object).await?
        }
        Err(error) if error.is_already_exists() => {
            let options = ApplyOptions {
                force: true,
                ..Default::default()
            };
            client.apply(&kind, object, &options).await?
        }
        result => result?,
    };
    Ok(())
}
