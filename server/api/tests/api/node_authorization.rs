//! Tests a node's access to objects that its own pods do not reference.

use serde_json::{Value, json};
use trireme_api::{Identity, NODES};
use trireme_proto::v1;
use trireme_proto::v1::resources_client::ResourcesClient;

use crate::cluster::{Cluster, PODS, pod};
use crate::transport::{resource, serve_cluster};

const NODE_PATH: &str = "/api/v1/nodes";

fn node() -> Identity {
    Identity::new("system:node:n1", [NODES])
}

async fn create_nodes(cluster: &Cluster) {
    for name in ["n1", "n2"] {
        let node = json!({
            "metadata": {"name": name, "annotations": {"note": "confidential"}},
            "spec": {"podCIDR": "10.42.1.0/24"},
        });
        cluster.call("POST", NODE_PATH, node).await.ok();
    }
}

#[tokio::test]
async fn a_node_reads_only_the_network_view_of_other_nodes_and_their_pods() {
    let server = serve_cluster(Cluster::start().await).await;
    let cluster = &server.cluster;
    let start = cluster.replica.revision();
    create_nodes(cluster).await;
    let mut theirs = pod("theirs");
    theirs["spec"]["nodeName"] = "n2".into();
    theirs["spec"]["containers"][0]["env"] = json!([{"name": "A", "value": "confidential"}]);
    theirs["spec"]["containers"][0]["ports"] = json!([{"name": "web", "containerPort": 80}]);
    cluster.call("POST", PODS, theirs).await.ok();
    let policy = json!({"metadata": {"name": "allow"},
        "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}});
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    cluster.call("POST", policies, policy).await.ok();

    let get = async |path: &str| cluster.as_user(&node(), "GET", path, Value::Null).await;
    get("/api/v1/nodes/n1").await.ok();
    for path in [NODE_PATH, "/api/v1/nodes/n2", "/api/v1/pods"] {
        get(path).await.assert_error(403, "Forbidden", "");
    }

    let certificate = server.ca.issue("system:node:n1", NODES);
    let mut client = ResourcesClient::new(server.channel(Some(&certificate)).await);
    for (plural, needed) in [("nodes", "10.42.1.0/24"), ("pods", "containerPort")] {
        let list = v1::ListRequest {
            resource: resource(plural),
            ..Default::default()
        };
        let mut objects = client.list(list).await.unwrap().into_inner().items;
        for resource_version in [String::new(), start.to_string()] {
            let watch = v1::WatchRequest {
                resource: resource(plural),
                resource_version,
                ..Default::default()
            };
            let mut events = client.watch(watch).await.unwrap().into_inner();
            objects.extend(events.message().await.unwrap().unwrap().object);
        }
        assert!(objects.len() >= 3);
        for object in objects {
            let json = String::from_utf8_lossy(&object.json);
            assert!(
                json.contains(needed) && !json.contains("confidential"),
                "{json}"
            );
        }

        let table = v1::TableRequest {
            resource: resource(plural),
            ..Default::default()
        };
        let denied = client.table(table).await.unwrap_err();
        assert_eq!(denied.code(), tonic::Code::PermissionDenied);
    }
}

#[tokio::test]
async fn the_network_view_comes_with_a_warning() {
    const WARNING_KEY: &str = "trireme-warning-bin";
    let server = serve_cluster(Cluster::start().await).await;
    create_nodes(&server.cluster).await;
    let certificate = server.ca.issue("system:node:n1", NODES);
    let mut client = ResourcesClient::new(server.channel(Some(&certificate)).await);

    for (selector, is_reduced) in [("", true), ("metadata.name=n1", false)] {
        let list = v1::ListRequest {
            resource: resource("nodes"),
            field_selector: selector.to_owned(),
            ..Default::default()
        };
        let listed = client.list(list).await.unwrap();
        assert_eq!(listed.metadata().get_bin(WARNING_KEY).is_some(), is_reduced);

        let watch = v1::WatchRequest {
            resource: resource("nodes"),
            field_selector: selector.to_owned(),
            ..Default::default()
        };
        let events = client.watch(watch).await.unwrap();
        assert_eq!(events.metadata().get_bin(WARNING_KEY).is_some(), is_reduced);
    }
}

#[tokio::test]
async fn a_node_gets_tokens_only_for_the_audiences_of_the_pod() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "app"}});
    cluster.call("POST", accounts, account).await.ok();
    let driver =
        json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": "storage"}]}});
    cluster
        .call("POST", "/apis/storage.k8s.io/v1/csidrivers", driver)
        .await
        .ok();
    let mut mine = pod("mine");
    mine["spec"]["nodeName"] = "n1".into();
    mine["spec"]["serviceAccountName"] = "app".into();
    mine["spec"]["volumes"] = json!([
        {"name": "a", "projected": {"sources": [{"serviceAccountToken": {"audience": "sts", "path": "t"}}]}},
        {"name": "b", "csi": {"driver": "d"}},
    ]);
    let mine = cluster.call("POST", PODS, mine).await.ok();

    let request = async |audiences: &[&str]| {
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "mine", "uid": mine["metadata"]["uid"]});
        let body = json!({"spec": {"audiences": audiences, "boundObjectRef": bound}});
        cluster
            .as_user(&node(), "POST", &format!("{accounts}/app/token"), body)
            .await
    };
    for audiences in [&[][..], &["sts"], &["storage"]] {
        request(audiences).await.ok();
    }
    for audiences in [&["vault"][..], &["istio-ca"], &["sts", "storage"]] {
        request(audiences)
            .await
            .assert_error(403, "Forbidden", "audience");
    }

    let ambient = json!({"metadata": {"labels": {"istio.io/dataplane-mode": "ambient"}}});
    cluster
        .patch("/api/v1/namespaces/default", "merge-patch+json", ambient)
        .await
        .ok();
    request(&["istio-ca"]).await.ok();

    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let role = json!({"metadata": {"name": "vault"}, "rules": [
        {"verbs": ["request-serviceaccounts-token-audience"], "apiGroups": [""], "resources": ["vault"]}]});
    cluster
        .call("POST", &format!("{rbac}/clusterroles"), role)
        .await
        .ok();
    let binding = json!({"metadata": {"name": "vault"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "vault"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": NODES}]});
    cluster
        .call("POST", &format!("{rbac}/clusterrolebindings"), binding)
        .await
        .ok();
    request(&["vault"]).await.ok();
}

#[tokio::test]
async fn a_node_cannot_give_itself_an_owner() {
    let cluster = Cluster::start().await;
    create_nodes(&cluster).await;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "1"});
    let patch = json!({"metadata": {"ownerReferences": [owner]}});
    let headers = [("content-type", "application/merge-patch+json")];
    cluster
        .send(
            Some(node()),
            "PATCH",
            "/api/v1/nodes/n1",
            &headers,
            patch.to_string(),
        )
        .await
        .assert_error(403, "Forbidden", "ownerReferences");
}
