//! Tests for the removal of tokens that another cluster signed, as a restored cluster finds them in its Secrets.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const TOKEN_TYPE: &str = "kubernetes.io/service-account-token";

/// Returns a token that `cluster` signed, encoded as in a Secret.
async fn issue_token(cluster: &Cluster) -> String {
    let account = json!({"metadata": {"name": "ci"}});
    cluster.call("POST", ACCOUNTS, account).await.ok();
    let path = format!("{ACCOUNTS}/ci/token");
    let response = cluster.call("POST", &path, json!({"spec": {}})).await.ok();
    STANDARD.encode(response["status"]["token"].as_str().unwrap())
}

async fn create_secret(cluster: &Cluster, name: &str, secret_type: &str, token: &str) {
    let annotations = json!({
        "kubernetes.io/service-account.name": "ci",
        "kubernetes.io/service-account.uid": "1",
    });
    let secret = json!({
        "metadata": {"name": name, "annotations": annotations},
        "type": secret_type,
        "data": {"token": token},
    });
    cluster.call("POST", SECRETS, secret).await.ok();
}

async fn stored_token(cluster: &Cluster, name: &str) -> Value {
    let secret = cluster.get(&format!("{SECRETS}/{name}")).await.ok();
    secret["data"]["token"].clone()
}

#[tokio::test]
async fn only_token_secrets_lose_a_token_that_another_key_signed() {
    let former_token = issue_token(&Cluster::start().await).await;
    let cluster = Cluster::start().await;
    let current_token = issue_token(&cluster).await;
    create_secret(&cluster, "current", TOKEN_TYPE, &current_token).await;
    create_secret(&cluster, "opaque", "Opaque", &former_token).await;
    // Secrets are updated in the order of their names, so this one is the last.
    create_secret(&cluster, "restored", TOKEN_TYPE, &former_token).await;

    let cancel = CancellationToken::new();
    let removal = async {
        while !stored_token(&cluster, "restored").await.is_null() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = cluster.api.run_api_service_controller("CA", &cancel) => panic!("the controller stopped"),
        removed = tokio::time::timeout(Duration::from_secs(30), removal) => removed.unwrap(),
    }

    assert_eq!(stored_token(&cluster, "current").await, current_token);
    assert_eq!(stored_token(&cluster, "opaque").await, former_token);
}
