//! `trireme explain --what-if FILE`: simulates scheduling the pods of a manifest file.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::Value;
use trireme_client::{Client, ListOptions};
use trireme_controllers::scheduler::{self, Outcome, PodOutcome};
use trireme_model::{kinds, meta};

use super::manifests::Manifests;
use super::{cluster, nodes};
use crate::output::Format;

pub async fn run(
    client: &Client,
    manifests: Manifests,
    namespace: &str,
    output: Format,
) -> Result<()> {
    let mut required_kinds = scheduler::required_kinds().to_vec();
    // Also read the workload kinds, because the manifests may update existing workloads.
    required_kinds.extend([
        kinds::DEPLOYMENT,
        kinds::STATEFUL_SET,
        kinds::DAEMON_SET,
        kinds::JOB,
        kinds::CONTROLLER_REVISION,
    ]);

    let mut snapshot = cluster::read(client, &required_kinds, namespace).await?;
    let mut classes = manifests.priority_classes;
    match client
        .list(kinds::PRIORITY_CLASS, &ListOptions::default())
        .await
    {
        Err(error) if error.is_forbidden() => {
            snapshot
                .unreadable
                .push(kinds::PRIORITY_CLASS.plural().to_owned());
        }
        list => classes.extend(list?.items),
    }

    for (kind, object) in &manifests.objects {
        let class = priority_class_name(object);
        let is_known = classes.iter().any(|known| meta::name(known) == class);
        if !class.is_empty() && !is_known {
            let kind = kind.kind();
            let name = meta::name(object);
            bail!("{kind} {name}: priorityClassName: PriorityClass {class} not found");
        }
    }

    let view = snapshot.view.clone();
    let admit = |pod: &mut Value| prioritize(pod, &classes);
    let outcomes =
        scheduler::simulate(view, manifests.objects, &admit, trireme_rules::OBJECT_RULES)?;
    match output {
        Format::Text => {
            let outcomes: Vec<String> = outcomes.iter().map(text).collect();
            print!("{}", outcomes.join("\n"));
            if !manifests.others.is_empty() {
                println!("\nNot evaluated: {}", manifests.others.join(", "));
            }
            print!(
                "\nEvaluated at revision {}\n{}",
                snapshot.revision,
                snapshot.unreadable_footer()
            );
        }
        Format::Json => {
            let mut document = snapshot.document("objects", &outcomes)?;
            document["notLookedAt"] = manifests.others.into();
            println!("{document:#}");
        }
    }
    Ok(())
}

/// Returns the `priorityClassName` of a pod or of a workload's pod template.
fn priority_class_name(object: &Value) -> &str {
    let spec = &object["spec"];
    let pod_spec = spec.pointer("/template/spec").unwrap_or(spec);
    pod_spec["priorityClassName"].as_str().unwrap_or_default()
}

/// Sets a pod's priority and preemption policy from its PriorityClass, like the Priority admission plugin.
fn prioritize(pod: &mut Value, classes: &[Value]) {
    let class_name = priority_class_name(pod);
    let class = classes.iter().find(|class| match class_name {
        "" => class["globalDefault"] == true,
        class_name => meta::name(class) == class_name,
    });
    let Some(class) = class else { return };
    pod["spec"]["priority"] = class["value"].clone();
    if let Some(policy) = class["preemptionPolicy"].as_str() {
        pod["spec"]["preemptionPolicy"] = policy.into();
    }
}

fn count(pods: usize) -> String {
    match pods {
        1 => "1 pod".to_owned(),
        pods => format!("{pods} pods"),
    }
}

fn text(outcome: &Outcome) -> String {
    let mut by_node: BTreeMap<&str, usize> = BTreeMap::new();
    for node in outcome.pods.iter().filter_map(|pod| pod.node.as_deref()) {
        *by_node.entry(node).or_default() += 1;
    }
    let placed = by_node
        .iter()
        .map(|(node, pods)| format!("{} on {node}", count(*pods)));
    let mut placements: Vec<String> = placed.collect();
    let waiting = outcome.pods.iter().filter(|pod| pod.node.is_none()).count();
    if waiting > 0 {
        placements.push(format!("{} without a node", count(waiting)));
    }
    if placements.is_empty() {
        placements.push("no pods".to_owned());
    }

    let mut text = format!(
        "{} {}: {}\n",
        outcome.kind,
        outcome.object,
        placements.join(", ")
    );
    let preempts = |pod: &&PodOutcome| !pod.in_place_of.is_empty();
    for pod in outcome.pods.iter().filter(preempts) {
        let victims = pod.in_place_of.join(", ");
        text.push_str(&format!(
            "  {} preempts {victims} (lower priority)\n",
            pod.pod
        ));
    }

    if let Some(obstacle) = &outcome.obstacle {
        let message = obstacle
            .message
            .as_deref()
            .unwrap_or("not yet processed by the scheduler");
        text.push_str(&format!("{} is pending: {message}\n", obstacle.pod));
        text.push_str(&nodes::rejections(obstacle));
        text.push_str(&nodes::suggestions(obstacle));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pods_are_counted_by_node() {
        let pod = |node: &str, in_place_of: &[&str]| PodOutcome {
            pod: "default/web-1".to_owned(),
            node: Some(node.to_owned()),
            in_place_of: in_place_of.iter().map(|name| (*name).to_owned()).collect(),
        };
        let outcome = Outcome {
            kind: "Deployment".to_owned(),
            object: "default/web".to_owned(),
            pods: vec![pod("a", &[]), pod("b", &["default/old"]), pod("a", &[])],
            obstacle: None,
        };
        assert_eq!(
            text(&outcome),
            "Deployment default/web: 2 pods on a, 1 pod on b\n  default/web-1 preempts default/old (lower priority)\n"
        );
    }

    #[test]
    fn priority_comes_from_priority_class() {
        let class = |name: &str, value: i32, default: bool| json!({"metadata": {"name": name}, "value": value, "globalDefault": default});
        let classes = [class("usual", 5, true), class("high", 9, false)];
        let priority = |mut pod: Value| {
            prioritize(&mut pod, &classes);
            pod["spec"]["priority"].clone()
        };
        assert_eq!(priority(json!({"spec": {}})), 5);
        assert_eq!(priority(json!({"spec": {"priorityClassName": "high"}})), 9);
    }
}
