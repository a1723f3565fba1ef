//! Moves a node to another address.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::net::TcpStream;
use trireme_daemon::Directory;
use trireme_identity::{NodeVerifier, Subject, TrustStore};

use crate::host::{ClusterCidrs, check_address};
use crate::node_record::NodeRecord;

const KUBELET_PORT: u16 = 10250;
/// Usually nothing responds at the previous address, and the node's start waits for this.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Saves the node's new address, unless the node still runs at the previous one.
pub async fn apply(directory: &Directory, record: &mut NodeRecord, address: IpAddr) -> Result<()> {
    let previous = record.address;
    ensure!(
        address.is_ipv4() == previous.is_ipv4(),
        "--address {address} is not in the cluster's primary IP family, in which this node has had {previous}"
    );
    check_address(address)?;
    let cidrs = ClusterCidrs {
        pods: &record.cluster_cidr,
        services: &record.service_cidr,
    };
    cidrs.check_excludes_address(address)?;

    let probe = tokio::time::timeout(PROBE_TIMEOUT, user_at(directory, previous)).await;
    ensure!(
        probe.ok().flatten() != Some(format!("system:node:{}", record.name)),
        "node {} is running at {previous}, so {} is a copy of its data directory. To use this machine as another node, \
         run `trireme leave`, and join with another --name",
        record.name,
        directory.root().display()
    );

    tracing::info!(%previous, %address, "the node's address has changed");
    record.address = address;
    record.save(directory)
}

/// Returns the common name in the certificate of the kubelet API at `address`, if it belongs to this cluster.
async fn user_at(directory: &Directory, address: IpAddr) -> Option<String> {
    let ca_pem = directory.read("tls/ca.pem").ok()??;
    let mut tls = trireme_client::client_config(&ca_pem, None).ok()?;
    let verifier = NodeVerifier(TrustStore::of(&ca_pem).ok()?);
    tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    tls.alpn_protocols.clear();

    let stream = TcpStream::connect((address, KUBELET_PORT)).await.ok()?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
    let stream = connector.connect(address.into(), stream).await.ok()?;
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    Some(Subject::of(certificate)?.common_name)
}
