//! The changes that an object needs before it can be stored in another cluster.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::{cluster_dns, import_hold, local_path_provisioner, meta};

use crate::change::Change;
use crate::object::{built_in_kind, group, has_finished, is_custom_resource, items, remove_fields};

/// The kinds that can have the import hold. Controllers precede their dependents.
pub const HELD_KINDS: [&Kind; 12] = [
    kinds::IP_ADDRESS_POOL,
    kinds::KUBERNETES_GATEWAY,
    kinds::SERVICE,
    kinds::DEPLOYMENT,
    kinds::STATEFUL_SET,
    kinds::DAEMON_SET,
    kinds::CRON_JOB,
    kinds::REPLICATION_CONTROLLER,
    kinds::REPLICA_SET,
    kinds::CONTROLLER_REVISION,
    kinds::JOB,
    kinds::POD,
];

/// The metadata that is not written with the object. Owner references follow when the owners exist, because the garbage
/// collector would delete the object before that.
const REMOVED_METADATA: [&str; 5] = [
    "resourceVersion",
    "selfLink",
    "ownerReferences",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
];
/// The annotation that marks a PersistentVolumeClaim as bound.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const LOAD_BALANCER_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

/// Removes the fields that are valid only in the source, and puts workloads on hold.
///
/// Returns the changes that the user should know about.
pub fn prepare(object: &mut Value) -> Vec<Change> {
    let mut changes = Vec::new();
    match built_in_kind(object) {
        "Pod" => changes.extend(prepare_pod(object)),
        "Job" if !has_finished(object) => changes.push(prepare_unfinished_job(object)),
        "StatefulSet" if deletes_claims(object) => changes.push(Change::SharedVolumesAtRisk),
        "Secret" if object["type"] == "kubernetes.io/service-account-token" => {
            changes.push(remove_token(object))
        }
        "Secret" if object["type"] == "etcd.k3s.cattle.io/s3-config-secret" => {
            changes.push(Change::BackupSettingsIgnored)
        }
        "Service" if is_load_balancer(object) => {
            changes.push(detach_load_balancer(object));
            changes.extend(move_source_ranges(object));
            changes.extend(lost_exposure(object));
        }
        "ConfigMap" if cluster_dns::is_configuration(object) => changes.push(Change::BuiltInDns),
        "ConfigMap" if local_path_provisioner::is_configuration(object) => {
            changes.push(Change::ProvisionerDirectories)
        }
        "StorageClass" if object["provisioner"] == local_path_provisioner::NAME => {
            changes.push(Change::BuiltInProvisioner)
        }
        "PersistentVolume" => changes.extend(prepare_volume(object)),
        "PersistentVolumeClaim" => changes.extend(prepare_claim(object)),
        "VolumeSnapshotContent" if object["spec"]["deletionPolicy"] == "Delete" => {
            object["spec"]["deletionPolicy"] = json!("Retain");
            changes.push(Change::SnapshotRetained);
        }
        _ if group(object) == "metallb.io" && meta::kind(object) == "IPAddressPool" => {
            changes.push(Change::SharedAddressPool)
        }
        _ => {}
    }

    if meta::deletion_timestamp(object).is_some() {
        changes.push(Change::DeletionCancelled);
    }
    if needs_hold(object) {
        meta::set_annotation(object, import_hold::ANNOTATION, import_hold::IMPORTED);
        changes.push(Change::Held);
    }
    remove_fields(object, "/metadata", &REMOVED_METADATA);
    remove_observed_status(object);
    changes
}

/// Keeps a Service restricted. ServiceLB and cloud providers read the annotation if the field is empty.
fn move_source_ranges(service: &mut Value) -> Option<Change> {
    let list = meta::annotation(
        service,
        "service.beta.kubernetes.io/load-balancer-source-ranges",
    )?;
    let ranges: Vec<&str> = list
        .split(',')
        .map(str::trim)
        .filter(|range| !range.is_empty())
        .collect();
    if ranges.is_empty() || !items(&service["spec"]["loadBalancerSourceRanges"]).is_empty() {
        return None;
    }
    service["spec"]["loadBalancerSourceRanges"] = json!(ranges);
    Some(Change::SourceRangesMoved)
}

/// Returns the ways in which a LoadBalancer Service is exposed differently than by k3s's ServiceLB.
fn lost_exposure(service: &Value) -> impl Iterator<Item = Change> + use<> {
    let has_pool = meta::label(service, "svccontroller.k3s.cattle.io/lbpool").is_some();
    let mut ports = items(&service["spec"]["ports"]).iter();
    let has_gateway_port = ports.any(|port| port["port"] == 80 || port["port"] == 443);
    let pool = has_pool.then_some(Change::NodePoolIgnored);
    pool.into_iter()
        .chain(has_gateway_port.then_some(Change::GatewayPortsTaken))
}

fn deletes_claims(stateful_set: &Value) -> bool {
    let policy = &stateful_set["spec"]["persistentVolumeClaimRetentionPolicy"];
    policy["whenScaled"] == "Delete" || policy["whenDeleted"] == "Delete"
}

