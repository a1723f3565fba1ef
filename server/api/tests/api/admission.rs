//! Tests for external admission plugins: blocking, reuse of decisions across retries, and handling of their results.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use trireme_api::{DecisionScope, ExternalPlugins, Identity, MASTERS, Operation};
use trireme_model::status::Status;

use crate::admission_plugins::{AdmitFn, Gate, Hook, cluster, hook, label, pass, patch};
use crate::cluster::{
    CONFIG_MAPS, Cluster, DEPLOYMENTS, PODS, SERVICES, config_map, deployment, pod,
};

const A: &str = "/api/v1/namespaces/default/configmaps/a";

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn slow_plugin_is_called_once_despite_three_conflicts() {
    let slow = |act| {
        let mut hook = hook("slow", act);
        hook.delay = Duration::from_millis(100);
        Arc::new(hook)
    };
    let mutating = slow(label as AdmitFn);
    let validating = slow(pass);
    let cluster = cluster(&[&mutating], &[&validating]).await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    mutating.inject_conflicts([]);
    let others =
        (0..3).map(|index| vec![patch(A, json!({"data": {format!("other-{index}"): "x"}}))]);
    validating.inject_conflicts(others);
    let changed = cluster
        .patch(A, "merge-patch+json", json!({"data": {"key": "2"}}))
        .await
        .ok();
    assert_eq!((mutating.call_count(), validating.call_count()), (1, 1));
    // The write took six attempts. Two stopped to call an admission plugin, three hit a conflict, and the last one
    // committed.
    assert_eq!(mutating.attempts(), 6);
    let data = json!({"key": "2", "other-0": "x", "other-1": "x", "other-2": "x"});
    assert_eq!(changed["data"], data);
    assert_eq!(changed["metadata"]["labels"], json!({"admitted": "yes"}));
    assert_eq!(cluster.get(A).await.ok(), changed);
}

#[tokio::test]
async fn slow_plugin_blocks_only_its_own_request() {
    let gate = Gate::closed();
    let plugins = ExternalPlugins {
        mutating: vec![gate.clone()],
        validating: Vec::new(),
    };
    let cluster = Arc::new(Cluster::with_admission_plugins(plugins, |_| {}).await);
    let send = |name: &'static str| {
        let cluster = cluster.clone();
        tokio::spawn(async move {
            cluster
                .call("POST", CONFIG_MAPS, config_map(name, "1"))
                .await
        })
    };

    let slow = send("slow-1");
    let cancelled = send("slow-2");
    gate.entered.acquire_many(2).await.unwrap().forget();
    // The admission plugin is now blocking the requests for `slow-1` and `slow-2`. Other requests must still complete,
    // even if they use the same server, thread, namespace and kind.
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    cluster
        .patch(A, "merge-patch+json", json!({"data": {"key": "2"}}))
        .await
        .ok();
    cluster
        .call(
            "POST",
            SERVICES,
            json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}}),
        )
        .await
        .ok();

    let listed = cluster.get(CONFIG_MAPS).await.ok();
    assert_eq!(listed["items"].as_array().unwrap().len(), 1);
    cluster.call("DELETE", A, Value::Null).await.ok();
    assert!(!slow.is_finished() && !cancelled.is_finished());

    // A client that disconnects cancels only its own plugin call.
    cancelled.abort();
    gate.exited.acquire().await.unwrap().forget();
    assert!(!slow.is_finished());
    gate.open.add_permits(1);
    assert_eq!(slow.await.unwrap().code, 201);
    assert_eq!(
        cluster.get(&format!("{CONFIG_MAPS}/slow-2")).await.code,
        404
    );
}

