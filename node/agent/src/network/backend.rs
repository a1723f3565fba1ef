//! Selects direct routing, VXLAN or WireGuard from the metadata of the Nodes.

use super::NodeNetwork;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use trireme_client::PatchType;
use trireme_model::kinds;
use trireme_model::pod_network::{
    BACKEND_ANNOTATION, KEY_ANNOTATION, MTU_ANNOTATION, TUNNEL_LABEL,
};
use trireme_network::{Backend, PeerRoute, wireguard};
use trireme_network_feed::node::Node;

const KEY_FILE: &str = "wireguard.key";

/// The network settings in this node's own Node object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub backend: String,
    pub mtu: Option<u32>,
    pub is_tunnelled: bool,
    key: Option<String>,
}

#[derive(PartialEq, Eq)]
pub(super) struct Peer {
    pub route: PeerRoute,
    is_tunnelled: bool,
    key: Option<String>,
}

impl Peer {
    pub fn new(route: PeerRoute, node: &Node) -> Peer {
        Peer {
            route,
            is_tunnelled: node
                .labels
                .get(TUNNEL_LABEL)
                .is_some_and(|value| value == "true"),
            key: node.wireguard_key.clone(),
        }
    }
}

/// Returns the private and the public key. They are generated on first use.
fn key_pair(file: &Path) -> io::Result<(String, String)> {
    if !file.try_exists()? {
        let key = wireguard::generate_key().map_err(io::Error::other)?;
        trireme_atomic_file::replace(file, key.as_bytes())?;
    }
    let private = std::fs::read_to_string(file)?;
    let public = wireguard::public_key(&private).map_err(io::Error::other)?;
    Ok((private, public))
}

impl NodeNetwork {
    /// Returns `None` until the servers have configured the Node, so that no traffic takes an unencrypted path by default.
    pub(super) fn settings(&self) -> Option<Settings> {
        let node = self.context.node.borrow().clone()?;
        node.spec.as_ref()?.pod_cidr.as_ref()?;
        let annotation = |name| node.metadata.annotations.as_ref()?.get(name).cloned();
        Some(Settings {
            backend: annotation(BACKEND_ANNOTATION).unwrap_or_else(|| "auto".to_owned()),
            mtu: annotation(MTU_ANNOTATION)
                .and_then(|text| text.parse().ok())
                .filter(|mtu| *mtu > 0),
            is_tunnelled: node
                .metadata
                .labels
                .iter()
                .any(|all| all.get(TUNNEL_LABEL).is_some_and(|value| value == "true")),
            key: annotation(KEY_ANNOTATION),
        })
    }

    pub(super) async fn patch_metadata(&self, metadata: Value) -> io::Result<()> {
        let patch = json!({"metadata": metadata});
        let patched = self.context.client.patch(
            kinds::NODE,
            "",
            &self.context.config.name,
            "",
            PatchType::Merge,
            &patch,
        );
        patched.await.map(drop).map_err(io::Error::other)
    }

    /// Returns the backend. For WireGuard, also publishes this node's key.
    pub(super) async fn backend(
        &self,
        settings: &Settings,
        peers: &BTreeMap<String, Peer>,
    ) -> io::Result<Backend> {
        Ok(match settings.backend.as_str() {
            "auto" if !settings.is_tunnelled => Backend::Auto(
                peers
                    .iter()
                    .filter(|(_, peer)| peer.is_tunnelled)
                    .map(|(name, _)| name.clone())
                    .collect(),
            ),
            "auto" | "vxlan" => Backend::Vxlan,
            "direct" => Backend::Direct,
            "wireguard" => {
                let file = self.context.config.data.join(KEY_FILE);
                let pair = tokio::task::spawn_blocking(move || key_pair(&file)).await?;
                let (private, public) = pair.map_err(|error| {
                    io::Error::other(format!(
                        "{error}; WireGuard needs the package wireguard-tools"
                    ))
                })?;
                if settings.key.as_ref() != Some(&public) {
                    self.patch_metadata(json!({"annotations": {KEY_ANNOTATION: public}}))
                        .await?;
                }
                let peers = peers
                    .iter()
                    .filter_map(|(name, peer)| Some((name.clone(), peer.key.clone()?)))
                    .collect();
                Backend::WireGuard(wireguard::Keys {
                    private: private.into(),
                    peers,
                })
            }
            other => {
                return Err(io::Error::other(format!(
                    "unknown pod network {other:?}; upgrade this node"
                )));
            }
        })
    }
}
