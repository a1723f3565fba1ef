//! Conformance cases for service account tokens and TokenReview.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::objects::{expect_fields, find_item, items, text, with};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "ServiceAccounts should mount an API token into pods",
        mounted_token,
    ),
    (
        "ServiceAccounts should create a serviceAccountToken and ensure a successful TokenReview",
        token_request,
    ),
];

const ACCOUNT: &str = "robot";

/// Returns the user info from a TokenReview of `token`, which must belong to the test account.
fn user_of(context: &CaseContext, token: &str) -> Result<Value> {
    let reviews = context.cluster_scoped("authentication.k8s.io/v1", "TokenReview");
    let mut review = reviews.send("POST", "", json!({"spec": {"token": token}}))?;
    let name = format!("system:serviceaccount:{}:{ACCOUNT}", context.namespace);
    expect_fields(
        &review["status"],
        &json!({"authenticated": true, "error": null, "user": {"username": name}}),
    )?;
    Ok(review["status"]["user"].take())
}

fn token_request(context: &CaseContext) -> Result<()> {
    let accounts = context.core("ServiceAccount");
    accounts.create(json!({"metadata": {"name": ACCOUNT}}))?;
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "metadata": {}, "spec": {}, "status": {}});
    let issued = accounts.send("POST", &format!("{ACCOUNT}/token"), request)?;
    user_of(context, text(&issued["status"]["token"])).map(drop)
}

/// Checks that a mounted token carries its own ID and identifies its pod and node.
fn mounted_token(context: &CaseContext) -> Result<()> {
    context
        .core("ServiceAccount")
        .create(json!({"metadata": {"name": ACCOUNT}}))?;
    let pod = context.start(with(
        context.pod("bearer", json!({})),
        json!({"spec": {"serviceAccountName": ACCOUNT}}),
    ))?;
    let read = |file: &str| {
        context.exec(
            "bearer",
            "main",
            &format!("cat /var/run/secrets/kubernetes.io/serviceaccount/{file}"),
        )
    };
    expect_fields(
        &context.core("ConfigMap").get("kube-root-ca.crt")?["data"],
        &json!({"ca.crt": read("ca.crt")?}),
    )?;
    expect_fields(&pod["metadata"], &json!({"namespace": read("namespace")?}))?;

    let user = user_of(context, &read("token")?)?;
    for group in [
        "authenticated",
        "serviceaccounts",
        &format!("serviceaccounts:{}", context.namespace),
    ] {
        find_item(&user["groups"], &json!(format!("system:{group}")))?;
    }

    let extra = |key: &str| items(&user["extra"][format!("authentication.kubernetes.io/{key}")]);
    ensure!(
        matches!(extra("credential-id"), [id] if text(id).starts_with("JTI=")),
        "the token has no credential ID: {user}"
    );

    let node = context
        .cluster_scoped("v1", "Node")
        .get(text(&pod["spec"]["nodeName"]))?;
    for (prefix, object) in [("pod", &pod), ("node", &node)] {
        for field in ["name", "uid"] {
            let key = format!("{prefix}-{field}");
            ensure!(
                extra(&key) == [object["metadata"][field].clone()],
                "unexpected {key} in {user}"
            );
        }
    }
    Ok(())
}