#[tokio::test]
async fn request_times_out_waiting_for_plugin() {
    let gate = Gate::closed();
    let plugins = ExternalPlugins {
        mutating: Vec::new(),
        validating: vec![gate.clone()],
    };
    let cluster = Cluster::with_admission_plugins(plugins, |config| {
        config.limits.request_timeout = Duration::from_millis(300);
    })
    .await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("slow", "1"))
        .await
        .assert_error(504, "Timeout", "request did not complete within");
    gate.exited.acquire().await.unwrap().forget();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn decision_is_reused_while_the_change_is_the_same() {
    let one = Arc::new(hook("one", label));
    let cluster = cluster(&[&one], &[]).await;
    let other_field = json!({"data": {"other": "x"}});
    let same_field = json!({"data": {"key": "9"}});
    let merge = json!({"data": {"key": "2"}});
    let steps = json!([{"op": "replace", "path": "/data/key", "value": "2"}]);
    let full_object = config_map("a", "2");

    // Each case has the patch type, the body, a concurrent write, and the expected number of plugin calls.
    let cases = [
        ("merge-patch+json", &merge, &other_field, 1),
        ("merge-patch+json", &merge, &same_field, 2),
        ("strategic-merge-patch+json", &merge, &other_field, 1),
        ("json-patch+json", &steps, &other_field, 1),
        ("json-patch+json", &steps, &same_field, 2),
        ("apply-patch+yaml", &full_object, &other_field, 1),
        ("apply-patch+yaml", &full_object, &same_field, 2),
        // This case is a PUT, selected by the empty patch type. The PUT also removes the field that the concurrent
        // write added. Its diff against the stored object therefore changes, and the admission plugin is called a
        // second time.
        ("", &full_object, &other_field, 2),
        // In this case, the concurrent write changes the label that the admission plugin sets, so the plugin is called
        // a second time.
        (
            "merge-patch+json",
            &merge,
            &json!({"metadata": {"labels": {"admitted": "no"}}}),
            2,
        ),
    ];

    let other = Identity::new("other", [MASTERS]);
    for (patch_type, body, rival, times) in cases {
        let case = format!("{patch_type} {body} against {rival}");
        cluster.as_user(&other, "DELETE", A, Value::Null).await;
        cluster
            .as_user(&other, "POST", CONFIG_MAPS, config_map("a", "1"))
            .await
            .ok();
        one.inject_conflicts([vec![patch(A, rival.clone())]]);
        let response = match patch_type {
            "" => cluster.call("PUT", A, body.clone()).await,
            "apply-patch+yaml" => cluster.apply(A, "me", true, body.clone()).await,
            other => cluster.patch(A, other, body.clone()).await,
        };
        let object = response.ok();
        assert_eq!(one.call_count(), times, "{case}");
        assert_eq!(object["data"]["key"], "2", "{case}");
        assert_eq!(object["metadata"]["labels"]["admitted"], "yes", "{case}");
    }

    // A PUT of a Deployment does not replace its status. A concurrent status write therefore does not invalidate the
    // admission plugin's decision, and the plugin is not called again.
    let path = format!("{DEPLOYMENTS}/d");
    cluster
        .as_user(&other, "POST", DEPLOYMENTS, deployment("d"))
        .await
        .ok();

    let status = json!({"status": {"replicas": 2}});
    one.inject_conflicts([vec![patch(&format!("{path}/status"), status)]]);
    let mut full_object = deployment("d");
    full_object["spec"]["replicas"] = 3.into();
    let object = cluster.call("PUT", &path, full_object).await.ok();
    assert_eq!(
        (one.call_count(), &object["status"]["replicas"]),
        (1, &json!(2))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn repeated_conflicts_return_409() {
    let one = Arc::new(hook("one", pass));
    let cluster = cluster(&[], &[&one]).await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    one.inject_conflicts((0..100).map(|index| {
        let value = json!({"data": {"key": format!("other-{index}")}});
        vec![patch(A, value)]
    }));
    let request_body = json!({"data": {"key": "2"}});
    cluster
        .patch(A, "merge-patch+json", request_body)
        .await
        .assert_error(409, "Conflict", "the object has been modified");
    // The write gave up after 16 conflicts. The first was a failed commit. Each of the other 15 was a call to the
    // admission plugin whose decision a concurrent write then invalidated.
    assert_eq!(one.call_count(), 15);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn delete_decision_is_reused_for_the_same_object() {
    let change = Arc::new(hook("change", pass));
    let mut object = hook("object", pass);
    object.scope = DecisionScope::Object;
    let object = Arc::new(object);
    let cluster = cluster(&[], &[&object, &change]).await;
    let protected = vec![patch(
        A,
        json!({"metadata": {"labels": {"protected": "yes"}}}),
    )];
    let recreate = vec![
        ("DELETE", A.to_owned(), Value::Null),
        ("POST", CONFIG_MAPS.to_owned(), json!({})),
    ];
    for (rivals, times) in [(protected, (2, 1)), (recreate, (2, 2))] {
        cluster
            .call("POST", CONFIG_MAPS, config_map("a", "1"))
            .await
            .ok();
        object.inject_conflicts([]);
        change.inject_conflicts([rivals]);
        cluster.call("DELETE", A, Value::Null).await.ok();
        assert_eq!((object.call_count(), change.call_count()), times);
        assert_eq!(object.calls()[1]["object"], Value::Null);
        assert_eq!(cluster.get(A).await.code, 404);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn rejection_reflects_the_latest_state() {
    let protect: AdmitFn = |review| match review.old() {
        Some(old) if old["metadata"]["labels"]["protected"] == "yes" => {
            Err(Status::forbidden(review.kind(), review.name(), "protected"))
        }
        _ => Ok(()),
    };
    let one = Arc::new(hook("one", protect));
    let cluster = cluster(&[], &[&one]).await;
    let mut object = config_map("a", "1");
    object["metadata"]["labels"] = json!({"protected": "yes"});
    cluster.call("POST", CONFIG_MAPS, object).await.ok();
    one.inject_conflicts([]);
    cluster
        .call("DELETE", A, Value::Null)
        .await
        .assert_error(403, "Forbidden", "protected");
    assert_eq!(one.call_count(), 1);
    one.inject_conflicts([vec![patch(A, json!({"metadata": {"labels": null}}))]]);
    cluster.call("DELETE", A, Value::Null).await.ok();
    assert_eq!(one.call_count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn generated_name_collision_repeats_only_validation() {
    let mutating = Arc::new(hook("m", label));
    let validating = Arc::new(hook("v", pass));
    let cluster = cluster(&[&mutating], &[&validating]).await;
    validating.inject_conflicts([vec![("POST", CONFIG_MAPS.to_owned(), json!({}))]]);
    let object = json!({"metadata": {"generateName": "made-"}});
    let created = cluster.call("POST", CONFIG_MAPS, object).await.ok();
    assert_eq!(created["metadata"]["labels"]["admitted"], "yes");
    assert_eq!(mutating.call_count(), 1);
    assert_eq!(mutating.calls()[0]["name"], "");
    let calls = validating.calls();
    assert_eq!(calls.len(), 2);
    assert_ne!(calls[0]["name"], calls[1]["name"]);
    assert_eq!(calls[1]["name"], created["metadata"]["name"]);
    let listed = cluster.get(CONFIG_MAPS).await.ok();
    assert_eq!(listed["items"].as_array().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn random_values_are_stable_across_attempts() {
    let one = Arc::new(hook("one", pass));
    let cluster = cluster(&[], &[&one]).await;
    let service =
        json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    // A pod's token volume name, and a Service's ClusterIP and node port, are generated on every write attempt. The
    // admission plugin must still be called only once, and must see the values that are finally stored.
    for (path, object) in [(PODS, pod("p")), (SERVICES, service)] {
        one.inject_conflicts([]);
        let created = cluster.call("POST", path, object).await.ok();
        assert_eq!(one.call_count(), 1, "{path}");
        assert_eq!(one.calls()[0]["object"]["spec"], created["spec"]);
    }
    // A retried create allocates a different ClusterIP only if a concurrent write took the IP of the first attempt. The
    // admission plugin must then be called again with the new IP.
    let service = json!({"metadata": {"name": "t"}, "spec": {"ports": [{"port": 80}]}});
    one.inject_conflicts([vec![("TAKE", SERVICES.to_owned(), service.clone())]]);
    let created = cluster.call("POST", SERVICES, service).await.ok();
    let calls = one.calls();
    assert_eq!(calls.len(), 2);
    assert_ne!(
        calls[0]["object"]["spec"]["clusterIP"],
        created["spec"]["clusterIP"]
    );
    assert_eq!(calls[1]["object"]["spec"], created["spec"]);
}

fn add_container(review: &mut trireme_api::Review<'_>) -> Result<(), Status> {
    let containers = review.object_mut()["spec"]["containers"].as_array_mut();
    if let Some(containers) = containers {
        containers.push(json!({"name": "added", "image": "added:1"}));
    }
    Ok(())
}

#[tokio::test]
async fn plugins_run_in_order_and_additions_are_defaulted() {
    let first = hook("first", add_container);
    let second = hook("second", label);
    let first = Arc::new(first);
    let second = Arc::new(second);
    let last = Arc::new(hook("last", pass));
    let cluster = cluster(&[&first, &second], &[&last]).await;
    let created = cluster.call("POST", PODS, pod("p")).await.ok();
    let object = |hook: &Hook| hook.calls()[0]["object"].clone();
    let containers = |object: &Value| object["spec"]["containers"].as_array().unwrap().len();

    // The built-in admission plugins run before the external ones, so the first external plugin already sees the
    // default service account and priority.
    assert_eq!(object(&first)["spec"]["serviceAccountName"], "default");
    assert_eq!(object(&first)["spec"]["priority"], 0);
    assert_eq!(
        (containers(&object(&first)), containers(&object(&second))),
        (1, 2)
    );
    assert!(
        object(&second)["metadata"]["labels"]
            .get("admitted")
            .is_none()
    );
    assert_eq!(object(&last)["metadata"]["labels"]["admitted"], "yes");
    assert_eq!(object(&last)["spec"], created["spec"]);

    let added = &created["spec"]["containers"][1];
    assert_eq!(added["imagePullPolicy"], "IfNotPresent");
    assert_eq!(
        added["volumeMounts"],
        created["spec"]["containers"][0]["volumeMounts"]
    );
    assert!(added["volumeMounts"][0]["mountPath"].is_string());
}

#[tokio::test]
async fn rejection_names_the_plugin_and_stores_nothing() {
    let reject: AdmitFn = |review| match review.operation() {
        Operation::Delete => Ok(()),
        _ => Err(Status::forbidden(review.kind(), review.name(), "no owner")),
    };
    let strict = Arc::new(hook("owners.example.com", reject));
    for validates in [false, true] {
        let cluster = match validates {
            true => cluster(&[], &[&strict]).await,
            false => cluster(&[&strict], &[]).await,
        };
        let before = cluster.replica.revision();
        strict.inject_conflicts([]);
        cluster.call("POST", CONFIG_MAPS, config_map("a", "1")).await.assert_error(
            403,
            "Forbidden",
            "admission \"owners.example.com\" denied the request: configmaps \"a\" is forbidden: no owner",
        );
        // The server retried the rejected write against the latest state, but reused the admission plugin's decision.
        // The plugin was called once in three attempts.
        assert_eq!((strict.call_count(), strict.attempts()), (1, 3));
        assert_eq!(cluster.replica.revision(), before);
    }
}

#[tokio::test]
async fn mutated_object_is_validated() {
    let set_invalid_label: AdmitFn = |review| {
        review.object_mut()["metadata"]["labels"]["x"] = "not a label!".into();
        Ok(())
    };
    let change_namespace: AdmitFn = |review| {
        review.object_mut()["metadata"]["namespace"] = "b".into();
        Ok(())
    };
    for (act, code, reason, message) in [
        (
            set_invalid_label,
            422,
            "Invalid",
            "metadata.labels: Invalid value: \"not a label!\"",
        ),
        (
            change_namespace,
            500,
            "InternalError",
            "admission \"one\" denied the request: ",
        ),
    ] {
        let one = Arc::new(hook("one", act));
        let cluster = cluster(&[&one], &[]).await;
        cluster
            .call("POST", CONFIG_MAPS, config_map("a", "1"))
            .await
            .assert_error(code, reason, message);
        assert_eq!(cluster.get(A).await.code, 404);
    }
}

#[tokio::test]
async fn plugin_additions_are_unowned_and_bump_generation() {
    let grow: AdmitFn = |review| {
        review.warn("it grew");
        review.add_audit_annotation("size", "7");
        review.object_mut()["spec"]["replicas"] = 7.into();
        review.object_mut()["metadata"]["annotations"]["grown"] = "yes".into();
        Ok(())
    };
    let one = Arc::new(hook("one", grow));
    let cluster = cluster(&[&one], &[]).await;
    let path = format!("{DEPLOYMENTS}/d");
    let rival = Identity::new("rival", [MASTERS]);
    let created = cluster
        .as_user(&rival, "POST", DEPLOYMENTS, deployment("d"))
        .await
        .ok();
    assert_eq!(created["spec"]["replicas"], 2);

    let labels = json!({"metadata": {"labels": {"x": "y"}}});
    let changed = cluster.patch(&path, "merge-patch+json", labels).await;
    assert_eq!(changed.headers["warning"], "299 - \"it grew\"");
    let changed = changed.ok();
    assert_eq!(changed["spec"]["replicas"], 7);

    // The request itself does not change the spec, but the mutating admission plugin does, so the generation is
    // incremented.
    assert_eq!(changed["metadata"]["generation"], 2);
    let managers = changed["metadata"]["managedFields"].to_string();
    assert!(managers.contains("f:x"), "{managers}");
    assert!(!managers.contains("f:grown"), "{managers}");

    let request_body = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"annotations": {"grown": "no"}}});
    let path = format!("{path}?fieldManager=other");
    let headers = [("content-type", "application/apply-patch+yaml")];
    let applied = cluster
        .send(
            Some(rival),
            "PATCH",
            &path,
            &headers,
            request_body.to_string(),
        )
        .await
        .ok();
    assert_eq!(applied["metadata"]["annotations"]["grown"], "no");
}

#[tokio::test]
async fn every_write_reaches_plugins_with_dry_run_flag() {
    let one = Arc::new(hook("one", pass));
    let cluster = cluster(&[], &[&one]).await;
    let dry = |path: &str| format!("{path}?dryRun=All");
    cluster
        .call("POST", DEPLOYMENTS, deployment("d"))
        .await
        .ok();
    cluster.call("POST", PODS, pod("p")).await.ok();

    let deployment = format!("{DEPLOYMENTS}/d");
    let one_pod = format!("{PODS}/p");
    let scale = json!({"spec": {"replicas": 5}});
    let status = json!({"status": {"replicas": 2}});
    let binding = json!({"target": {"kind": "Node", "name": "n"}});
    let before = cluster.replica.revision();
    one.inject_conflicts([]);

    let merge = "merge-patch+json";
    cluster
        .call("POST", &dry(CONFIG_MAPS), config_map("a", "1"))
        .await
        .ok();
    cluster
        .patch(&dry(&deployment), merge, scale.clone())
        .await
        .ok();
    cluster
        .patch(&dry(&format!("{deployment}/scale")), merge, scale)
        .await
        .ok();
    cluster
        .patch(&dry(&format!("{deployment}/status")), merge, status)
        .await
        .ok();
    cluster
        .call("POST", &dry(&format!("{one_pod}/binding")), binding)
        .await
        .ok();
    cluster
        .call("POST", &dry(&format!("{one_pod}/eviction")), json!({}))
        .await
        .ok();
    cluster
        .call("DELETE", &dry(&one_pod), Value::Null)
        .await
        .ok();

    let calls: Vec<String> = one
        .calls()
        .iter()
        .map(|call| {
            assert_eq!(call["dryRun"], true);
            assert_eq!(call["options"]["dryRun"], json!(["All"]));
            let text = |field: &str| call[field].as_str().unwrap().to_owned();
            format!(
                "{} {} {} {}",
                text("operation"),
                text("resource"),
                text("name"),
                call["options"]["kind"]
            )
        })
        .collect();

    let expected = [
        "Create configmaps/ a \"CreateOptions\"",
        "Update deployments/ d \"UpdateOptions\"",
        "Update deployments/scale d \"UpdateOptions\"",
        "Update deployments/status d \"UpdateOptions\"",
        "Create pods/binding p \"CreateOptions\"",
        "Create pods/eviction p \"CreateOptions\"",
        "Delete pods/ p \"DeleteOptions\"",
    ];
    assert_eq!(calls, expected);
    assert_eq!(cluster.replica.revision(), before);
}
