//! Tests that the server enforces the settings that it accepts, and rejects unsupported settings. Covers Pod Security,
//! user namespaces, NodeRestriction and bound tokens.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use trireme_api::{Identity, NODES};

use crate::cluster::{CONFIG_MAPS, Cluster, PODS, TestResponse, deployment, pod};

const NAMESPACES: &str = "/api/v1/namespaces";
const NODES_PATH: &str = "/api/v1/nodes";

pub fn warnings(response: &TestResponse) -> Vec<String> {
    let all = response.headers.get_all("warning").iter();
    // Each `Warning` header has the form `299 - "text"`. Replace the escaped quotes in the text with single quotes.
    all.map(|value| value.to_str().unwrap().replace("\\\"", "'"))
        .collect()
}

fn namespace(labels: Value) -> Value {
    json!({"metadata": {"name": "n", "labels": labels}})
}

#[tokio::test]
async fn pod_security_labels_are_enforced() {
    let cluster = Cluster::start().await;
    let label = |mode: &str| format!("pod-security.kubernetes.io/{mode}");
    let invalid = namespace(json!({label("enforce"): "strict"}));
    cluster.call("POST", NAMESPACES, invalid).await.assert_error(
        422,
        "Invalid",
        "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must be one of privileged, baseline, restricted",
    );
    let baseline = namespace(json!({label("enforce"): "baseline", label("warn"): "restricted"}));
    cluster.call("POST", NAMESPACES, baseline).await.ok();
    let account = json!({"metadata": {"name": "default"}});
    let accounts = format!("{NAMESPACES}/n/serviceaccounts");
    cluster.call("POST", &accounts, account).await.ok();

    let pods = format!("{NAMESPACES}/n/pods");
    let mut host_network_pod = pod("bold");
    host_network_pod["spec"]["hostNetwork"] = true.into();
    cluster.call("POST", &pods, host_network_pod.clone()).await.assert_error(
        403,
        "Forbidden",
        "pods \"bold\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)",
    );
    let plain = cluster.call("POST", &pods, pod("plain")).await;
    let reported = warnings(&plain);
    plain.ok();
    assert!(
        reported[0].contains(
            "would violate PodSecurity 'restricted:latest': allowPrivilegeEscalation != false"
        ),
        "{reported:?}"
    );
    // A Deployment whose pod template violates the namespace's Pod Security level is admitted with a warning.
    let deployments = "/apis/apps/v1/namespaces/n/deployments";
    let mut web = deployment("web");
    web["spec"]["template"]["spec"] = host_network_pod["spec"].clone();
    let created = cluster.call("POST", deployments, web).await;
    assert!(
        warnings(&created)[0].contains("would violate"),
        "{:?}",
        warnings(&created)
    );
    created.ok();

    let stricter = json!({"metadata": {"labels": {label("enforce"): "restricted"}}});
    let path = format!("{NAMESPACES}/n");
    let changed = cluster.patch(&path, "merge-patch+json", stricter).await;
    let reported = warnings(&changed).join("\n");
    changed.ok();
    assert!(
        reported.contains("existing pods in namespace 'n' violate the new PodSecurity enforce level 'restricted:latest'")
            && reported.contains("plain: allowPrivilegeEscalation != false, unrestricted capabilities, runAsNonRoot != true, seccompProfile"),
        "{reported}"
    );
}

#[tokio::test]
async fn unknown_runtime_class_is_rejected() {
    let cluster = Cluster::start().await;
    let mut pod = pod("a");

    pod["spec"]["runtimeClassName"] = "gvisor".into();
    cluster.call("POST", PODS, pod.clone()).await.assert_error(
        403,
        "Forbidden",
        "pods \"a\" is forbidden: pod rejected: RuntimeClass \"gvisor\" not found",
    );
    let mut web = deployment("web");
    web["spec"]["template"]["spec"] = pod["spec"].clone();
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let created = cluster.call("POST", path, web).await;
    assert_eq!(warnings(&created).len(), 1, "{:?}", warnings(&created));
    created.ok();
}

#[tokio::test]
async fn user_namespace_excludes_host_namespaces() {
    let cluster = Cluster::start().await;
    let mut pod = pod("a");
    pod["spec"]["containers"][0]["securityContext"] = json!({"procMount": "Unmasked"});
    cluster.call("POST", PODS, pod.clone()).await.assert_error(
        422,
        "Invalid",
        "securityContext.procMount: Invalid value: \"Unmasked\": `hostUsers` must be false to use `Unmasked`",
    );
    pod["spec"]["hostUsers"] = false.into();
    for field in ["hostNetwork", "hostPID", "hostIPC"] {
        let mut pod = pod.clone();
        pod["spec"][field] = true.into();
        let message = format!("spec.{field}: Forbidden: when `hostUsers` is false");
        let response = cluster.call("POST", PODS, pod).await;
        response.assert_error(422, "Invalid", &message);
    }

    let mut raw = pod.clone();
    raw["spec"]["volumes"] = json!([{"name": "disk", "persistentVolumeClaim": {"claimName": "d"}}]);
    raw["spec"]["containers"][0]["volumeDevices"] =
        json!([{"name": "disk", "devicePath": "/dev/disk"}]);
    cluster.call("POST", PODS, raw.clone()).await.assert_error(
        422,
        "Invalid",
        "spec.containers[0].volumeDevices: Forbidden: when `hostUsers` is false",
    );
    cluster.call("POST", PODS, pod).await.ok();
    raw["spec"]["hostUsers"] = true.into();
    raw["spec"]["containers"][0]["securityContext"] = json!({});
    raw["metadata"]["name"] = "raw".into();
    cluster.call("POST", PODS, raw).await.ok();
}

