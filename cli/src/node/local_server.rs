//! The server that shares this node's machine, if there is one.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result};
use trireme_client::JoinToken;
use trireme_daemon::Identity;

use crate::config_file::SERVER_DIRECTORY;
use crate::connect::ClusterFlags;

/// Returns the API address of the server in the default data directory, if it has the node's address.
pub(super) fn address(node_address: IpAddr) -> Option<String> {
    let json = std::fs::read(Path::new(SERVER_DIRECTORY).join("server.json")).ok()?;
    let identity: Identity = serde_json::from_slice(&json).ok()?;

    let api_address: SocketAddr = identity.api_address.parse().ok()?;
    (api_address.ip() == node_address).then_some(identity.api_address)
}

/// Returns the ID of the server's cluster: it survives key rotations and forced recoveries, but not a restore from a
/// backup. Release 0.3.0 has recorded the service account key instead, which is the second item.
pub(super) fn cluster_keys() -> Option<[Vec<u8>; 2]> {
    let file = Path::new(SERVER_DIRECTORY).join("tls/service-account-key.pem");
    let text = std::fs::read_to_string(file).ok()?;
    let id = trireme_daemon::security::service_account_keys::cluster_id(&text);
    Some([id.into_bytes(), text.into_bytes()])
}

/// Returns the token with which the server joined. The node reads the same token from a shared configuration file.
pub(super) fn join_token() -> Option<JoinToken> {
    let text = std::fs::read_to_string(Path::new(SERVER_DIRECTORY).join("token")).ok()?;
    text.parse().ok()
}

/// Creates a node token that is valid for an hour.
pub(super) async fn create_token() -> Result<String> {
    let server = ClusterFlags {
        data: Some(SERVER_DIRECTORY.into()),
        ..ClusterFlags::default()
    };
    crate::token::create(
        &server.connect()?,
        trireme_daemon::security::token::TokenScope::Nodes,
        1,
    )
    .await
    .context("failed to get a join token from the server on this machine")
}
