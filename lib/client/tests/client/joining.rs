//! Tests of joining with a token that pins the CA.

use rcgen::Certificate;
use sha2::{Digest, Sha256};
use trireme_client::{Error, JoinToken, certificate_sha256, join, v1};

use crate::support::{FakeCluster, TestCa};

fn hash(certificate: &Certificate) -> [u8; 32] {
    Sha256::digest(certificate.der()).into()
}

fn request() -> v1::JoinRequest {
    v1::JoinRequest {
        name: "node-1".to_string(),
        ..Default::default()
    }
}

#[tokio::test]
async fn the_right_token_is_sent_to_the_right_cluster() {
    let cluster = FakeCluster::start(2);
    cluster.servers[0].kill();
    let certificate = &cluster.authority.certificate;
    assert_eq!(
        certificate_sha256(&certificate.pem()).unwrap(),
        hash(certificate)
    );
    let token = JoinToken::new(b"secret".to_vec(), hash(certificate));
    let reply = join(cluster.addresses(), &token, request(), cluster.dialer())
        .await
        .unwrap();
    assert_eq!(reply.certificate_pem, format!("node-1 with {token}"));
}

#[tokio::test(start_paused = true)]
async fn another_clusters_server_never_sees_the_token() {
    let cluster = FakeCluster::start(1);
    let other = TestCa::new("another CA");
    let token = JoinToken::new(b"secret".to_vec(), hash(&other.certificate));
    let (tls, _) = trireme_client::pinned_config(*token.ca_sha256()).unwrap();
    let mut config = trireme_client::ClientConfig::new(cluster.addresses(), tls, "x");
    config.dialer = cluster.dialer();
    config.deadline = std::time::Duration::from_millis(300);
    let client = trireme_client::Client::new(config).unwrap();
    let error = client.cluster_status().await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert!(
        error
            .to_string()
            .contains("CA does not match the CA hash in the join token"),
        "{error}"
    );
    assert_eq!(cluster.requests(0), 0);
}

#[tokio::test(start_paused = true)]
async fn leaf_must_be_signed_by_pinned_ca() {
    // The pinned CA's certificate is public, so an impostor could present a chain that consists of the impostor's own
    // leaf certificate and the pinned CA's certificate. The client must therefore check that the pinned CA signed the
    // leaf.
    let cluster = FakeCluster::start(1);
    let impostor = TestCa::impostor(&cluster.authority);
    let impostor = FakeCluster::start_with(1, std::sync::Arc::new(impostor));
    let (tls, _) = trireme_client::pinned_config(hash(&cluster.authority.certificate)).unwrap();
    let mut config = trireme_client::ClientConfig::new(impostor.addresses(), tls, "x");
    config.dialer = impostor.dialer();
    config.deadline = std::time::Duration::from_millis(300);
    let client = trireme_client::Client::new(config).unwrap();
    let error = client.cluster_status().await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert_eq!(impostor.requests(0), 0);
}

#[tokio::test]
async fn token_of_another_cluster_fails_immediately() {
    let cluster = FakeCluster::start(2);
    let other = TestCa::new("another CA");
    let token = JoinToken::new(b"secret".to_vec(), hash(&other.certificate));
    let error = join(cluster.addresses(), &token, request(), cluster.dialer())
        .await
        .unwrap_err();
    assert!(!error.is_transient());
    assert_eq!(
        error.to_string(),
        "join as node-1 at s0:6443, s1:6443: the server's CA does not match the CA hash in the join token: check \
         that the server address and the token belong to the same cluster"
    );
}
