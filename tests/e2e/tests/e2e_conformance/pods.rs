//! Conformance cases for pods: generations, environment variables, image volumes, preemption and namespace deletion
//! order.

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::objects::{STRATEGIC, expect_condition, expect_event, expect_fields, items, text, with};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "Pods Extended (pod generation) Pod Generation pod generation should start at 1 and increment per update",
        generations,
    ),
    (
        "Pods Extended (pod generation) Pod Generation custom-set generation on new pods and graceful delete",
        last_generation,
    ),
    (
        "OrderedNamespaceDeletion namespace deletion should delete pod first",
        pods_are_deleted_first,
    ),
    (
        "SchedulerPreemption validates pod disruption condition is added to the preempted pod",
        preempted,
    ),
    (
        "ImageVolume should succeed with pod and pull policy of Always",
        image_volume,
    ),
    (
        "Downward API should provide hostIPs as an env var",
        host_addresses,
    ),
    (
        "ConfigMap should be consumable as environment variable names with various prefixes",
        |scene| prefixes(scene, "ConfigMap", "configMapRef", str::to_owned),
    ),
    (
        "Secrets should be consumable as environment variable names variable names with various prefixes",
        |scene| prefixes(scene, "Secret", "secretRef", |value| STANDARD.encode(value)),
    ),
];

pub const LONG_CASES: &[Case] = &[(
    "Pods Extended (pod generation) Pod Generation issue 500 podspec updates and verify generation and observedGeneration eventually converge",
    many_generations,
)];

const FINALIZER: &str = "example.com/held";

fn expect_generation(context: &CaseContext, generation: u32) -> Result<()> {
    let pods = context.core("Pod");
    expect_fields(
        &pods.get("counted")?["metadata"],
        &json!({"generation": generation}),
    )?;
    let observed = json!({"observedGeneration": generation});
    pods.wait_for("counted", &|pod| expect_fields(&pod["status"], &observed))
        .map(drop)
}

fn generations(context: &CaseContext) -> Result<()> {
    let first = json!({"spec": {"initContainers": [{"name": "first", "image": context.image}]}});
    context.start(with(context.pod("counted", json!({})), first))?;
    // Tolerations that the test sets in a pod update. They replace the default tolerations that an admission plugin
    // added when the pod was created.
    let tolerations =
        json!([{"key": "paint", "operator": "Equal", "value": "wet", "effect": "NoSchedule"}]);
    let changes: [(u32, &dyn Fn(&mut Value)); 7] = [
        (1, &|_| {}),
        (2, &|pod| pod["spec"]["tolerations"] = tolerations.clone()),
        (3, &|pod| pod["spec"]["activeDeadlineSeconds"] = 5000.into()),
        (4, &|pod| {
            pod["spec"]["containers"][0]["image"] = context.other_image.into()
        }),
        (5, &|pod| {
            pod["spec"]["initContainers"][0]["image"] = context.other_image.into()
        }),
        (5, &|pod| {
            pod["metadata"]["annotations"] = json!({"note": "no change of the spec"})
        }),
        (5, &|pod| pod["metadata"]["generation"] = 1.into()),
    ];
    for (generation, change) in changes {
        context.core("Pod").update("counted", change)?;
        expect_generation(context, generation)?;
    }
    Ok(())
}

fn many_generations(context: &CaseContext) -> Result<()> {
    let deadline = |seconds: u32| json!({"spec": {"activeDeadlineSeconds": seconds}});
    context.start(with(context.pod("counted", json!({})), deadline(5000)))?;
    for count in 1..500 {
        context
            .core("Pod")
            .set("counted", &deadline(5000 - count))?;
    }
    expect_generation(context, 500)
}

fn last_generation(context: &CaseContext) -> Result<()> {
    // The container ignores SIGTERM, so the pod stays in the terminating state long enough for the test to read it from
    // the API.
    let pod = context.pod("counted", json!({"command": ["sleep", "100000"]}));
    context.start(with(pod, json!({"metadata": {"generation": 100}})))?;
    expect_generation(context, 1)?;
    let pods = context.core("Pod");
    let line = format!("DELETE {}", pods.path("counted?gracePeriodSeconds=600"));
    let response = context.wire.request(&line, crate::wire::PROTOBUF, None)?;
    expect_fields(
        &response,
        &json!({"kind": "Pod", "metadata": {"generation": 2}}),
    )?;
    expect_fields(&pods.get("counted")?["metadata"], &json!({"generation": 2}))?;
    pods.delete("counted?gracePeriodSeconds=1").map(drop)
}

fn with_finalizer(pod: Value) -> Value {
    with(pod, json!({"metadata": {"finalizers": [FINALIZER]}}))
}

fn expect_terminating(pod: &Value) -> Result<()> {
    ensure!(
        pod["metadata"]["deletionTimestamp"].is_string(),
        "the pod has no deletionTimestamp"
    );
    Ok(())
}