#[tokio::test]
async fn name_field_selector_matches_resource_names() {
    let cluster = Cluster::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let role = json!({"metadata": {"name": "one"}, "rules": [{"verbs": ["list", "watch"], "apiGroups": [""],
        "resources": ["configmaps"], "resourceNames": ["mine"]}]});
    cluster
        .call("POST", &format!("{rbac}/roles"), role)
        .await
        .ok();
    let binding = json!({"metadata": {"name": "one"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "one"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "eve"}]});
    cluster
        .call("POST", &format!("{rbac}/rolebindings"), binding)
        .await
        .ok();
    let eve = Identity::new("eve", [""; 0]);
    let list = async |query: &str| {
        let path = format!("{CONFIG_MAPS}?{query}");
        cluster.as_user(&eve, "GET", &path, Value::Null).await.code
    };
    assert_eq!(list("fieldSelector=metadata.name%3Dmine").await, 200);
    assert_eq!(
        list("watch=1&timeoutSeconds=1&fieldSelector=metadata.name%3Dmine").await,
        200
    );
    assert_eq!(list("fieldSelector=metadata.name%3Dother").await, 403);
    assert_eq!(list("").await, 403);
}

#[tokio::test]
async fn yaml_accepts_utf8_and_utf16_with_bom() {
    let cluster = Cluster::start().await;
    let text = |name: &str| {
        format!(
            "apiVersion: v1\r\nkind: ConfigMap\r\nmetadata:\r\n  name: {name}\r\ndata: {{a: é}}\r\n"
        )
    };
    let units = |text: String, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        let marked = format!("\u{feff}{text}");
        marked.encode_utf16().flat_map(bytes).collect()
    };
    let bodies = [
        text("plain").into_bytes(),
        format!("\u{feff}{}", text("marked")).into_bytes(),
        units(text("little"), u16::to_le_bytes),
        units(text("big"), u16::to_be_bytes),
    ];
    for body in bodies {
        let headers = [("content-type", "application/yaml")];
        let admin = Some(crate::cluster::admin());
        let created = cluster
            .send(admin, "POST", CONFIG_MAPS, &headers, body)
            .await;
        assert_eq!(created.ok()["data"]["a"], "é");
    }

    let mut cut = units(text("cut"), u16::to_le_bytes);
    cut.pop();
    let headers = [("content-type", "application/yaml")];
    let admin = Some(crate::cluster::admin());
    let response = cluster
        .send(admin, "POST", CONFIG_MAPS, &headers, cut)
        .await;
    response.assert_error(
        400,
        "BadRequest",
        "the object provided is unrecognized: couldn't get version/kind; not UTF-16: the input is truncated or \
         uses another encoding",
    );
}

#[tokio::test]
async fn node_cannot_set_restricted_labels() {
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n1", [NODES]);
    let object = |labels: Value| json!({"metadata": {"name": "n1", "labels": labels}});
    let role = "node-role.kubernetes.io/control-plane";
    cluster
        .as_user(&node, "POST", NODES_PATH, object(json!({role: "", "disk": "ssd"})))
        .await
        .assert_error(403, "Forbidden", "node \"n1\" is not allowed to set the following labels: node-role.kubernetes.io/control-plane");
    cluster
        .as_user(&node, "POST", NODES_PATH, object(json!({"disk": "ssd"})))
        .await
        .ok();

    let path = format!("{NODES_PATH}/n1");
    let labelled = json!({"metadata": {"labels": {role: ""}}});
    cluster
        .patch(&path, "merge-patch+json", labelled)
        .await
        .ok();

    // When a node updates its Node object, it may keep a restricted label that an administrator set, but may not remove
    // the label.
    let mut node_object = cluster.get(&path).await.ok();
    node_object["metadata"]["labels"]["disk"] = "nvme".into();
    cluster
        .as_user(&node, "PUT", &path, node_object.clone())
        .await
        .ok();
    node_object["metadata"]["labels"]
        .as_object_mut()
        .unwrap()
        .remove(role);
    node_object["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("resourceVersion");
    cluster
        .as_user(&node, "PUT", &path, node_object)
        .await
        .assert_error(403, "Forbidden", "is not allowed to modify labels");
}

#[tokio::test]
async fn node_can_create_mirror_pods() {
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n1", [NODES]);
    let node_object = json!({"metadata": {"name": "n1"}});
    let registered = cluster
        .as_user(&node, "POST", NODES_PATH, node_object)
        .await
        .ok();
    let uid = &registered["metadata"]["uid"];

    let mut mirror = pod("web-n1");
    mirror["spec"]["nodeName"] = "n1".into();
    let create = async |pod: &Value| cluster.as_user(&node, "POST", PODS, pod.clone()).await;
    let rejected = create(&mirror).await;
    rejected.assert_error(403, "Forbidden", "can only create mirror pods");
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});
    mirror["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}]);

    let created = create(&mirror).await.ok();
    let spec = &created["spec"];
    assert!(
        spec["serviceAccountName"].is_null() && spec["volumes"].is_null(),
        "{spec}"
    );
    mirror["metadata"]["name"] = "robot-n1".into();
    mirror["spec"]["serviceAccountName"] = "robot".into();

    let rejected = create(&mirror).await;
    rejected.assert_error(
        403,
        "Forbidden",
        "a mirror pod may not reference serviceaccounts",
    );

    // The mirror pod annotation cannot be removed or changed.
    let path = format!("{PODS}/web-n1");
    let other = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": null}}});
    let response = cluster.patch(&path, "merge-patch+json", other).await;
    response.assert_error(
        422,
        "Invalid",
        "may not remove or update mirror pod annotation",
    );

    let resize = format!("{path}/resize");
    let more =
        json!({"spec": {"containers": [{"name": "app", "resources": {"requests": {"cpu": "1"}}}]}});
    let response = cluster
        .patch(&resize, "strategic-merge-patch+json", more)
        .await;
    response.assert_error(422, "Invalid", "static pods cannot be resized");
}

