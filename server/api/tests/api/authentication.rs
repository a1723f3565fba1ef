//! Tests for authentication: CertificateSigningRequests, bootstrap tokens, OIDC, impersonation and anonymous requests.

use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, DistinguishedName, DnType};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;
use trireme_api::Identity;
use trireme_identity::{CertificateAuthority, Subject};

use crate::cluster::{Cluster, PODS, TestResponse, admin};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const SELF_REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

pub fn request(name: &str, group: &str) -> Value {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    let subject = &mut parameters.distinguished_name;
    subject.push(DnType::CommonName, name);
    subject.push(DnType::OrganizationName, group);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = parameters.serialize_request(&key).unwrap().pem().unwrap();
    json!({"metadata": {"name": name}, "spec": {
        "request": STANDARD.encode(pem), "signerName": "kubernetes.io/kube-apiserver-client",
        "usages": ["client auth"], "username": "another user"}})
}

pub async fn grant(cluster: &Cluster, user: &str, rules: Value) {
    let role = json!({"metadata": {"name": user}, "rules": rules});
    cluster.call("POST", ROLES, role).await.ok();
    let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user});
    let binding = json!({"metadata": {"name": user}, "subjects": [subject], "roleRef": {
        "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": user}});
    cluster.call("POST", BINDINGS, binding).await.ok();
}

#[tokio::test]
async fn csr_approval_and_signing_require_permission() {
    let cluster = Cluster::start().await;
    let created = cluster.call("POST", REQUESTS, request("eve", "red")).await;
    let created = created.ok();
    assert_eq!(created["spec"]["username"], "admin");
    assert!(created["status"]["conditions"].is_null(), "{created}");
    let masters = request("mallory", "system:masters");
    cluster.call("POST", REQUESTS, masters).await.assert_error(
        403,
        "Forbidden",
        "use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed",
    );
    let mut invalid = request("wrong", "red");
    invalid["spec"]["request"] = STANDARD.encode("x").into();
    let rejected = cluster.call("POST", REQUESTS, invalid.clone()).await;
    rejected.assert_error(422, "Invalid", "PEM block type must be CERTIFICATE REQUEST");
    invalid["spec"]["signerName"] = "kubernetes.io/legacy-unknown".into();
    let rejected = cluster.call("POST", REQUESTS, invalid).await;
    rejected.assert_error(422, "Invalid", "the legacy signerName is not allowed");

    let approval = format!("{REQUESTS}/eve/approval");
    let mut approved = created.clone();
    approved["status"]["conditions"] =
        json!([{"type": "Approved", "status": "True", "reason": "Known"}]);
    let approver = Identity::new("boss", [""; 0]);
    let decide = json!([{"apiGroups": ["certificates.k8s.io"], "verbs": ["update"],
        "resources": ["certificatesigningrequests/approval"]}]);
    grant(&cluster, "boss", decide).await;
    let rejected = cluster
        .as_user(&approver, "PUT", &approval, approved.clone())
        .await;
    rejected.assert_error(
        403,
        "Forbidden",
        "user not permitted to approve requests with signerName \"kubernetes.io/kube-apiserver-client\"",
    );
    let signers = json!([{"apiGroups": ["certificates.k8s.io"], "verbs": ["approve"],
        "resources": ["signers"], "resourceNames": ["kubernetes.io/*"]}]);
    grant(&cluster, "approver", signers).await;
    let both = json!({"subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "boss"}]});
    let path = format!("{BINDINGS}/approver");
    cluster.patch(&path, "merge-patch+json", both).await.ok();
    let decided = cluster.as_user(&approver, "PUT", &approval, approved).await;
    let decided = decided.ok();
    let condition = &decided["status"]["conditions"][0];
    assert!(condition["lastUpdateTime"].is_string(), "{condition}");

    // A CertificateSigningRequest's certificate is set through the status subresource, and can be set only once.
    let status = format!("{REQUESTS}/eve/status");
    let write = async |pem: &str| {
        let patch = json!({"status": {"certificate": STANDARD.encode(pem)}});
        cluster.patch(&status, "merge-patch+json", patch).await
    };
    write("no certificate")
        .await
        .assert_error(422, "Invalid", "status.certificate");
    let issue = || {
        let ca = CertificateAuthority::generate("test").unwrap();
        ca.issue(&Subject::default()).unwrap().certificate_pem
    };
    let issued = write(&issue()).await.ok();
    assert_eq!(
        issued["status"]["conditions"],
        decided["status"]["conditions"]
    );
    let again = write(&issue()).await;
    again.assert_error(
        422,
        "Invalid",
        "may not modify existing certificate content",
    );
    let denied = cluster
        .as_user(&approver, "PUT", &status, issued.clone())
        .await;
    denied.assert_error(403, "Forbidden", "certificatesigningrequests/status");
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let shown = cluster
        .send(Some(admin()), "GET", REQUESTS, &table, "")
        .await;
    let cells = &shown.ok()["rows"][0]["cells"];
    assert_eq!(cells[5], "Approved,Issued", "{cells}");
}

pub async fn whoami(
    cluster: &Cluster,
    headers: &[(&str, &str)],
    identity: Option<Identity>,
) -> TestResponse {
    let json = [("content-type", "application/json")];
    let headers = [headers, &json].concat();
    cluster
        .send(identity, "POST", SELF_REVIEWS, &headers, "{}")
        .await
}

async fn bearer(cluster: &Cluster, token: &str) -> TestResponse {
    let token = format!("Bearer {token}");
    whoami(cluster, &[("authorization", &token)], None).await
}

#[tokio::test]
async fn a_bootstrap_token_logs_in_until_it_is_deleted() {
    let cluster = Cluster::start().await;
    let token = "abcdef.0123456789abcdef";
    bearer(&cluster, token)
        .await
        .assert_error(401, "Unauthorized", "");
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token", "stringData": {
            "token-id": "abcdef", "token-secret": "0123456789abcdef",
            "usage-bootstrap-authentication": "true",
            "auth-extra-groups": "system:bootstrappers:racks"}});
    cluster.call("POST", SECRETS, secret).await.ok();
    let known = bearer(&cluster, token).await.ok();
    let info = &known["status"]["userInfo"];
    assert_eq!(info["username"], "system:bootstrap:abcdef");
    let groups = [
        "system:bootstrappers",
        "system:bootstrappers:racks",
        "system:authenticated",
    ];
    assert_eq!(info["groups"], json!(groups));
    let path = format!("{SECRETS}/bootstrap-token-abcdef");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    bearer(&cluster, token)
        .await
        .assert_error(401, "Unauthorized", "");
}

