//! The kinds of storage, for drivers that are not there.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::lifecycles::{label_by_patch, label_by_update, remove, twice};
use crate::objects::{
    MERGE, Objects, STRATEGIC, condition, holds, items, labelled, name, text, with,
};
use crate::{Case, Scene};

pub const CASES: &[Case] = &[
    (
        "PersistentVolumes CSI Conformance should run through the lifecycle of a PV and a PVC",
        volumes_and_claims,
    ),
    (
        "PersistentVolumes CSI Conformance should apply changes to a pv/pvc status",
        their_status,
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
        drivers_of_nodes,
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

fn classes(scene: &Scene, kind: &str, fields: Value) -> Result<()> {
    let class = |name: &str| {
        with(
            fields.clone(),
            json!({"metadata": {"generateName": format!("{name}-")}}),
        )
    };
    twice(&scene.global(STORAGE, kind), &class, STRATEGIC)
}

/// No nodes have their names.
fn drivers_of_nodes(scene: &Scene) -> Result<()> {
    let node = |name: &str| json!({"metadata": {"name": format!("{}-{name}", scene.namespace)}, "spec": {}});
    twice(&scene.global(STORAGE, "CSINode"), &node, STRATEGIC)
}

/// Of a volume that is not there, and with a uid of its maker's.
fn attachment(scene: &Scene, name: &str) -> Value {
    let name = format!("{}-{name}", scene.namespace);
    json!({"metadata": {"name": name, "uid": name}, "status": {"attached": false},
        "spec": {"attacher": "absent.example.com", "nodeName": "node-1", "source": {"persistentVolumeName": name}}})
}

fn attachments(scene: &Scene) -> Result<()> {
    let attachments = scene.global(STORAGE, "VolumeAttachment");
    twice(&attachments, &|name| attachment(scene, name), MERGE)?;
    for which in ["third", "fourth"] {
        let made = attachments.create(attachment(scene, which))?;
        attachments.set(
            name(&made),
            &json!({"metadata": {"labels": {&scene.namespace: "both"}}}),
        )?;
    }
    attachments.has(&scene.namespace, 2)?;
    remove(&attachments, &labelled(&scene.namespace), &scene.namespace)
}

fn attachment_status(scene: &Scene) -> Result<()> {
    let attachments = scene.global(STORAGE, "VolumeAttachment");
    let made = attachments.create(attachment(scene, "only"))?;
    let selector = label_by_patch(&attachments, &made, MERGE)?;
    let status = format!("{}/status", name(&made));
    let attached = |is: bool| json!({"status": {"attached": is}});
    holds(&attachments.dynamic().get(&status)?, &attached(false))?;
    attachments.amend(&made, "/status", MERGE, &attached(true))?;
    attachments.update(&status, &|it| it["status"]["attached"] = false.into())?;
    holds(&attachments.dynamic().get(&status)?, &attached(false))?;
    remove(&attachments, name(&made), &selector)
}

/// A claim and a volume that fit each other, in the order in which they can be deleted.
fn pair<'a>(scene: &'a Scene) -> Result<[(Objects<'a>, Value); 2]> {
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
    volumes.has(&scene.namespace, 1)?;
    claims.has("", 1)?;
    Ok([(claims, claim), (volumes, volume)])
}

fn volumes_and_claims(scene: &Scene) -> Result<()> {
    for (objects, made) in pair(scene)? {
        remove(
            &objects,
            name(&made),
            &label_by_patch(&objects, &made, STRATEGIC)?,
        )?;
    }
    for (objects, made) in pair(scene)? {
        let selector = label_by_update(&objects, &made)?;
        remove(&objects, &labelled(&selector), &selector)?;
    }
    Ok(())
}

fn their_status(scene: &Scene) -> Result<()> {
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
    claims.amend(
        &claim,
        "/status",
        MERGE,
        &json!({"status": {"conditions": [own("Patched")]}}),
    )?;
    let said = |message: &str| json!({"status": {"reason": "Said so", "message": message}});
    volumes.amend(&volume, "/status", MERGE, &said("patched"))?;
    let updated = claims.update(&of_claim, &|claim| {
        let conditions = &mut claim["status"]["conditions"];
        *conditions = json!([items(conditions), &[own("Updated")]].concat());
    })?;
    condition(&updated, &own("Updated"))?;
    volumes.set(&of_volume, &said("updated")).map(drop)
}
