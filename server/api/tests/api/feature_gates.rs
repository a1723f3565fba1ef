//! Tests for small behaviors that Kubernetes enables by default with a feature gate.

use std::sync::{Arc, OnceLock, Weak};

use serde_json::{Value, json};
use trireme_api::{ExternalPlugin, ExternalPlugins, Identity, Review};
use trireme_model::meta;
use trireme_model::status::Status;

use crate::authentication::grant;
use crate::cluster::{CONFIG_MAPS, Cluster, PODS, admin, config_map};

/// AggregatedDiscoveryRemoveBetaType.
#[tokio::test]
async fn aggregated_discovery_has_no_beta_version() {
    let cluster = Cluster::start().await;
    for (version, kind) in [("v2", "APIGroupDiscoveryList"), ("v2beta1", "APIGroupList")] {
        let accept = format!(
            "application/json;g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList,application/json"
        );
        let headers = [("accept", accept.as_str())];
        let response = cluster
            .send(Some(admin()), "GET", "/apis", &headers, "")
            .await;
        assert_eq!(response.ok()["kind"], kind);
    }
}

/// AuthorizePodWebsocketUpgradeCreatePermission.
#[tokio::test]
async fn websocket_to_a_container_needs_the_create_verb() {
    let cluster = Cluster::start().await;
    let rules = json!([{"apiGroups": [""], "resources": ["*"], "verbs": ["get"]}]);
    grant(&cluster, "reader", rules).await;
    let reader = Identity::new("reader", [""; 0]);
    for subresource in ["exec", "attach", "portforward"] {
        let path = format!("{PODS}/a/{subresource}");
        let response = cluster.as_user(&reader, "GET", &path, Value::Null).await;
        response.assert_error(403, "Forbidden", "cannot create resource");
    }
}

/// CRDObservedGenerationTracking.
#[tokio::test]
async fn crd_status_keeps_its_observed_generations() {
    let cluster = Cluster::start().await;
    cluster.create_crd(crate::crd::definition()).await;
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/tabs.example.com/status";
    let mut crd = cluster.get(path).await.ok();
    crd["status"]["observedGeneration"] = 1.into();
    crd["status"]["conditions"][0]["observedGeneration"] = 1.into();

    let updated = cluster.call("PUT", path, crd).await.ok();
    assert_eq!(updated["status"]["observedGeneration"], 1);
    assert_eq!(updated["status"]["conditions"][0]["observedGeneration"], 1);
}

/// TokenRequestServiceAccountUIDValidation.
#[tokio::test]
async fn token_request_with_another_uid_is_rejected() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "robot"}});
    let account = cluster.call("POST", accounts, account).await.ok();

    let path = format!("{accounts}/robot/token");
    let request = |uid: &str| json!({"metadata": {"uid": uid}, "spec": {}});
    cluster
        .call("POST", &path, request(meta::uid(&account)))
        .await
        .ok();
    let response = cluster.call("POST", &path, request("other")).await;
    response.assert_error(409, "Conflict", "does not match the UID");
}

#[tokio::test]
async fn token_request_with_another_name_or_namespace_is_rejected() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "robot"}});
    cluster.call("POST", accounts, account).await.ok();

    let path = format!("{accounts}/robot/token");
    for (namespace, name, code) in [
        ("default", "robot", 201),
        ("default", "other", 422),
        ("other", "robot", 400),
    ] {
        let request = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {}});
        let response = cluster.call("POST", &path, request).await;
        assert_eq!(response.code, code, "{}", response.body);
    }
}

/// A validating plugin that takes the first generated name before the request can commit it.
#[derive(Default)]
struct NameCollision {
    cluster: OnceLock<Weak<Cluster>>,
    taken_name: OnceLock<String>,
}

#[async_trait::async_trait]
impl ExternalPlugin for NameCollision {
    fn name(&self) -> &str {
        "name-collision"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        meta::generate_name(review.object()) == "web-"
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let name = review.name().to_owned();
        if self.taken_name.set(name.clone()).is_ok() {
            let cluster = self.cluster.get().and_then(Weak::upgrade).unwrap();
            let rival = config_map(&name, "rival");
            // A separate task keeps the state of the two requests apart.
            let create = async move { cluster.call("POST", CONFIG_MAPS, rival).await.ok() };
            tokio::spawn(create).await.unwrap();
        }
        Ok(())
    }
}

/// RetryGenerateName.
#[tokio::test]
async fn generated_name_is_replaced_after_a_collision() {
    let collision = Arc::new(NameCollision::default());
    let plugins = ExternalPlugins {
        mutating: Vec::new(),
        validating: vec![collision.clone()],
    };
    let cluster = Arc::new(Cluster::with_admission_plugins(plugins, |_| {}).await);
    collision.cluster.set(Arc::downgrade(&cluster)).unwrap();

    let object = json!({"metadata": {"generateName": "web-"}});
    let created = cluster.call("POST", CONFIG_MAPS, object).await.ok();
    let taken_name = collision.taken_name.get().unwrap();
    assert_ne!(meta::name(&created), taken_name.as_str());
}