#[tokio::test]
async fn bound_token_is_invalidated_with_its_object() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "default"}});
    cluster.call("POST", accounts, account).await.ok();
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "s"}});
    cluster.call("POST", secrets, secret).await.ok();
    cluster.call("POST", PODS, pod("p")).await.ok();

    let request_token = async |kind: &str, name: &str, seconds: u64| {
        let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
        let bound = json!({"kind": kind, "apiVersion": "v1", "name": name});
        let spec = json!({"expirationSeconds": seconds, "boundObjectRef": bound});
        let status = cluster.call("POST", path, json!({"spec": spec})).await.ok()["status"].take();
        let token = status["token"].as_str().unwrap().to_owned();
        let claims = URL_SAFE_NO_PAD
            .decode(token.split('.').nth(1).unwrap())
            .unwrap();
        let claims: Value = serde_json::from_slice(&claims).unwrap();
        let lifetime = claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap();
        (token, lifetime)
    };

    // Only a token that looks automounted, which is bound to a pod and requested for 3607 seconds, has its lifetime
    // extended to one year.
    assert_eq!(request_token("Pod", "p", 3607).await.1, 365 * 24 * 3600);
    assert_eq!(request_token("Pod", "p", 3600).await.1, 3600);
    let nodes = "/api/v1/nodes";
    let node = json!({"metadata": {"name": "n"}});
    cluster.call("POST", nodes, node).await.ok();
    for (kind, name, collection) in [("Secret", "s", secrets), ("Node", "n", nodes)] {
        let (token, _) = request_token(kind, name, 1 << 32).await;
        let status_code = async || {
            let bearer = format!("Bearer {token}");
            let headers = [("authorization", bearer.as_str())];
            cluster.send(None, "GET", "/api", &headers, "").await.code
        };
        assert_eq!(status_code().await, 200);
        let path = format!("{collection}/{name}");
        cluster.call("DELETE", &path, Value::Null).await.ok();
        assert_eq!(status_code().await, 401);
    }
}

#[tokio::test]
async fn pod_token_has_node_claim_and_outlives_the_node() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "default"}});
    cluster.call("POST", accounts, account).await.ok();
    let node = json!({"metadata": {"name": "n"}});
    let node = cluster.call("POST", "/api/v1/nodes", node).await.ok();
    let mut placed = pod("p");
    placed["spec"]["nodeName"] = "n".into();
    cluster.call("POST", PODS, placed).await.ok();

    let issue = async || {
        let spec = json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p"}});
        let path = format!("{accounts}/default/token");
        cluster
            .call("POST", &path, json!({"spec": spec}))
            .await
            .ok()["status"]["token"]
            .take()
    };
    let reported = async |token: &Value| {
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        let review = json!({"spec": {"token": token}});
        let review = cluster.call("POST", path, review).await.ok();
        let extra = &review["status"]["user"]["extra"];
        ["node-name", "node-uid", "credential-id"]
            .map(|key| extra[format!("authentication.kubernetes.io/{key}")][0].clone())
    };

    let first = issue().await;
    cluster
        .call("DELETE", "/api/v1/nodes/n", Value::Null)
        .await
        .ok();

    let [name, uid, id] = reported(&first).await;
    assert_eq!((&name, &uid), (&json!("n"), &node["metadata"]["uid"]));
    assert!(id.as_str().unwrap().starts_with("JTI="), "{id}");
    let [name, uid, other_id] = reported(&issue().await).await;
    assert_eq!((name, uid), (json!("n"), Value::Null));
    assert_ne!(id, other_id);
}
