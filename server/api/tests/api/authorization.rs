//! Tests for authorization: RBAC, the Node authorizer, access reviews and service account tokens.

use serde_json::{Value, json};
use trireme_api::{Identity, NODES};

use crate::cluster::{CONFIG_MAPS, Cluster, PODS, admin, config_map, pod};

const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";

fn user(name: &str) -> Identity {
    Identity::new(name, [""; 0])
}

fn bind(name: &str, role_kind: &str, role: &str, user: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": role_kind, "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}],
    })
}

#[tokio::test]
async fn role_binding_changes_take_effect_immediately() {
    let cluster = Cluster::start().await;
    let eve = user("eve");
    cluster.as_user(&eve, "GET", PODS, Value::Null).await.assert_error(
        403,
        "Forbidden",
        "pods is forbidden: User \"eve\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\"",
    );
    cluster
        .call("POST", BINDINGS, bind("eve", "ClusterRole", "view", "eve"))
        .await
        .ok();
    cluster.as_user(&eve, "GET", PODS, Value::Null).await.ok();
    cluster
        .as_user(&eve, "GET", "/api/v1/pods", Value::Null)
        .await
        .assert_error(403, "Forbidden", "at the cluster scope");
    cluster.as_user(&eve, "GET", "/api/v1/namespaces/default/secrets/x", Value::Null).await.assert_error(
        403,
        "Forbidden",
        "secrets \"x\" is forbidden: User \"eve\" cannot get resource \"secrets\" in API group \"\" in the namespace \"default\"",
    );
    cluster
        .as_user(&eve, "POST", PODS, pod("a"))
        .await
        .assert_error(403, "Forbidden", "cannot create resource \"pods\"");
    cluster
        .call("DELETE", &format!("{BINDINGS}/eve"), Value::Null)
        .await
        .ok();
    cluster
        .as_user(&eve, "GET", PODS, Value::Null)
        .await
        .assert_error(403, "Forbidden", "");

    // Every authenticated user can use discovery.
    cluster
        .as_user(&eve, "GET", "/apis", Value::Null)
        .await
        .ok();
    cluster
        .as_user(&eve, "GET", "/metrics", Value::Null)
        .await
        .assert_error(403, "Forbidden", "cannot get path \"/metrics\"");
}

#[tokio::test]
async fn privilege_escalation_is_rejected() {
    let cluster = Cluster::start().await;
    let boss = user("boss");
    cluster
        .call(
            "POST",
            BINDINGS,
            bind("boss", "ClusterRole", "admin", "boss"),
        )
        .await
        .ok();

    let role = |resources: Value| {
        json!({"metadata": {"name": "r"}, "rules": [
        {"verbs": ["get"], "apiGroups": [""], "resources": resources}]})
    };
    cluster
        .as_user(&boss, "POST", ROLES, role(json!(["nodes"])))
        .await
        .assert_error(
            403,
            "Forbidden",
            "is attempting to grant RBAC permissions not currently held",
        );
    cluster
        .as_user(&boss, "POST", ROLES, role(json!(["pods"])))
        .await
        .ok();
    cluster
        .as_user(&boss, "POST", BINDINGS, bind("b", "Role", "r", "eve"))
        .await
        .ok();
    cluster
        .as_user(
            &boss,
            "POST",
            BINDINGS,
            bind("c", "ClusterRole", "cluster-admin", "boss"),
        )
        .await
        .assert_error(403, "Forbidden", "not currently held");
}

