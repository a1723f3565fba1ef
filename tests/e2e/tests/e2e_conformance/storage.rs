//! Conformance cases for the storage API kinds. The test objects refer to CSI drivers that are not installed.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::lifecycles::{label_by_patch, label_by_update, remove, run_lifecycle};
use crate::objects::{
    MERGE, Objects, STRATEGIC, expect_condition, expect_fields, items, label_query, name, text,
    with,
};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "PersistentVolumes CSI Conformance should run through the lifecycle of a PV and a PVC",
        volumes_and_claims,
    ),
    (
        "PersistentVolumes CSI Conformance should apply changes to a pv/pvc status",
        volume_and_claim_status,
    ),
    (
        "StorageClasses CSI Conformance should run through the lifecycle of a StorageClass",
        |scene| {
            classes(
                scene,
                "StorageClass",
                json!({"provisioner": "absent-provisioner"}),
            )
        },
    ),
    (
        "VolumeAttributesClass should run through the lifecycle of a VolumeAttributesClass",
        |scene| {
            classes(
                scene,
                "VolumeAttributesClass",
                json!({"driverName": "absent-driver", "parameters": {"speed": "high"}}),
            )
        },
    ),
    (
        "CSINodes CSI Conformance should run through the lifecycle of a csinode",
        csi_nodes,
    ),
    (
        "VolumeAttachment Conformance should run through the lifecycle of a VolumeAttachment",
        attachments,
    ),
    (
        "VolumeAttachment Conformance should apply changes to a volumeattachment status",
        attachment_status,
    ),
];

const STORAGE: &str = "storage.k8s.io/v1";

fn classes(context: &CaseContext, kind: &str, fields: Value) -> Result<()> {
    let class = |name: &str| {
        with(
            fields.clone(),
            json!({"metadata": {"generateName": format!("{name}-")}}),
        )
    };
    run_lifecycle(&context.cluster_scoped(STORAGE, kind), &class, STRATEGIC)
}

/// Tests CSINode objects whose names match no node.
fn csi_nodes(context: &CaseContext) -> Result<()> {
    let node = |name: &str| json!({"metadata": {"name": format!("{}-{name}", context.namespace)}, "spec": {}});
    run_lifecycle(
        &context.cluster_scoped(STORAGE, "CSINode"),
        &node,
        STRATEGIC,
    )
}

/// Returns a VolumeAttachment for a nonexistent volume, with a client-supplied UID.
fn attachment(context: &CaseContext, name: &str) -> Value {
    let name = format!("{}-{name}", context.namespace);
    json!({"metadata": {"name": name, "uid": name}, "status": {"attached": false},
        "spec": {"attacher": "absent.example.com", "nodeName": "node-1", "source": {"persistentVolumeName": name}}})
}

fn attachments(context: &CaseContext) -> Result<()> {
    let attachments = context.cluster_scoped(STORAGE, "VolumeAttachment");
    run_lifecycle(&attachments, &|name| attachment(context, name), MERGE)?;
    for which in ["third", "fourth"] {
        let created = attachments.create(attachment(context, which))?;
        attachments.set(
            name(&created),
            &json!({"metadata": {"labels": {&context.namespace: "both"}}}),
        )?;
    }
    attachments.expect_count(&context.namespace, 2)?;
    remove(
        &attachments,
        &label_query(&context.namespace),
        &context.namespace,
    )
}

fn attachment_status(context: &CaseContext) -> Result<()> {
    let attachments = context.cluster_scoped(STORAGE, "VolumeAttachment");
    let created = attachments.create(attachment(context, "only"))?;
    let selector = label_by_patch(&attachments, &created, MERGE)?;
    let status = format!("{}/status", name(&created));
    let attached = |is: bool| json!({"status": {"attached": is}});
    expect_fields(&attachments.dynamic().get(&status)?, &attached(false))?;
    attachments.patch_and_verify(&created, "/status", MERGE, &attached(true))?;
    attachments.update(&status, &|it| it["status"]["attached"] = false.into())?;
    expect_fields(&attachments.dynamic().get(&status)?, &attached(false))?;
    remove(&attachments, name(&created), &selector)
}

/// Creates a PersistentVolumeClaim and a matching PersistentVolume. Returns each with its API client, in the order in
/// which they must be deleted.
fn pair<'a>(context: &'a CaseContext) -> Result<[(Objects<'a>, Value); 2]> {
    let volumes = context.cluster_scoped("v1", "PersistentVolume");
    let claims = context.core("PersistentVolumeClaim");
    let metadata = json!({"generateName": format!("{}-", context.namespace), "labels": {&context.namespace: "its"}});
    let both = json!({"metadata": metadata, "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": context.namespace}});
    let volume = volumes.create(with(
        both.clone(),
        json!({
        "metadata": {"annotations": {"pv.beta.kubernetes.io/gid": "777"}},
        "spec": {"capacity": {"storage": "2Gi"}, "persistentVolumeReclaimPolicy": "Retain",
            "csi": {"driver": "absent-driver", "volumeHandle": context.namespace}}}),
    ))?;
    let claim = claims.create(with(
        both,
        json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}}),
    ))?;
    volumes.expect_count(&context.namespace, 1)?;
    claims.expect_count("", 1)?;
    Ok([(claims, claim), (volumes, volume)])
}

fn volumes_and_claims(context: &CaseContext) -> Result<()> {
    for (objects, created) in pair(context)? {
        remove(
            &objects,
            name(&created),
            &label_by_patch(&objects, &created, STRATEGIC)?,
        )?;
    }
    for (objects, created) in pair(context)? {
        let selector = label_by_update(&objects, &created)?;
        remove(&objects, &label_query(&selector), &selector)?;
    }
    Ok(())
}

fn volume_and_claim_status(context: &CaseContext) -> Result<()> {
    let [(claims, claim), (volumes, volume)] = pair(context)?;
    let [claim_status_path, volume_status_path] =
        [&claim, &volume].map(|it| format!("{}/status", name(it)));
    for (objects, status) in [
        (&claims, &claim_status_path),
        (&volumes, &volume_status_path),
    ] {
        let read = objects.dynamic().get(status)?;
        ensure!(
            ["Pending", "Available", "Bound"].contains(&text(&read["status"]["phase"])),
            "{read}"
        );
    }

    let custom_condition = |type_: &str| json!({"type": type_, "status": "True", "reason": "Test", "message": "by a client"});
    claims.patch_and_verify(
        &claim,
        "/status",
        MERGE,
        &json!({"status": {"conditions": [custom_condition("Patched")]}}),
    )?;

    let with_message = |message: &str| json!({"status": {"reason": "Test", "message": message}});
    volumes.patch_and_verify(&volume, "/status", MERGE, &with_message("patched"))?;
    let updated = claims.update(&claim_status_path, &|claim| {
        let conditions = &mut claim["status"]["conditions"];
        *conditions = json!([items(conditions), &[custom_condition("Updated")]].concat());
    })?;
    expect_condition(&updated, &custom_condition("Updated"))?;
    volumes
        .set(&volume_status_path, &with_message("updated"))
        .map(drop)
}
