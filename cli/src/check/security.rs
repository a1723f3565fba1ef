//! Checks a running cluster against the themes of the CIS Kubernetes Benchmark that its operator decides.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::{Method, Request, StatusCode};
use http_body_util::Empty;
use serde_json::Value;
use trireme_client::{Client, ClientConfig};
use trireme_daemon::security::token::TokenRestrictions;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_proto::v1::rotation_status::Phase;

use super::Report;
use crate::connect::Connection;
use crate::credentials::explain;
use crate::machines::Machine;
use crate::rest::items;
use crate::status::collect_status;

/// The namespaces whose pods need privileges, and that the benchmark exempts.
const SYSTEM_NAMESPACES: [&str; 2] = ["kube-system", "istio-system"];
/// The subjects that stand for everyone, or for every pod.
const BROAD_SUBJECTS: [&str; 4] = [
    "system:anonymous",
    "system:unauthenticated",
    "system:authenticated",
    "system:serviceaccounts",
];
/// The roles that every cluster grants to those subjects.
const PUBLIC_ROLES: [&str; 5] = [
    "system:basic-user",
    "system:cluster-trust-bundle-discovery",
    "system:discovery",
    "system:public-info-viewer",
    "system:service-account-issuer-discovery",
];

pub(super) async fn check(connection: &Connection, report: &mut Report) -> Result<()> {
    let client = connection.client()?;
    let status = collect_status(&client, None).await?;
    for server in Machine::all(&status) {
        let Machine::Server { address, .. } = &server else {
            continue;
        };
        let anonymous = check_anonymous(connection, address).await;
        report.require(&format!("1.2 anonymous requests, {server}"), anonymous);
        let audit = check_audit(connection, &server).await;
        report.require(&format!("3.2 audit log, {server}"), audit);
    }

    report.require("1.2 encryption at rest", check_encryption(&client).await);
    report.require("3.1 join tokens", check_tokens(&client).await);
    report.require("3.1 previous keys", check_rotation(&client).await);
    report.require("5.1 RBAC", check_bindings(&client).await);

    let mut namespaces = list(&client, kinds::NAMESPACE).await?;
    namespaces.retain(|namespace| !SYSTEM_NAMESPACES.contains(&meta::name(namespace)));
    report.require("5.2 Pod Security", check_pod_security(&namespaces));
    let policies = check_network_policies(&client, &namespaces).await;
    report.require("5.3 NetworkPolicies", policies);
    Ok(())
}

async fn list(client: &Client, kind: &Kind) -> Result<Vec<Value>> {
    Ok(client.list(kind, &Default::default()).await?.items)
}

/// Returns `success` if there are no `offenders`, and otherwise an error that names them.
fn expect_none(offenders: Vec<String>, success: &str, problem: &str) -> Result<String> {
    ensure!(offenders.is_empty(), "{problem}: {}", offenders.join(", "));
    Ok(success.to_owned())
}

async fn check_anonymous(connection: &Connection, address: &str) -> Result<String> {
    let tls = trireme_client::client_config(&connection.ca_pem().await?, None)?;
    let anonymous = Connection {
        access: connection.access.clone(),
        config: ClientConfig {
            tls: Arc::new(tls),
            ..connection.config.clone()
        },
        up: None,
    };
    let mut sender = crate::rest::connect(&anonymous, address).await?;
    let request = Request::get("/version").header("host", address);
    let response = sender.send_request(request.body(Empty::<bytes::Bytes>::new())?);
    ensure!(
        response.await?.status() == StatusCode::UNAUTHORIZED,
        "anonymous requests are authenticated; limit them to the health checks with --authentication-config"
    );
    Ok("/version needs a credential".to_owned())
}

async fn check_audit(connection: &Connection, server: &Machine) -> Result<String> {
    let body = server.request(connection, Method::GET, "/maintenance/status");
    let status: Value = serde_json::from_str(&body.await?)?;
    let path = status["flags"]["audit-log-path"][0].as_str();
    let path = path.context("requests are not logged; set --audit-log-path")?;
    Ok(format!("written to {path}"))
}

async fn check_encryption(client: &Client) -> Result<String> {
    let status = client.secrets().await?;
    ensure!(
        status.key != 0,
        "Secrets are stored in plaintext until the upgrade is finalized"
    );
    Ok(format!("Secrets are encrypted with key {}", status.key))
}

async fn check_tokens(client: &Client) -> Result<String> {
    let mut tokens = crate::token::tokens(client).await?;
    tokens.retain(|token| TokenRestrictions::of(token).expires_at.is_none());
    expect_none(
        tokens
            .iter()
            .map(|token| meta::name(token).into())
            .collect(),
        "all of them expire",
        "these never expire, so revoke them with `trireme token revoke`",
    )
}

async fn check_rotation(client: &Client) -> Result<String> {
    let status = client.rotation().await.map_err(explain)?;
    ensure!(
        status.phase() == Phase::None && status.abandoned_keys.is_empty(),
        "they are still valid; see `trireme certificates rotate --status`"
    );
    Ok("no rotation is in progress".to_owned())
}

async fn check_bindings(client: &Client) -> Result<String> {
    let mut bindings = list(client, kinds::CLUSTER_ROLE_BINDING).await?;
    bindings.retain(is_too_broad);
    expect_none(
        bindings
            .iter()
            .map(|binding| meta::name(binding).into())
            .collect(),
        "no cluster-wide role for everyone or for a default service account",
        "these ClusterRoleBindings grant a role to everyone or to a default service account",
    )
}

fn is_too_broad(binding: &Value) -> bool {
    let is_broad = |subject: &Value| match subject["kind"] == "ServiceAccount" {
        true => subject["name"] == "default",
        false => BROAD_SUBJECTS.iter().any(|name| subject["name"] == *name),
    };
    let role = &binding["roleRef"]["name"];
    items(&binding["subjects"]).iter().any(is_broad) && PUBLIC_ROLES.iter().all(|name| role != name)
}

fn check_pod_security(namespaces: &[Value]) -> Result<String> {
    let open = namespaces.iter().filter(|namespace| {
        let level = &namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"];
        level != "baseline" && level != "restricted"
    });
    expect_none(
        open.map(|namespace| meta::name(namespace).into()).collect(),
        "enforced in every namespace but the system's",
        "these namespaces allow privileged pods, so set their label pod-security.kubernetes.io/enforce",
    )
}

async fn check_network_policies(client: &Client, namespaces: &[Value]) -> Result<String> {
    let policies = list(client, kinds::NETWORK_POLICY).await?;
    let covered: BTreeSet<&str> = policies.iter().map(meta::namespace).collect();
    let names = namespaces.iter().map(meta::name);
    let open = names.filter(|name| !covered.contains(name));
    expect_none(
        open.map(str::to_owned).collect(),
        "every namespace but the system's has one",
        "these namespaces have none",
    )
}
