//! Conformance cases for admission webhook match conditions.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};

use crate::objects::{expect_error, expect_fields, text, wait_until, with};
use crate::policies::ADMISSION;
use crate::{Case, CaseContext, TIMEOUT};

pub const CASES: &[Case] = &[
    (
        "AdmissionWebhook should mutate everything except 'skip-me' configmaps",
        skipped,
    ),
    (
        "AdmissionWebhook should be able to create and update mutating webhook configurations with match conditions",
        |scene| create_and_update(scene, MUTATING),
    ),
    (
        "AdmissionWebhook should be able to create and update validating webhook configurations with match conditions",
        |scene| create_and_update(scene, VALIDATING),
    ),
    (
        "AdmissionWebhook should reject mutating webhook configurations with invalid match conditions",
        |scene| invalid_conditions(scene, MUTATING),
    ),
    (
        "AdmissionWebhook should reject validating webhook configurations with invalid match conditions",
        |scene| invalid_conditions(scene, VALIDATING),
    ),
];

const MUTATING: &str = "MutatingWebhookConfiguration";
const VALIDATING: &str = "ValidatingWebhookConfiguration";

/// An admission or conversion webhook server that runs in the test process, behind the Service `hook`. It listens on
/// the address of the cluster's network bridge, which all servers and nodes can reach.
pub struct Webhook {
    /// The `clientConfig` for a webhook configuration.
    pub client: Value,
}

impl Webhook {
    /// Starts a webhook server that runs until the test process exits. For each review object that it receives, the
    /// server passes the `request` field to `respond` to build the response.
    pub fn start(context: &CaseContext, respond: fn(&Value) -> Value) -> Result<Webhook> {
        let address = &context.cluster.state()?["gateway"];
        let listener = TcpListener::bind((text(address), 0))?;
        let port = listener.local_addr()?.port();
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([format!("hook.{}.svc", context.namespace)])?
            .self_signed(&key)?;
        let private = PrivateKeyDer::try_from(key.serialize_der()).map_err(anyhow::Error::msg)?;
        let config =
            ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(vec![certificate.der().clone()], private)?;
        let config = Arc::new(config);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let config = config.clone();
                std::thread::spawn(move || {
                    if let Err(error) = handle_review(config, stream, respond) {
                        println!("webhook request failed: {error:#}");
                    }
                });
            }
        });
        context.core("Service").create(json!({"metadata": {"name": "hook"}, "spec": {"ports": [{"name": "https", "port": 8443}]}}))?;
        context.namespaced("discovery.k8s.io/v1", "EndpointSlice").create(json!({
            "metadata": {"name": "hook", "labels": {"kubernetes.io/service-name": "hook"}}, "addressType": "IPv4",
            "endpoints": [{"addresses": [address]}], "ports": [{"name": "https", "port": port}]}))?;
        Ok(Webhook {
            client: with(
                client(context),
                json!({"caBundle": STANDARD.encode(certificate.pem())}),
            ),
        })
    }
}

fn client(context: &CaseContext) -> Value {
    json!({"service": {"namespace": context.namespace, "name": "hook", "path": "/review", "port": 8443}})
}

fn handle_review(
    config: Arc<ServerConfig>,
    stream: TcpStream,
    respond: fn(&Value) -> Value,
) -> Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(config)?, stream));
    let head = stream
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty());
    let length = head
        .filter_map(|line| {
            line.to_lowercase()
                .strip_prefix("content-length: ")?
                .parse()
                .ok()
        })
        .last();

    let mut body = vec![0; length.context("request has no Content-Length")?];
    stream.read_exact(&mut body)?;
    let review: Value = serde_json::from_slice(&body)?;
    let response = with(
        respond(&review["request"]),
        json!({"uid": review["request"]["uid"]}),
    );
    let body =
        json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})
            .to_string();
    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    let stream = stream.get_mut();
    stream.write_all((head + &body).as_bytes())?;
    stream.conn.send_close_notify();
    Ok(stream.flush()?)
}

/// Returns a webhook configuration that matches ConfigMap creation in the case's namespace.
fn configuration(context: &CaseContext, client: &Value, conditions: &Value) -> Value {
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    json!({"metadata": {"name": context.namespace}, "webhooks": [{"name": "maps.example.com", "rules": [rule], "clientConfig": client,
        "sideEffects": "None", "admissionReviewVersions": ["v1", "v1beta1"], "namespaceSelector": context.selector(), "matchConditions": conditions}]})
}

fn create_and_update(context: &CaseContext, kind: &str) -> Result<()> {
    let configurations = context.cluster_scoped(ADMISSION, kind);
    let [one, two] = ["north", "south"].map(
        |it| json!({"name": it, "expression": format!("object.metadata.namespace == '{it}'")}),
    );
    let has = |conditions: Value| {
        expect_fields(
            &configurations.get(&context.namespace)?,
            &json!({"webhooks": [{"matchConditions": conditions}]}),
        )
    };
    configurations.create(configuration(context, &client(context), &json!([one])))?;
    has(json!([one]))?;
    configurations.update(&context.namespace, &|it| {
        it["webhooks"][0]["matchConditions"] = json!([one, two])
    })?;
    has(json!([one, two]))?;
    configurations.delete(&context.namespace).map(drop)
}

fn invalid_conditions(context: &CaseContext, kind: &str) -> Result<()> {
    let conditions = json!([{"name": "nonsense", "expression": "... [] no expression"}]);
    let outcome = context
        .cluster_scoped(ADMISSION, kind)
        .create(configuration(context, &client(context), &conditions));
    let status = expect_error(outcome, 422, "Invalid")?;
    ensure!(
        text(&status["message"]).contains("compilation failed"),
        "{status}"
    );
    Ok(())
}

fn skipped(context: &CaseContext) -> Result<()> {
    let webhook = Webhook::start(context, |_| {
        let steps = json!([{"op": "add", "path": "/data/added", "value": "yes"}]);
        json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(steps.to_string())})
    })?;
    let conditions =
        json!([{"name": "skip-me", "expression": "object.metadata.name != 'skip-me'"}]);
    let configurations = context.cluster_scoped(ADMISSION, MUTATING);
    configurations.create(configuration(context, &webhook.client, &conditions))?;
    let data_of = |name: &str| -> Result<Value> {
        let maps = context.core("ConfigMap");
        let mut created =
            maps.create(json!({"metadata": {"name": name}, "data": {"own": "yes"}}))?;
        maps.delete(name)?;
        Ok(created["data"].take())
    };
    wait_until("the webhook is called", &|| {
        expect_fields(&data_of("other")?, &json!({"own": "yes", "added": "yes"}))
    })?;
    expect_fields(&data_of("skip-me")?, &json!({"own": "yes", "added": null}))?;
    configurations.delete(&context.namespace).map(drop)
}