fn needs_hold(object: &Value) -> bool {
    match built_in_kind(object) {
        "Service" => is_load_balancer(object),
        "Job" => !has_finished(object),
        // A revision only inherits the annotation from a held workload.
        "ControllerRevision" => false,
        _ => HELD_KINDS
            .iter()
            .any(|held| held.is_named_by(meta::api_version(object), meta::kind(object))),
    }
}

/// Removes the status that the target's controllers observe again, and keeps the status that records history.
fn remove_observed_status(object: &mut Value) {
    match built_in_kind(object) {
        _ if is_custom_resource(object) => {}
        "CustomResourceDefinition" | "Job" | "CronJob" => {}
        "Pod" if has_finished(object) => {}
        "PersistentVolume" if is_released(object) => {}
        "Deployment" | "DaemonSet" | "StatefulSet" => {
            if let Some(Value::Object(status)) = object.get_mut("status") {
                status.retain(|field, _| {
                    matches!(field.as_str(), "collisionCount" | "currentRevision")
                });
            }
        }
        _ => remove_fields(object, "", &["status"]),
    }
}

fn prepare_pod(pod: &mut Value) -> Vec<Change> {
    let mut changes = Vec::new();
    if meta::controller_of(pod).is_some() {
        remove_fields(pod, "/spec", &["nodeName"]);
        changes.push(Change::PodKeepsRevision);
    }
    if pod.pointer("/spec/ephemeralContainers/0").is_some() {
        remove_fields(pod, "/spec", &["ephemeralContainers"]);
        remove_fields(pod, "/status", &["ephemeralContainerStatuses"]);
        changes.push(Change::EphemeralContainersRemoved);
    }
    if meta::annotation(pod, "sidecar.istio.io/status").is_some() && !has_finished(pod) {
        changes.push(Change::SourceSidecar);
    }
    changes
}

/// Keeps the progress of a Job, and removes what refers to its pods in the source.
fn prepare_unfinished_job(job: &mut Value) -> Change {
    for counter in ["succeeded", "failed"] {
        let counted = job
            .pointer(&format!("/status/{counter}"))
            .and_then(Value::as_u64);
        let uncounted = job
            .pointer(&format!("/status/uncountedTerminatedPods/{counter}"))
            .map_or(0, |uids| items(uids).len() as u64);
        if uncounted > 0 {
            job["status"][counter] = counted.unwrap_or(0).saturating_add(uncounted).into();
        }
    }

    let has_pods = |counter: &str| job["status"][counter].as_u64() > Some(0);
    let is_draining_queue =
        job["spec"]["completions"].is_null() && has_pods("succeeded") && has_pods("active");
    let pod_fields = [
        "active",
        "ready",
        "terminating",
        "uncountedTerminatedPods",
        "startTime",
    ];
    remove_fields(job, "/status", &pod_fields);

    if is_draining_queue {
        remove_fields(job, "/status", &["succeeded"]);
        return Change::WorkQueueRestarts;
    }
    Change::JobResumes
}

/// Removes the source's credentials from a service account token Secret, so that the target fills in its own.
fn remove_token(secret: &mut Value) -> Change {
    remove_fields(secret, "/data", &["token", "ca.crt"]);
    remove_fields(
        secret,
        "/metadata/annotations",
        &["kubernetes.io/service-account.uid"],
    );
    Change::NewToken
}

fn is_load_balancer(service: &Value) -> bool {
    service["spec"]["type"] == "LoadBalancer"
}

/// Removes the finalizer of the source's load balancer, which would block the deletion of the Service forever.
fn detach_load_balancer(service: &mut Value) -> Change {
    let mut finalizers = meta::finalizers(service);
    finalizers.retain(|finalizer| finalizer != LOAD_BALANCER_FINALIZER);
    meta::set_finalizers(service, &finalizers);
    Change::NewLoadBalancer
}

/// Lets the target bind a claim to its volume again.
fn prepare_claim(claim: &mut Value) -> Option<Change> {
    remove_fields(claim, "/metadata/annotations", &[BIND_COMPLETED]);
    let spec = &claim["spec"];
    let awaits_class = spec["storageClassName"].is_null() && spec["volumeName"].is_null();
    awaits_class.then_some(Change::DefaultStorageClass)
}

fn is_released(volume: &Value) -> bool {
    let phase = &volume["status"]["phase"];
    phase == "Released" || phase == "Failed"
}

/// Lets the target bind a volume to its claim again, and prevents the target from deleting the volume's data.
fn prepare_volume(volume: &mut Value) -> Option<Change> {
    // A released volume keeps its claim's UID, so that no new claim of that name gets its data.
    if !is_released(volume) {
        remove_fields(volume, "/spec/claimRef", &["uid", "resourceVersion"]);
    }

    let reclaim_policy = volume.pointer_mut("/spec/persistentVolumeReclaimPolicy")?;
    if *reclaim_policy == "Retain" {
        return None;
    }
    *reclaim_policy = json!("Retain");
    Some(Change::VolumeRetained)
}