#[tokio::test]
async fn each_impersonated_attribute_needs_permission() {
    let cluster = Cluster::start().await;
    let rules = json!([
        {"apiGroups": [""], "verbs": ["impersonate"], "resources": ["users"], "resourceNames": ["eve"]},
        {"apiGroups": ["authentication.k8s.io"], "verbs": ["impersonate"], "resources": ["userextras/team"],
            "resourceNames": ["red"]}]);
    grant(&cluster, "boss", rules).await;
    let approver = || Some(Identity::new("boss", [""; 0]));
    let eve = ("impersonate-user", "eve");
    let red = ("impersonate-extra-team", "red");
    let becomes = whoami(&cluster, &[eve, red], approver()).await.ok();
    let info = &becomes["status"]["userInfo"];
    assert_eq!(info["username"], "eve");
    assert_eq!(info["extra"], json!({"team": ["red"]}));
    for (other, message) in [
        (("impersonate-extra-team", "blue"), "userextras/team"),
        (("impersonate-group", "a"), "resource \"groups\""),
        (("impersonate-uid", "1"), "resource \"uids\""),
    ] {
        let rejected = whoami(&cluster, &[eve, other], approver()).await;
        rejected.assert_error(403, "Forbidden", message);
    }
    let uid = ("impersonate-uid", "1");
    let all = whoami(&cluster, &[eve, uid], Some(admin())).await.ok();
    assert_eq!(all["status"]["userInfo"]["uid"], "1");
}

/// A mock OIDC issuer on loopback.
struct Issuer {
    url: String,
    /// The issuer's self-signed certificate, which also serves as its CA.
    certificate_pem: String,
    keys: Arc<Mutex<Vec<Value>>>,
    server: AbortOnDropHandle<()>,
}

struct Signer {
    name: &'static str,
    pair: EcdsaKeyPair,
}

impl Signer {
    fn new(name: &'static str) -> Signer {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap();
        Signer { name, pair }
    }

    fn jwk(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| URL_SAFE_NO_PAD.encode(part));
        json!({"kty": "EC", "crv": "P-256", "alg": "ES256", "use": "sig", "kid": self.name, "x": x, "y": y})
    }

    fn token(&self, issuer: &str, user: &str) -> String {
        let header = json!({"alg": "ES256", "kid": self.name});
        let claims = json!({"iss": issuer, "aud": "cluster", "sub": user, "exp": 1_i64 << 33});
        let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = parts.join(".");
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.unwrap()))
    }
}

async fn issuer() -> Issuer {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let parameters = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let certificate = parameters.self_signed(&key).unwrap();
    let provider = Arc::new(trireme_identity::crypto_provider());
    let private = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], private)
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let keys = Arc::new(Mutex::new(Vec::new()));
    let denied = url.clone();
    let shown = keys.clone();
    let server = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else {
                continue;
            };
            let service = hyper::service::service_fn(|request: Request<Incoming>| {
                let document = match request.uri().path() {
                    "/keys" => json!({"keys": *shown.lock().unwrap()}),
                    _ => json!({"issuer": denied, "jwks_uri": format!("{denied}/keys")}),
                };
                let body = Full::new(Bytes::from(document.to_string()));
                async move { Ok::<_, !>(Response::new(body)) }
            });
            let connection = hyper::server::conn::http1::Builder::new();
            let served = connection.serve_connection(TokioIo::new(stream), service);
            // Connection errors do not matter once the response is sent.
            let _ = served.await;
        }
    });
    Issuer {
        url,
        certificate_pem: certificate.pem(),
        keys,
        server: AbortOnDropHandle::new(server),
    }
}

