//! Tests for the status patches and bindings that decode only a part of the pod. A dry run always decodes the whole pod,
//! so it is the oracle.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, pod};

const PODS_PER_RUN: u64 = 8;
const PATCHES_PER_POD: usize = 40;
/// More than the ten managers above which the oldest are merged.
const MANAGERS: u64 = 12;

fn unbound_pod(name: &str, random: &mut SmallRng) -> Value {
    let mut pod = pod(name);
    pod["metadata"]["labels"] = json!({"app": "web"});
    pod["metadata"]["annotations"] = json!({"note": r#""f:status":{"status":{}}\"#});
    pod["spec"]["restartPolicy"] = choose(random, json!(["Always", "OnFailure", "Never"]));
    pod["spec"]["containers"] = json!([
        {"name": "app", "image": "app", "env": [{"name": "A", "value": "}"}]},
        {"name": "job", "image": "job", "restartPolicy": "Never", "restartPolicyRules": [
            {"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}},
        ]},
    ]);
    pod["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimTemplateName": "gpu"}]);
    pod
}

fn choose(random: &mut SmallRng, choices: Value) -> Value {
    choices.as_array().unwrap().choose(random).unwrap().clone()
}

/// Returns a patch, which may be invalid or change nothing.
fn random_patch(random: &mut SmallRng) -> Value {
    let states =
        json!([{"running": {}}, {"terminated": {"exitCode": 0}}, {"terminated": {"exitCode": 1}}]);
    let container = json!({
        "name": choose(random, json!(["app", "job"])),
        "state": choose(random, states),
        "image": "app", "imageID": "app", "ready": false, "restartCount": 0,
    });
    let condition = json!({
        "type": choose(random, json!(["Ready", "Initialized", "not a name"])),
        "status": choose(random, json!(["True", "False"])),
    });
    let claim = json!({"name": choose(random, json!(["gpu", "other"])), "resourceClaimName": "a"});
    let patches = json!([
        {"status": {"containerStatuses": [container]}},
        {"status": {"containerStatuses": [container], "phase": "Running"}},
        {"status": {"conditions": [condition]}},
        {"status": {"resourceClaimStatuses": [claim]}},
        {"status": {"podIP": choose(random, json!(["10.0.0.1", "10.0.0.2", "invalid", null]))}},
        {"status": {"nominatedNodeName": "n2"}},
        {"status": {"qosClass": "Guaranteed"}},
        {"status": {"conditions": null, "unknown": 1}},
        {"status": null},
        {"status": {"message": "labelled"}, "metadata": {"labels": {"status": "set"}}},
        {"status": {"message": "replaced"}, "metadata": {"uid": "other"}},
    ]);
    choose(random, patches)
}

/// Removes what depends on the time of a write.
fn timeless(mut pod: Value) -> Value {
    pod["metadata"]["resourceVersion"].take();
    if let Some(entries) = pod["metadata"]["managedFields"].as_array_mut() {
        let times = entries.iter_mut().map(|entry| entry["time"].take());
        let times: Vec<String> = times.map(|time| time.to_string()).collect();
        assert!(times.is_sorted(), "{times:?}");
        entries.sort_by_key(Value::to_string);
    }
    pod
}

async fn bind(cluster: &Cluster, name: &str) {
    let path = format!("{PODS}/{name}");
    let mut expected = cluster.get(&path).await.ok();

    let binding = json!({"metadata": {"name": name}, "target": {"name": "n1"}});
    let binding_path = format!("{path}/binding");
    cluster.call("POST", &binding_path, binding).await.ok();

    let bound = cluster.get(&path).await.ok();
    let conditions = bound["status"]["conditions"].as_array().unwrap();
    assert_eq!(conditions.last().unwrap()["type"], "PodScheduled");
    expected["spec"]["nodeName"] = "n1".into();
    expected["status"] = bound["status"].clone();
    assert_eq!(timeless(bound), timeless(expected));
}

#[tokio::test]
async fn status_patches_have_the_results_of_their_dry_runs() {
    let cluster = Cluster::start().await;
    let mut accepted = 0;
    for seed in 0..PODS_PER_RUN {
        let mut random = SmallRng::seed_from_u64(seed);
        let name = format!("pod-{seed}");
        let unbound = unbound_pod(&name, &mut random);
        let create_path = format!("{PODS}?fieldManager=manager-0");
        cluster.call("POST", &create_path, unbound).await.ok();

        for step in 0..PATCHES_PER_POD {
            if step == PATCHES_PER_POD / 4 {
                bind(&cluster, &name).await;
            }
            let manager = random.random_range(0..MANAGERS.min(2 * seed + 1));
            let path = format!("{PODS}/{name}/status?fieldManager=manager-{manager}");
            let patch_type = match random.random() {
                true => "merge-patch+json",
                false => "strategic-merge-patch+json",
            };
            let patch = random_patch(&mut random);

            let dry_run_path = format!("{path}&dryRun=All");
            let expected = cluster
                .patch(&dry_run_path, patch_type, patch.clone())
                .await;
            let actual = cluster.patch(&path, patch_type, patch.clone()).await;
            assert_eq!(actual.code, expected.code, "seed {seed}: {patch}");
            if actual.code == 200 {
                accepted += 1;
                assert_eq!(
                    timeless(actual.body),
                    timeless(expected.body),
                    "seed {seed}: {patch}"
                );
            }
        }
    }
    assert!(accepted > 100, "only {accepted} patches were accepted");
}

#[tokio::test]
async fn an_admission_policy_sees_the_whole_pod_of_a_status_patch() {
    let cluster = Cluster::start().await;
    let mut frozen = pod("a");
    frozen["metadata"]["labels"] = json!({"frozen": "true"});
    cluster.call("POST", PODS, frozen).await.ok();

    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["pods/status"]});
    let policy = json!({"metadata": {"name": "frozen"}, "spec": {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "!has(object.metadata.labels)", "message": "the pod is frozen"}],
    }});
    let binding = json!({"metadata": {"name": "frozen"}, "spec": {"policyName": "frozen", "validationActions": ["Deny"]}});
    for (resource, object) in [
        ("validatingadmissionpolicies", policy),
        ("validatingadmissionpolicybindings", binding),
    ] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{resource}");
        cluster.call("POST", &path, object).await.ok();
    }

    let path = format!("{PODS}/a/status");
    let patch = json!({"status": {"phase": "Running"}});
    let response = cluster.patch(&path, "merge-patch+json", patch).await;
    response.assert_error(422, "Invalid", "the pod is frozen");
}