fn remove_finalizer(context: &CaseContext, pod: &str) -> Result<()> {
    let pods = context.core("Pod");
    pods.update(pod, &|pod| pod["metadata"]["finalizers"] = json!([]))?;
    pods.wait_for_deletion(pod)
}

fn pods_are_deleted_first(context: &CaseContext) -> Result<()> {
    let namespaces = context.cluster_scoped("v1", "Namespace");
    let maps = context.core("ConfigMap");
    context.start(with_finalizer(context.pod("first", json!({}))))?;
    maps.create(json!({"metadata": {"name": "later"}, "data": {"a": "b"}}))?;
    namespaces.delete(&context.namespace)?;
    namespaces.wait_for(&context.namespace, &|namespace| {
        expect_fields(&namespace["status"], &json!({"phase": "Terminating"}))?;
        expect_condition(
            namespace,
            &json!({"type": "NamespaceDeletionContentFailure"}),
        )
    })?;
    context.core("Pod").wait_for("first", &expect_terminating)?;
    expect_fields(
        &maps.get("later")?["metadata"],
        &json!({"deletionTimestamp": null}),
    )?;
    remove_finalizer(context, "first")?;
    namespaces.wait_for_deletion(&context.namespace)
}

/// Tests preemption with two pods that compete for a node's single unit of an extended resource.
fn preempted(context: &CaseContext) -> Result<()> {
    let resource = json!({"example.com/piece": "1"});
    let capacity_patch = json!({"status": {"capacity": resource, "allocatable": resource}});
    context
        .cluster_scoped("v1", "Node")
        .patch("node-1/status", STRATEGIC, &capacity_patch)?;

    let term =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["node-1"]}]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    let pod = |name: &str, priority: u32| -> Result<Value> {
        let class = format!("{}-{name}", context.namespace);
        let classes = context.cluster_scoped("scheduling.k8s.io/v1", "PriorityClass");
        classes.create(json!({"metadata": {"name": class}, "value": priority}))?;
        let pod = context.pod(
            name,
            json!({"resources": {"requests": resource, "limits": resource}}),
        );
        Ok(with(
            pod,
            json!({"spec": {"priorityClassName": class, "affinity": affinity}}),
        ))
    };

    let pods = context.core("Pod");
    context.start(with_finalizer(pod("low", 1)?))?;
    let mut watch = pods.watch("?fieldSelector=metadata.name%3Dlow")?;
    expect_event(&mut watch, "ADDED", &json!({}))?;
    pods.create(pod("high", 1000)?)?;

    // The pod that is being preempted must have the `DisruptionTarget` condition from the start of its deletion until
    // it terminates.
    let disruption =
        json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
    loop {
        let victim = expect_event(&mut watch, "MODIFIED", &json!({}))?;
        if expect_terminating(&victim).is_ok() {
            expect_condition(&victim, &disruption)?;
        }
        if victim["status"]["phase"] != "Running" {
            break;
        }
    }
    remove_finalizer(context, "low")?;
    context.ready("high").map(drop)
}

fn image_volume(context: &CaseContext) -> Result<()> {
    let pod = context.pod(
        "reader",
        json!({"volumeMounts": [{"name": "other", "mountPath": "/volume"}]}),
    );
    let volume = json!({"name": "other", "image": {"reference": context.other_image, "pullPolicy": "Always"}});
    context.start(with(
        pod,
        json!({"spec": {"securityContext": {}, "volumes": [volume]}}),
    ))?;
    let read = context.exec("reader", "main", "cat /etc/version /volume/etc/version")?;
    ensure!(read == "v1\nv2\n", "{read}");
    Ok(())
}

fn host_addresses(context: &CaseContext) -> Result<()> {
    let from = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}});
    let container = json!({"env": [from("ONE", "status.hostIP"), from("ALL", "status.hostIPs")]});
    context.expect_environment(container, &|pod| {
        let all: Vec<&str> = items(&pod["status"]["hostIPs"])
            .iter()
            .map(|it| text(&it["ip"]))
            .collect();
        vec![
            format!("ONE={}", all.first().unwrap_or(&"an address")),
            format!("ALL={}", all.join(",")),
        ]
    })
}

/// Tests that environment variable names may contain any printable character except `=`.
fn prefixes(
    context: &CaseContext,
    kind: &str,
    reference: &str,
    encode: fn(&str) -> String,
) -> Result<()> {
    const PREFIXES: [&str; 5] = ["", "1-", "$_-", "ABC_", "#@!"];
    let data = json!({"key-1": encode("one"), "key-2": encode("two")});
    context
        .core(kind)
        .create(json!({"metadata": {"name": "source"}, "data": data}))?;
    let sources = PREFIXES.map(|prefix| json!({"prefix": prefix, reference: {"name": "source"}}));
    context.expect_environment(json!({"envFrom": sources}), &|_| {
        let lines =
            PREFIXES.map(|prefix| [format!("{prefix}key-1=one"), format!("{prefix}key-2=two")]);
        lines.concat()
    })
}