#[tokio::test]
async fn oidc_tokens_authenticate_users() {
    let cluster = Cluster::start().await;
    let issuer = issuer().await;
    let first = Signer::new("first");
    let second = Signer::new("second");
    issuer.keys.lock().unwrap().push(first.jwk());
    let eve = first.token(&issuer.url, "eve");
    bearer(&cluster, &eve)
        .await
        .assert_error(401, "Unauthorized", "");
    let file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{
            "issuer": {"url": issuer.url, "audiences": ["cluster"], "certificateAuthority": issuer.certificate_pem},
            "claimMappings": {"username": {"claim": "sub", "prefix": "login:"}},
        }],
        "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]},
    });
    cluster
        .api
        .set_authentication_config(&file.to_string())
        .unwrap();
    let known = bearer(&cluster, &eve).await.ok();
    assert_eq!(known["status"]["userInfo"]["username"], "login:eve");
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let token_review = json!({"spec": {"token": eve}});
    let review = cluster.call("POST", reviews, token_review).await.ok();
    assert_eq!(review["status"]["authenticated"], true);
    cluster.send(None, "GET", "/livez", &[], "").await.ok();
    let closed = cluster.send(None, "GET", "/version", &[], "").await;
    closed.assert_error(401, "Unauthorized", "");

    // An invalid AuthenticationConfiguration is rejected, and the previous configuration stays in effect.
    let mut invalid = file.clone();
    invalid["jwt"][0]["issuer"]["audiences"] = json!([]);
    let errors = cluster
        .api
        .set_authentication_config(&invalid.to_string())
        .unwrap_err()
        .errors;
    assert!(
        errors[0].starts_with("jwt[0].issuer.audiences"),
        "{errors:?}"
    );
    bearer(&cluster, &eve).await.ok();

    // After the OIDC issuer rotates its signing key, tokens signed with the new key are accepted and tokens signed with
    // the old key are rejected.
    let joe = second.token(&issuer.url, "joe");
    bearer(&cluster, &joe)
        .await
        .assert_error(401, "Unauthorized", "");
    *issuer.keys.lock().unwrap() = vec![second.jwk()];
    bearer(&cluster, &joe).await.ok();
    bearer(&cluster, &eve)
        .await
        .assert_error(401, "Unauthorized", "");

    // While the OIDC issuer is down, tokens are still verified with its cached keys, even after the authentication
    // configuration is reloaded.
    issuer.server.abort();
    cluster
        .api
        .set_authentication_config(&file.to_string())
        .unwrap();
    bearer(&cluster, &joe).await.ok();
    cluster.get(PODS).await.ok();
}

#[tokio::test]
async fn anonymous_user_can_get_public_objects() {
    let cluster = Cluster::start().await;
    let maps = "/api/v1/namespaces/default/configmaps";
    let map = json!({"metadata": {"name": "open"}, "data": {"a": "b"}});
    cluster.call("POST", maps, map).await.ok();
    let path = format!("{maps}/open");
    let read = async || cluster.send(None, "GET", &path, &[], "").await;
    read().await.assert_error(401, "Unauthorized", "");
    grant(
        &cluster,
        "system:anonymous",
        json!([{"apiGroups": [""], "verbs": ["get"], "resources": ["configmaps"], "resourceNames": ["open"]}]),
    )
    .await;
    assert_eq!(read().await.ok()["data"]["a"], "b");
    let listed = cluster.send(None, "GET", maps, &[], "").await;
    listed.assert_error(401, "Unauthorized", "");
}

/// StructuredAuthenticationConfigurationJWKSMetrics.
#[tokio::test]
async fn jwks_metrics_cover_the_configured_issuers() {
    let cluster = Cluster::start().await;
    let configure = |issuers: Value| {
        let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": issuers});
        cluster
            .api
            .set_authentication_config(&file.to_string())
            .unwrap();
    };
    let issuer = issuer().await;
    let signer = Signer::new("first");
    issuer.keys.lock().unwrap().push(signer.jwk());
    configure(json!([{
        "issuer": {"url": issuer.url, "audiences": ["cluster"], "certificateAuthority": issuer.certificate_pem},
        "claimMappings": {"username": {"claim": "sub", "prefix": "login:"}},
    }]));
    bearer(&cluster, &signer.token(&issuer.url, "eve"))
        .await
        .ok();

    let metrics = cluster.get("/metrics").await.ok().to_string();
    assert!(metrics.contains("jwks_fetch_last_key_set_info{"));
    assert!(metrics.contains("jwks_fetch_last_timestamp_seconds{"));

    configure(json!([]));
    let metrics = cluster.get("/metrics").await.ok().to_string();
    assert!(!metrics.contains("jwt_issuer_hash"));
}
