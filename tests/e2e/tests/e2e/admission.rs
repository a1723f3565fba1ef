//! End-to-end tests of admission webhooks and ValidatingAdmissionPolicy, which are registered with kubectl. The test
//! runs a webhook server that mutates pods, rejects pods and returns warnings. It also creates a CEL policy that
//! rejects Deployments, and mesh policies that cannot be enforced.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::{Cluster, Kubectl, eventually};
use rcgen::{CertificateParams, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};

const UP: [&str; 5] = ["--servers", "3", "--nodes", "0", "--no-sample"];
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time within which a new policy must take effect on every server.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
const SERVICE: &str = "hook.default.svc";

/// An admission webhook server that runs in the test process. It listens on the address of the cluster's network
/// bridge, which all servers and nodes can reach.
struct Webhook {
    address: SocketAddr,
    bundle: String,
}

impl Webhook {
    /// Starts the server, which runs until the test process exits.
    fn start(cluster: &Cluster) -> Result<Webhook> {
        let state = cluster.state()?;
        let gateway = state["ipv6"]["gateway"]
            .as_str()
            .or(state["gateway"].as_str());
        let gateway: IpAddr = gateway.context("up.json has no gateway address")?.parse()?;
        let listener = TcpListener::bind((gateway, 0))?;
        let address = listener.local_addr()?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let names = vec![gateway.to_string(), SERVICE.to_owned()];
        let certificate = CertificateParams::new(names)?.self_signed(&key)?;
        let private = PrivateKeyDer::try_from(key.serialize_der()).map_err(anyhow::Error::msg)?;
        let provider = Arc::new(trireme_identity::crypto_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], private)?;
        let config = Arc::new(config);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let config = config.clone();
                thread::spawn(move || {
                    if let Err(error) = handle_review(config, stream) {
                        println!("webhook request failed: {error:#}");
                    }
                });
            }
        });
        Ok(Webhook {
            address,
            bundle: STANDARD.encode(certificate.pem()),
        })
    }

    /// Returns a webhook configuration that sends pod creations to `path`.
    fn configuration(&self, kind: &str, path: &str, client: &Value) -> String {
        let mut client = client.clone();
        client["caBundle"] = self.bundle.as_str().into();
        let name = path.trim_start_matches('/');
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let webhook = json!({"name": format!("{name}.example.com"), "clientConfig": client, "rules": [rule],
            "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 5});
        json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name},
            "webhooks": [webhook]})
        .to_string()
    }
}

/// Handles one AdmissionReview request.
fn handle_review(config: Arc<ServerConfig>, stream: TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(config)?, stream));
    let mut path = String::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let line = line.trim_end();
        if line.is_empty() {
            break;
        }
        if path.is_empty() {
            path = line
                .split(' ')
                .nth(1)
                .context("request line has no path")?
                .to_owned();
        }
        if let Some((name, value)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse()?;
        }
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    let review: Value = serde_json::from_slice(&body)?;
    let mut response = match path.split('?').next() {
        Some("/change") => mutation_response(),
        _ => validation_response(&review["request"]["object"]),
    };
    response["uid"] = review["request"]["uid"].clone();

    let reply = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    let reply = reply.to_string();
    let stream = stream.get_mut();
    write!(
        stream,
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{reply}",
        reply.len()
    )?;
    stream.conn.send_close_notify();
    stream.flush()?;
    Ok(())
}

fn mutation_response() -> Value {
    let steps = json!([{"op": "add", "path": "/metadata/annotations", "value": {"example.com/seen": "yes"}}]);
    json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(steps.to_string())})
}

fn validation_response(pod: &Value) -> Value {
    match pod["metadata"]["name"] == "bad" {
        true => json!({"allowed": false, "status": {"message": "no bad pods", "code": 403}}),
        false => json!({"allowed": true, "warnings": ["pods are seen"]}),
    }
}

#[test]
fn webhooks_and_policies_are_enforced() -> Result<()> {
    let cluster = Cluster::up(&UP)?;
    check_all(&cluster).with_context(|| cluster.logs())?;
    cluster.down()
}

#[test]
#[ignore = "repeats the webhook test in an IPv6 cluster"]
fn webhooks_are_reached_over_ipv6() -> Result<()> {
    let cidrs = [
        ("TRIREME_CLUSTER_CIDR", "fd42::/56"),
        ("TRIREME_SERVICE_CIDR", "fd43::/112"),
    ];
    let cluster = Cluster::up_with(&UP, &cidrs)?;
    check_webhooks(&cluster).with_context(|| cluster.logs())?;
    cluster.down()
}

fn check_all(cluster: &Cluster) -> Result<()> {
    check_webhooks(cluster)?;
    let kubectl = cluster.kubectl("1.37")?;
    check_policies(cluster, &kubectl)?;
    check_unenforceable_mesh_policy(&kubectl)
}

