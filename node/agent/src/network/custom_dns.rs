//! Follows the cluster's custom DNS rules; see [`trireme_model::cluster_dns`].

use std::sync::Arc;

use trireme_client::{Change, Informer, InformerOptions};
use trireme_model::cluster_dns::{CONFIG_MAP, NAMESPACE, Rules};
use trireme_model::kinds;
use trireme_network::dns::CustomRules;

use super::NodeNetwork;
use super::checkpoint::Checkpoint;

/// Passes each version of the ConfigMap to the DNS server. Never returns.
pub(crate) async fn run(network: Arc<NodeNetwork>) {
    let options = InformerOptions {
        namespace: Some(NAMESPACE.to_owned()),
        field_selector: format!("metadata.name={CONFIG_MAP}"),
        ..InformerOptions::default()
    };
    let client = network.context.client.clone();
    let (_informer, mut changes) = Informer::start(client, kinds::CONFIG_MAP, options);

    let host = &network.data_plane.host;
    let mut wanted = CustomRules::default();
    while let Some(change) = changes.recv().await {
        match change {
            Change::Upsert(config_map) => {
                let Rules { zones, hosts, .. } = Rules::from_config_map(&config_map);
                wanted = CustomRules { zones, hosts };
            }
            Change::Delete(_) => wanted = CustomRules::default(),
            // An empty first list replaces the checkpoint's rules.
            Change::Progress { .. } => {}
        }
        if *host.custom_dns.borrow() != wanted {
            host.custom_dns.send_replace(wanted.clone());
            host.changed(Checkpoint::CustomDns);
        }
    }
}