#[tokio::test]
async fn node_can_access_only_its_own_objects() {
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n1", [NODES]);
    let as_node = |name: &str| json!({"metadata": {"name": name}});
    cluster
        .as_user(&node, "POST", "/api/v1/nodes", as_node("n1"))
        .await
        .ok();
    cluster
        .as_user(&node, "POST", "/api/v1/nodes", as_node("n2"))
        .await
        .assert_error(403, "Forbidden", "not allowed to create");
    cluster
        .call("POST", "/api/v1/nodes", as_node("n2"))
        .await
        .ok();
    let status = json!({"status": {"nodeInfo": {"kubeletVersion": "v1"}}});
    let patch = async |name: &str, body: &Value| {
        let path = format!("/api/v1/nodes/{name}/status");
        let headers = [("content-type", "application/merge-patch+json")];
        cluster
            .send(
                Some(node.clone()),
                "PATCH",
                &path,
                &headers,
                body.to_string(),
            )
            .await
    };
    patch("n1", &status).await.ok();
    patch("n2", &status)
        .await
        .assert_error(403, "Forbidden", "");

    let secret = |name: &str| json!({"metadata": {"name": name}, "stringData": {"k": "v"}});
    let secrets = "/api/v1/namespaces/default/secrets";
    cluster.call("POST", secrets, secret("used")).await.ok();
    cluster.call("POST", secrets, secret("other")).await.ok();
    let mut mine = pod("mine");
    mine["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "used"}}]);
    cluster.call("POST", PODS, mine).await.ok();
    cluster
        .as_user(&node, "GET", &format!("{secrets}/used"), Value::Null)
        .await
        .assert_error(403, "Forbidden", "");
    let binding = json!({"target": {"kind": "Node", "name": "n1"}});
    cluster
        .call("POST", &format!("{PODS}/mine/binding"), binding)
        .await
        .ok();
    cluster
        .as_user(&node, "GET", &format!("{secrets}/used"), Value::Null)
        .await
        .ok();
    cluster
        .as_user(&node, "GET", &format!("{secrets}/other"), Value::Null)
        .await
        .assert_error(403, "Forbidden", "");
    cluster
        .as_user(&node, "GET", secrets, Value::Null)
        .await
        .assert_error(403, "Forbidden", "");

    cluster
        .as_user(
            &node,
            "GET",
            "/api/v1/pods?fieldSelector=spec.nodeName=n1",
            Value::Null,
        )
        .await
        .ok();
    cluster
        .as_user(&node, "GET", "/api/v1/pods", Value::Null)
        .await
        .assert_error(403, "Forbidden", "");
    // Nodes are allowed to list namespaces as long as a NetworkPolicy exists that selects peers by label.
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let allow = json!({"metadata": {"name": "allow"},
        "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}});
    let sees = async |path: &str| cluster.as_user(&node, "GET", path, Value::Null).await;
    sees("/apis/networking.k8s.io/v1/networkpolicies")
        .await
        .ok();
    sees("/api/v1/namespaces")
        .await
        .assert_error(403, "Forbidden", "");
    let by_mode = "/api/v1/namespaces?labelSelector=istio.io/dataplane-mode";
    sees(&format!("{by_mode}%3Dambient")).await.ok();
    sees(&format!("{by_mode}!%3Dambient"))
        .await
        .assert_error(403, "Forbidden", "");
    cluster.call("POST", policies, allow).await.ok();
    sees("/api/v1/pods")
        .await
        .assert_error(403, "Forbidden", "");
    sees("/api/v1/namespaces").await.ok();
    cluster.call("POST", PODS, pod("theirs")).await.ok();
    let running = json!({"status": {"phase": "Running"}});
    let headers = [("content-type", "application/merge-patch+json")];
    let path = format!("{PODS}/mine/status");
    cluster
        .send(
            Some(node.clone()),
            "PATCH",
            &path,
            &headers,
            running.to_string(),
        )
        .await
        .ok();
    let path = format!("{PODS}/theirs/status");
    cluster
        .send(
            Some(node.clone()),
            "PATCH",
            &path,
            &headers,
            running.to_string(),
        )
        .await
        .assert_error(403, "Forbidden", "");
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    cluster
        .as_user(&node, "POST", leases, as_node("n1"))
        .await
        .ok();
    cluster
        .as_user(&node, "POST", leases, as_node("n2"))
        .await
        .assert_error(403, "Forbidden", "");
    cluster
        .as_user(&node, "DELETE", "/api/v1/nodes/n1", Value::Null)
        .await
        .assert_error(403, "Forbidden", "");
}

#[tokio::test]
async fn access_reviews_report_permissions() {
    let cluster = Cluster::start().await;
    let eve = user("eve");
    cluster
        .call("POST", BINDINGS, bind("eve", "ClusterRole", "view", "eve"))
        .await
        .ok();

    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review_for = |verb: &str| json!({"spec": {"resourceAttributes": {"verb": verb, "resource": "pods", "namespace": "default"}}});
    let response = cluster
        .as_user(&eve, "POST", reviews, review_for("list"))
        .await;
    assert_eq!(response.code, 201);
    assert_eq!(response.body["status"]["allowed"], true);
    assert!(
        response.body["status"]["reason"]
            .as_str()
            .unwrap()
            .contains("RoleBinding \"eve/default\"")
    );
    assert_eq!(
        cluster
            .as_user(&eve, "POST", reviews, review_for("delete"))
            .await
            .ok()["status"]["allowed"],
        false
    );

    let of_eve = json!({"spec": {"user": "eve", "resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "default"}}});
    let all = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    assert_eq!(
        cluster.call("POST", all, of_eve.clone()).await.ok()["status"]["allowed"],
        true
    );
    cluster
        .as_user(&eve, "POST", all, of_eve.clone())
        .await
        .assert_error(403, "Forbidden", "subjectaccessreviews");

    let local = |namespace: &str| {
        format!("/apis/authorization.k8s.io/v1/namespaces/{namespace}/localsubjectaccessreviews")
    };
    let response = cluster
        .call("POST", &local("default"), of_eve.clone())
        .await;
    assert_eq!(response.ok()["status"]["allowed"], true);
    cluster
        .call("POST", &local("kube-system"), of_eve.clone())
        .await
        .assert_error(422, "Invalid", "must match metadata.namespace");

    let rules = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let rules = cluster
        .as_user(
            &eve,
            "POST",
            rules,
            json!({"spec": {"namespace": "default"}}),
        )
        .await
        .ok();
    assert!(rules["status"]["resourceRules"].as_array().unwrap().len() > 3);

    let self_review = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let self_review = cluster
        .as_user(&eve, "POST", self_review, json!({}))
        .await
        .ok();
    assert_eq!(self_review["status"]["userInfo"]["username"], "eve");
    assert_eq!(
        self_review["status"]["userInfo"]["groups"],
        json!(["system:authenticated"])
    );
}

#[tokio::test]
async fn impersonation_needs_its_verb() {
    let cluster = Cluster::start().await;
    let as_eve = [("impersonate-user", "eve")];
    cluster
        .send(Some(admin()), "GET", PODS, &as_eve, "")
        .await
        .assert_error(403, "Forbidden", "User \"eve\"");
    cluster
        .send(
            Some(user("eve")),
            "GET",
            PODS,
            &[("impersonate-user", "admin")],
            "",
        )
        .await
        .assert_error(
            403,
            "Forbidden",
            "pods is forbidden: User \"eve\" cannot impersonate-on:user-info:list resource \"pods\"",
        );
}

#[tokio::test]
async fn service_account_token_is_valid_until_account_is_deleted() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    cluster
        .call("POST", accounts, json!({"metadata": {"name": "robot"}}))
        .await
        .ok();
    let token_request = json!({"spec": {"audiences": [], "expirationSeconds": 3600}});
    let response = cluster
        .call("POST", &format!("{accounts}/robot/token"), token_request)
        .await;
    assert_eq!(response.code, 201);
    let token = response.body["status"]["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let mut binding = bind("robot", "ClusterRole", "edit", "");
    binding["subjects"] =
        json!([{"kind": "ServiceAccount", "name": "robot", "namespace": "default"}]);
    cluster.call("POST", BINDINGS, binding).await.ok();
    let bearer = format!("Bearer {token}");
    let headers = [
        ("authorization", bearer.as_str()),
        ("content-type", "application/json"),
    ];
    cluster
        .send(
            None,
            "POST",
            CONFIG_MAPS,
            &headers,
            config_map("a", "1").to_string(),
        )
        .await
        .ok();
    // Other services can validate a service account token with a TokenReview, or verify its signature with the
    // published JWKS.
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = async |token: &str, audiences: Value| {
        let token_review = json!({"spec": {"token": token, "audiences": audiences}});
        let response = cluster.call("POST", reviews, token_review).await.ok();
        response["status"].clone()
    };
    let known = review(&token, json!([])).await;
    assert_eq!(known["authenticated"], true, "{known}");
    assert_eq!(
        known["user"]["username"],
        "system:serviceaccount:default:robot"
    );
    for (token, audiences) in [("x.y.z", json!([])), (&*token, json!(["vault"]))] {
        let unknown = review(token, audiences).await;
        assert_eq!(unknown["authenticated"], Value::Null, "{unknown}");
        assert_eq!(unknown["error"], "invalid bearer token");
    }
    let page = async |path: &str| {
        let response = cluster.send(None, "GET", path, &headers, "").await;
        response.ok()
    };
    let discovery = page("/.well-known/openid-configuration").await;
    let keys = page("/openid/v1/jwks").await;
    assert!(
        discovery["jwks_uri"]
            .as_str()
            .unwrap()
            .ends_with("/openid/v1/jwks")
    );
    // The JWKS holds a P-256 public key. Its `x` and `y` coordinates are 32 bytes each, which is 43 characters in
    // base64url.
    assert_eq!(keys["keys"][0]["x"].as_str().unwrap().len(), 43);
    assert_eq!(keys["keys"][0]["y"].as_str().unwrap().len(), 43);

    let forged = format!("{bearer}x");
    cluster
        .send(None, "GET", CONFIG_MAPS, &[("authorization", &forged)], "")
        .await
        .assert_error(401, "Unauthorized", "");
    let short = json!({"spec": {"expirationSeconds": 5}});
    cluster
        .call("POST", &format!("{accounts}/robot/token"), short)
        .await
        .assert_error(422, "Invalid", "10 minutes");
    cluster
        .call("DELETE", &format!("{accounts}/robot"), Value::Null)
        .await
        .ok();
    cluster
        .send(None, "GET", CONFIG_MAPS, &headers, "")
        .await
        .assert_error(401, "Unauthorized", "");
}

#[tokio::test]
async fn aggregation_rule_requires_cluster_admin() {
    let cluster = Cluster::start().await;
    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let cluster_bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let manager = json!({"metadata": {"name": "manager"}, "rules": [
        {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["*"], "verbs": ["create", "update"]}]});
    cluster.call("POST", roles, manager).await.ok();
    cluster
        .call(
            "POST",
            cluster_bindings,
            bind("m", "ClusterRole", "manager", "eve"),
        )
        .await
        .ok();
    let role = json!({"metadata": {"name": "gathers"},
        "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}});
    cluster
        .as_user(&user("eve"), "POST", roles, role.clone())
        .await
        .assert_error(
            403,
            "Forbidden",
            "must have cluster-admin privileges to use an aggregationRule",
        );
    cluster.call("POST", roles, role).await.ok();
}

#[tokio::test]
async fn bootstrap_is_idempotent() {
    let cluster = Cluster::start().await;
    let before = cluster.replica.revision();
    cluster.api.ensure_bootstrap().await.unwrap();
    assert_eq!(cluster.replica.revision(), before);
    let service = cluster
        .get("/api/v1/namespaces/default/services/kubernetes")
        .await
        .ok();
    assert_eq!(service["spec"]["clusterIP"], "10.43.0.1");
    let slice = cluster
        .get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes")
        .await
        .ok();
    assert_eq!(slice["endpoints"][0]["addresses"], json!(["192.0.2.1"]));
    assert_eq!(slice["ports"][0]["port"], 6443);
    cluster
        .api
        .publish_servers(&[
            "192.0.2.1:6443".parse().unwrap(),
            "192.0.2.2:6443".parse().unwrap(),
        ])
        .await
        .unwrap();
    let slice = cluster
        .get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes")
        .await
        .ok();
    assert_eq!(slice["endpoints"].as_array().unwrap().len(), 2);

    // A server on a loopback address has no endpoints, so only its Service can be missing.
    let is_missing = |address: &str| {
        cluster
            .api
            .is_api_service_missing(&[address.parse().unwrap()])
    };
    assert!(!is_missing("192.0.2.1:6443"));
    cluster
        .call(
            "DELETE",
            "/api/v1/namespaces/default/endpoints/kubernetes",
            json!(null),
        )
        .await
        .ok();
    assert!(is_missing("192.0.2.1:6443") && !is_missing("127.0.0.1:6443"));
    cluster
        .call(
            "DELETE",
            "/api/v1/namespaces/default/services/kubernetes",
            json!(null),
        )
        .await
        .ok();
    assert!(is_missing("127.0.0.1:6443"));
    for role in trireme_api::bootstrap_objects() {
        assert!(!role["metadata"]["name"].as_str().unwrap().is_empty());
    }
}
