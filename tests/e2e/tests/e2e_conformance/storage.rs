//! Conformance cases for the storage kinds, with nonexistent CSI drivers.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::lifecycles::{label_by_patch, label_by_update, remove, run_lifecycle};
use crate::objects::{
    MERGE, Objects, STRATEGIC, condition, expect_fields, items, labelled, name, text, with,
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

fn classes(scene: &CaseContext, kind: &str, fields: Value) -> Result<()> {
    let class = |name: &str| {
        with(
            fields.clone(),
            json!({"metadata": {"generateName": format!("{name}-")}}),
        )
    };
    run_lifecycle(&scene.global(STORAGE, kind), &class, STRATEGIC)
}

/// Tests CSINode objects whose names match no node.
fn csi_nodes(scene: &CaseContext) -> Result<()> {
    let node = |name: &str| json!({"metadata": {"name": format!("{}-{name}", scene.namespace)}, "spec": {}});
    run_lifecycle(&scene.global(STORAGE, "CSINode"), &node, STRATEGIC)
}

/// Returns a VolumeAttachment for a nonexistent volume, with a client-supplied UID.
fn attachment(scene: &CaseContext, name: &str) -> Value {
    let name = format!("{}-{name}", scene.namespace);
    json!({"metadata": {"name": name, "uid": name}, "status": {"attached": false},
        "spec": {"attacher": "absent.example.com", "nodeName": "node-1", "source": {"persistentVolumeName": name}}})
}

fn attachments(scene: &CaseContext) -> Result<()> {
    let attachments = scene.global(STORAGE, "VolumeAttachment");
    run_lifecycle(&attachments, &|name| attachment(scene, name), MERGE)?;
    for which in ["third", "fourth"] {
        let created = attachments.create(attachment(scene, which))?;
        attachments.set(
            name(&created),
            &json!({"metadata": {"labels": {&scene.namespace: "both"}}}),
        )?;
    }
    attachments.expect_count(&scene.namespace, 2)?;
    remove(&attachments, &labelled(&scene.namespace), &scene.namespace)
}

fn attachment_status(scene: &CaseContext) -> Result<()> {
    let attachments = scene.global(STORAGE, "VolumeAttachment");
    let created = attachments.create(attachment(scene, "only"))?;
    let selector = label_by_patch(&attachments, &created, MERGE)?;
    let status = format!("{}/status", name(&created));
    let attached = |is: bool| json!({"status": {"attached": is}});
    expect_fields(&attachments.dynamic().get(&status)?, &attached(false))?;
    attachments.patch_and_verify(&created, "/status", MERGE, &attached(true))?;
    attachments.update(&status, &|it| it["status"]["attached"] = false.into())?;
    expect_fields(&attachments.dynamic().get(&status)?, &attached(false))?;
    remove(&attachments, name(&created), &selector)
}

/// Creates a matching claim and volume, and returns them in deletion order.
fn pair<'a>(scene: &'a CaseContext) -> Result<[(Objects<'a>, Value); 2]> {
    let (volumes, claims) = (
        scene.global("v1", "PersistentVolume"),
        scene.core("PersistentVolumeClaim"),
    );
    let metadata = json!({"generateName": format!("{}-", scene.namespace), "labels": {&scene.namespace: "its"}});
    let both = json!({"metadata": metadata, "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": scene.namespace}});
    let volume = volumes.create(with(
        both.clone(),
        json!({
        "metadata": {"annotations": {"pv.beta.kubernetes.io/gid": "777"}},
        "spec": {"capacity": {"storage": "2Gi"}, "persistentVolumeReclaimPolicy": "Retain",
            "csi": {"driver": "absent-driver", "volumeHandle": scene.namespace}}}),
    ))?;
    let claim = claims.create(with(
        both,
        json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}}),
    ))?;
    volumes.expect_count(&scene.namespace, 1)?;
    claims.expect_count("", 1)?;
    Ok([(claims, claim), (volumes, volume)])
}

fn volumes_and_claims(scene: &CaseContext) -> Result<()> {
    for (objects, created) in pair(scene)? {
        remove(
            &objects,
            name(&created),
            &label_by_patch(&objects, &created, STRATEGIC)?,
        )?;
    }
    for (objects, created) in pair(scene)? {
        let selector = label_by_update(&objects, &created)?;
        remove(&objects, &labelled(&selector), &selector)?;
    }
    Ok(())
}

fn volume_and_claim_status(scene: &CaseContext) -> Result<()> {
    let [(claims, claim), (volumes, volume)] = pair(scene)?;
    let [of_claim, of_volume] = [&claim, &volume].map(|it| format!("{}/status", name(it)));
    for (objects, status) in [(&claims, &of_claim), (&volumes, &of_volume)] {
        let read = objects.dynamic().get(status)?;
        ensure!(
            ["Pending", "Available", "Bound"].contains(&text(&read["status"]["phase"])),
            "{read}"
        );
    }
    let own = |type_: &str| json!({"type": type_, "status": "True", "reason": "Said so", "message": "by a client"});
    claims.patch_and_verify(
        &claim,
        "/status",
        MERGE,
        &json!({"status": {"conditions": [own("Patched")]}}),
    )?;
    let with_message = |message: &str| json!({"status": {"reason": "Said so", "message": message}});
    volumes.patch_and_verify(&volume, "/status", MERGE, &with_message("patched"))?;
    let updated = claims.update(&of_claim, &|claim| {
        let conditions = &mut claim["status"]["conditions"];
        *conditions = json!([items(conditions), &[own("Updated")]].concat());
    })?;
    condition(&updated, &own("Updated"))?;
    volumes.set(&of_volume, &with_message("updated")).map(drop)
}
