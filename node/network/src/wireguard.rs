//! WireGuard keys and peers, managed with `wg` from wireguard-tools.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use trireme_secret::Secret;

use crate::{NetworkError, PeerRoute, command};

pub const INTERFACE: &str = "trireme-wg";
const PORT: u16 = 51820;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    #[serde(with = "trireme_secret::exposed")]
    pub private: Secret,
    /// The public keys of the other nodes, by node name.
    pub peers: BTreeMap<String, String>,
}

pub fn generate_key() -> Result<String, NetworkError> {
    command::run("wg", &["genkey"], "")
}

pub fn public_key(private: &str) -> Result<String, NetworkError> {
    command::run("wg", &["pubkey"], private)
}

/// Returns the interface's public key, port and peers as text. A part that cannot be read is empty.
pub(crate) fn configuration() -> [String; 3] {
    ["public-key", "listen-port", "allowed-ips"]
        .map(|part| command::run("wg", &["show", INTERFACE, part], "").unwrap_or_default())
}

/// Returns true for 32 bytes in canonical base64. Nodes publish their own keys, and `wg` rejects all peers if one is invalid.
fn is_key(text: &str) -> bool {
    matches!(text.as_bytes(), [start @ .., last, b'='] if start.len() == 42 && b"AEIMQUYcgkosw048".contains(last))
        && text
            .bytes()
            .take(42)
            .all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte))
}

impl Keys {
    /// Configures the interface without interrupting existing sessions. Traffic for a node without a key is dropped.
    pub(crate) fn apply(&self, peers: &[PeerRoute]) -> Result<(), NetworkError> {
        let mut config = format!(
            "[Interface]\nPrivateKey = {}\nListenPort = {PORT}\n",
            self.private.expose()
        );
        for peer in peers {
            let Some(key) = self.peers.get(&peer.node).filter(|key| is_key(key)) else {
                continue;
            };
            let address = peer.addresses.first;
            let allowed = [
                Some(address.to_string()),
                peer.addresses.second.map(|address| address.to_string()),
                peer.ipv4.map(|cidr| cidr.to_string()),
                peer.ipv6.map(|cidr| cidr.to_string()),
            ];
            let allowed = allowed.into_iter().flatten().collect::<Vec<_>>().join(",");
            config += &format!(
                "[Peer]\nPublicKey = {key}\nEndpoint = {}\nAllowedIPs = {allowed}\n",
                SocketAddr::new(address, PORT)
            );
        }
        command::run("wg", &["syncconf", INTERFACE, "/proc/self/fd/0"], &config).map(drop)
    }
}