/// Checks that a policy for a Gateway with shared proxies is rejected, whichever of the two is written last.
fn check_unenforceable_mesh_policy(kubectl: &Kubectl) -> Result<()> {
    let gateway = |name: &str| {
        format!(
            "{{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {{name: {name}}},
              spec: {{gatewayClassName: trireme, listeners: [{{name: http, port: 80, protocol: HTTP}}]}}}}"
        )
    };
    let policy = |name: &str| {
        format!(
            "{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: {name}}},
              spec: {{targetRefs: [{{group: gateway.networking.k8s.io, kind: Gateway, name: {name}}}]}}}}"
        )
    };
    for (first, second) in [(gateway("a"), policy("a")), (policy("b"), gateway("b"))] {
        kubectl.apply(&format!("---\n{first}"))?;
        let error = kubectl.apply(&format!("---\n{second}")).err();
        let error = format!("{:#}", error.context("both objects were accepted")?);
        ensure!(
            error.contains("would not be enforced for Gateway"),
            "{error}"
        );
    }
    Ok(())
}

fn check_webhooks(cluster: &Cluster) -> Result<()> {
    let new = cluster.kubectl("1.37")?;
    let old = cluster.kubectl("1.20")?;
    let webhook = Webhook::start(cluster)?;
    check_mutation(&new, &old, &webhook)?;
    check_validation(&new, &webhook)
}

fn run(kubectl: &Kubectl, name: &str) -> Result<std::process::Output> {
    kubectl.run(&["run", name, "--image=trireme.local/hello"])
}

/// Checks that a mutating webhook behind a Service applies to pods created by users and by controllers.
fn check_mutation(new: &Kubectl, old: &Kubectl, webhook: &Webhook) -> Result<()> {
    let address = webhook.address.ip();
    let port = webhook.address.port();
    let family = if address.is_ipv6() { "IPv6" } else { "IPv4" };
    new.apply(&format!(
        "
apiVersion: v1
kind: Service
metadata: {{name: hook}}
spec: {{ports: [{{name: https, port: 443}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: hook, labels: {{kubernetes.io/service-name: hook}}}}
addressType: {family}
endpoints: [{{addresses: ['{address}']}}]
ports: [{{name: https, port: {port}}}]
"
    ))?;

    let client = json!({"service": {"namespace": "default", "name": "hook", "path": "/change"}});
    let kind = "MutatingWebhookConfiguration";
    new.apply(&webhook.configuration(kind, "/change", &client))?;
    let listed = new.ok(&["get", "mutatingwebhookconfigurations"])?;
    ensure!(listed.contains("WEBHOOKS"), "{listed}");

    let output = run(old, "web")?;
    ensure!(output.status.success(), "{output:?}");
    let pod = new.json(&["get", "pod", "web"])?;
    let is_mutated = |pod: &Value| pod["metadata"]["annotations"]["example.com/seen"] == "yes";
    ensure!(is_mutated(&pod), "{pod}");
    new.ok(&[
        "create",
        "deployment",
        "many",
        "--image=trireme.local/hello",
    ])?;
    eventually("the Deployment's pod is mutated too", TIMEOUT, || {
        let pods = new.json(&["get", "pods", "-l", "app=many"])?;
        ensure!(
            pods["items"]
                .as_array()
                .is_some_and(|it| it.iter().any(is_mutated)),
            "{pods}"
        );
        Ok(())
    })?;
    Ok(())
}

fn check_validation(kubectl: &Kubectl, webhook: &Webhook) -> Result<()> {
    let client = json!({"url": format!("https://{}/check", webhook.address)});
    let kind = "ValidatingWebhookConfiguration";
    kubectl.apply(&webhook.configuration(kind, "/check", &client))?;
    let error = kubectl.fails(&["run", "bad", "--image=trireme.local/hello"])?;
    let expected = "admission webhook \"check.example.com\" denied the request: no bad pods";
    ensure!(error.contains(expected), "{error}");
    let output = run(kubectl, "good")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success() && stderr.contains("Warning: pods are seen"),
        "{stderr}"
    );
    Ok(())
}

/// Creates a ValidatingAdmissionPolicy, and checks that every API server promptly enforces it.
fn check_policies(cluster: &Cluster, kubectl: &Kubectl) -> Result<()> {
    kubectl.apply(
        "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: few}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [apps], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [deployments]}
  validations:
  - {expression: object.spec.replicas <= 3, messageExpression: \"'at most 3, not ' + string(object.spec.replicas)\"}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: few}
spec: {policyName: few, validationActions: [Deny]}
",
    )?;

    let expected =
        "ValidatingAdmissionPolicy 'few' with binding 'few' denied request: at most 3, not 5";
    for server in SERVERS {
        let address = cluster.machine(server)?["address"].clone();
        let address = format!(
            "https://{}:6443",
            address.as_str().context("machine has no address")?
        );
        let arguments = [
            "--server",
            &address,
            "create",
            "deployment",
            "five",
            "--replicas=5",
            "--image=trireme.local/hello",
            "--dry-run=server",
        ];
        let (_, elapsed) = eventually("the policy is enforced", PROPAGATION_TIMEOUT, || {
            let error = kubectl.fails(&arguments)?;
            ensure!(error.contains(expected), "{error}");
            Ok(())
        })?;
        println!("enforced on {server} after {elapsed:?}");
    }

    let arguments = [
        "create",
        "deployment",
        "three",
        "--replicas=3",
        "--image=trireme.local/hello",
    ];
    kubectl.ok(&arguments)?;
    Ok(())
}
