//! Checks that stock Envoy accepts the configuration generated for every golden file. The Envoy binary comes from the
//! `ENVOY` environment variable or from `scripts/peers.sh`. The test is skipped if the binary is missing.

use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message;
use trireme_mesh::{Kind, Mesh, Role, Workload};
use trireme_proxy_xds::pb::envoy::config::bootstrap::v3::{Bootstrap, bootstrap};
use trireme_proxy_xds::pb::envoy::config::cluster::v3::{Cluster, cluster};
use trireme_proxy_xds::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use trireme_proxy_xds::pb::envoy::config::listener::v3::{Listener, filter::ConfigType};
use trireme_proxy_xds::pb::envoy::config::route::v3::RouteConfiguration;
use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use trireme_proxy_xds::{pack, unpack};

use crate::support::{all_resources, mesh, workload};

/// Lets resources refer to ADS. Envoy does not connect to it when it only validates.
const ADS: &str = "{static_resources: {clusters: [{name: ads}]},
    dynamic_resources: {ads_config: {api_type: GRPC, grpc_services: [{envoy_grpc: {cluster_name: ads}}]}}}";

/// Builds a static Envoy bootstrap from the xDS resources that are generated for `client`. Route configurations are
/// inlined in their listeners, and endpoints are inlined in their clusters.
fn bootstrap_of(mesh: &Mesh, client: &Workload) -> Bootstrap {
    let mut listeners = Vec::new();
    let mut clusters = Vec::new();
    let mut routes = Vec::new();
    let mut loads = Vec::new();
    for (kind, resource) in all_resources(mesh, client) {
        match kind {
            Kind::Listener => {
                listeners.push(unpack::<Listener>(&resource.body).expect("valid listener"))
            }
            Kind::Cluster => {
                clusters.push(unpack::<Cluster>(&resource.body).expect("valid cluster"))
            }
            Kind::Route => {
                routes.push(unpack::<RouteConfiguration>(&resource.body).expect("routes"))
            }
            Kind::Endpoint => {
                loads.push(unpack::<ClusterLoadAssignment>(&resource.body).expect("endpoints"))
            }
            Kind::Secret => {}
        }
    }

    // Envoy would read the certificate files that a listener names. The generated tests supply such files.
    listeners.retain(|it| !String::from_utf8_lossy(&it.encode_to_vec()).contains(".pem"));
    for listener in &mut listeners {
        let chains = listener
            .filter_chains
            .iter_mut()
            .chain(&mut listener.default_filter_chain);
        for filter in chains.flat_map(|it| &mut it.filters) {
            let Some(ConfigType::TypedConfig(any)) = &mut filter.config_type else {
                continue;
            };
            let Ok(mut manager) = unpack::<hcm::HttpConnectionManager>(any) else {
                continue;
            };
            if let Some(hcm::http_connection_manager::RouteSpecifier::Rds(rds)) =
                &manager.route_specifier
            {
                let found = routes
                    .iter()
                    .find(|it| it.name == rds.route_config_name)
                    .expect("the listener's route configuration should exist");
                manager.route_specifier = Some(
                    hcm::http_connection_manager::RouteSpecifier::RouteConfig(found.clone()),
                );
            }
            *any = pack(&manager);
        }
    }

    for one in &mut clusters {
        if let Some(eds) = one.eds_cluster_config.take() {
            one.cluster_discovery_type = Some(cluster::ClusterDiscoveryType::Type(
                cluster::DiscoveryType::Static as i32,
            ));
            one.load_assignment = loads
                .iter()
                .find(|it| it.cluster_name == eds.service_name)
                .cloned();
        }
    }

    Bootstrap {
        static_resources: Some(bootstrap::StaticResources {
            listeners,
            clusters,
            ..bootstrap::StaticResources::default()
        }),
        ..Bootstrap::default()
    }
}

/// Returns the path of Envoy, or reports a skip.
pub fn binary() -> Option<PathBuf> {
    let installed = || trireme_testing::peers().join("envoy/bin/envoy");
    let envoy = std::env::var_os("ENVOY").map_or_else(installed, PathBuf::from);
    if !envoy.exists() {
        trireme_testing::skip(format!(
            "{} is missing; run scripts/peers.sh",
            envoy.display()
        ));
        return None;
    }
    Some(envoy)
}

/// Returns Envoy's output if it rejects the configuration.
pub fn rejection(envoy: &Path, bootstrap: &Bootstrap) -> Option<String> {
    let file = tempfile::Builder::new()
        .suffix(".pb")
        .tempfile()
        .expect("a temporary file");
    std::fs::write(&file, bootstrap.encode_to_vec()).expect("written");
    let output = Command::new(envoy)
        .args(
            "--mode validate --log-level error --service-node n --service-cluster c -c".split(' '),
        )
        .arg(file.path())
        .args(["--config-yaml", ADS])
        .output()
        .expect("failed to run Envoy");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (!output.status.success()).then_some(text)
}

#[test]
fn envoy_accepts_golden_configuration() {
    let Some(envoy) = binary() else { return };
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let base = std::fs::read_to_string(folder.join("base.yaml")).expect("base.yaml");
    let mut rejections = Vec::new();
    let mut validated = 0;
    for entry in std::fs::read_dir(&folder).expect("failed to read the golden directory") {
        let path = entry.expect("failed to read a directory entry").path();
        if path.extension().is_none_or(|it| it != "yaml") || path.ends_with("base.yaml") {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("YAML");
        let mesh = mesh(&format!("{base}\n---\n{text}"));
        for line in text.lines().filter_map(|line| line.strip_prefix("# for: ")) {
            let client = workload(line);
            if client.role == Role::Grpc {
                continue;
            }
            validated += 1;
            if let Some(output) = rejection(&envoy, &bootstrap_of(&mesh, &client)) {
                rejections.push(format!("{} for {line}: {output}", path.display()));
            }
        }
    }

    println!("Envoy validated {validated} configurations");
    assert!(validated > 20);
    assert!(rejections.is_empty(), "{}", rejections.join("\n"));
}
