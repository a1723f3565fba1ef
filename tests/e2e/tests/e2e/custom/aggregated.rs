//! API aggregation: an extension API server behind an APIService, used with kubectl like a built-in API.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::{Cluster, ExternalHost, Kubectl, eventually};
use rcgen::{CertificateParams, KeyPair};

use super::{TIMEOUT, UP, expect_contains};

const NAME: &str = "v1.sky.example.com";
const CONFIGURATION: &str = "configmap/extension-apiserver-authentication";

#[test]
fn aggregated_api_server_is_served() -> Result<()> {
    let cluster = Cluster::up(&UP)?;
    let outside = ExternalHost::start(7, "outside.test")?;
    check_all(&cluster, &outside).with_context(|| cluster.logs())?;
    cluster.down()
}

/// The process of the test's extension API server. It is killed when this value is dropped.
struct Server(Child);

impl Server {
    fn start(outside: &ExternalHost, certificate: &Path, ca_file: &Path) -> Result<Server> {
        let mut command = Command::new(e2e::kubectl::peers().join("python/bin/python"));
        command
            .args(["-c", include_str!("stars.py")])
            .args([certificate, ca_file]);
        Ok(Server(outside.spawn(&mut command)?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors, because the extension API server process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn check_all(cluster: &Cluster, outside: &ExternalHost) -> Result<()> {
    let new = cluster.kubectl("1.37")?;
    let old = cluster.kubectl("1.20")?;
    let condition = "--for=condition=Available";
    eventually("the built-in groups have APIServices", TIMEOUT, || {
        new.ok(&["wait", condition, "apiservice/v1.", "apiservice/v1.apps"])
    })?;
    let ca_file = write_front_proxy_ca(&new, cluster.scratch())?;
    let (certificate, bundle) = certificate(cluster.scratch())?;
    let server = Server::start(outside, &certificate, &ca_file)?;
    new.apply(&manifest(&outside.address.to_string(), &bundle))?;
    let wait = ["wait", condition, "apiservice", NAME, "--timeout=60s"];
    new.ok(&wait)?;

    let resources = new.ok(&["api-resources", "--api-group=sky.example.com"])?;
    expect_contains(&resources, &["stars", "st", "Star"])?;
    let explained = new.ok(&["explain", "stars.spec"])?;
    expect_contains(&explained, &["What it looks like.", "How bright it is."])?;
    let star =
        r#"{"apiVersion": "sky.example.com/v1", "kind": "Star", "metadata": {"name": "vega"}}"#;
    let created = new.with_input(&["create", "--validate=false", "-f", "-"], star)?;
    let stderr = String::from_utf8_lossy(&created.stderr).into_owned();
    ensure!(created.status.success(), "{stderr}");
    for kubectl in [&old, &new] {
        let found = kubectl.ok(&["get", "st", "-o", "name"])?;
        ensure!(found.trim() == "star.sky.example.com/vega", "{found}");
    }
    let star = new.json(&["get", "star", "vega"])?;
    let seen_by = &star["metadata"]["annotations"]["seen-by"];
    ensure!(seen_by.as_str().is_some_and(|it| !it.is_empty()), "{star}");
    let error = new.fails(&["get", "stars", "--as=jane"])?;
    expect_contains(&error, &["cannot list resource \"stars\""])?;

    // When the extension server is down, only the API group that it serves becomes unavailable.
    drop(server);
    let error = new.fails(&[
        "get",
        "--raw",
        "/apis/sky.example.com/v1/namespaces/default/stars",
    ])?;
    expect_contains(&error, &["service unavailable"])?;
    eventually("the APIService reports the failure", TIMEOUT, || {
        let output = new.ok(&["get", "apiservice", NAME])?;
        expect_contains(&output, &["False (FailedDiscoveryCheck)"])
    })?;
    new.ok(&["get", "namespaces"])?;
    new.ok(&["create", "configmap", "meanwhile"])?;
    let _server = Server::start(outside, &certificate, &ca_file)?;
    new.ok(&wait)?;
    new.ok(&["delete", "apiservice", NAME])?;
    eventually("the group is removed", TIMEOUT, || {
        new.fails(&["get", "--raw", "/apis/sky.example.com/v1"])
    })?;
    Ok(())
}

/// Writes the front-proxy CA, which extension servers must trust, to a file and returns the path.
fn write_front_proxy_ca(kubectl: &Kubectl, scratch: &Path) -> Result<PathBuf> {
    let configuration = kubectl.json(&["get", "-n", "kube-system", CONFIGURATION])?;
    let pem = configuration["data"]["requestheader-client-ca-file"].as_str();
    let path = scratch.join("front-proxy.pem");
    std::fs::write(
        &path,
        pem.context("requestheader-client-ca-file is missing")?,
    )?;
    Ok(path)
}

/// Generates a self-signed certificate for the extension API server. Returns two values: the path of a file with the
/// certificate and its key, and the base64-encoded certificate for the APIService's `caBundle`.
fn certificate(scratch: &Path) -> Result<(PathBuf, String)> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let parameters = CertificateParams::new(vec!["stars.default.svc".to_owned()])?;
    let certificate = parameters.self_signed(&key)?.pem();
    let path = scratch.join("stars.pem");
    std::fs::write(&path, format!("{certificate}{}", key.serialize_pem()))?;
    Ok((path, STANDARD.encode(certificate)))
}

fn manifest(address: &str, bundle: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata: {{name: stars}}
spec: {{ports: [{{name: https, port: 443, targetPort: 8443}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: stars, labels: {{kubernetes.io/service-name: stars}}}}
addressType: IPv4
ports: [{{name: https, port: 8443, protocol: TCP}}]
endpoints: [{{addresses: [{address}], conditions: {{ready: true}}}}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {{name: {NAME}}}
spec:
  group: sky.example.com
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 10
  caBundle: {bundle}
  service: {{namespace: default, name: stars}}
"
    )
}
