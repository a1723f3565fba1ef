//! Applies generated objects to a mesh, and has the proxy's parser and Envoy judge the resulting xDS.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use trireme_mesh::{
    Invalidation, Kind, Mesh, Resource, ScopeVersion, Subscription, Types, Workload,
};
use trireme_proxy_xds::pb::envoy::config::bootstrap::v3::{Bootstrap, bootstrap};
use trireme_proxy_xds::pb::envoy::config::cluster::v3::Cluster;
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::config::listener::v3 as listener;
use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use trireme_proxy_xds::{pack, parse, unpack};

use crate::kinds::scripts::{explain_request, workload};
use crate::{envoy, support};

/// Requests that no generated object may affect.
const BYSTANDERS: [&str; 2] = ["far GET http://far.away/", "gate GET http://far.test/"];
/// The number of resources in one run of Envoy.
const BATCH: usize = 200;

/// The versions of all resources of each workload and kind.
pub type Outcome = BTreeMap<(usize, Kind), Vec<u64>>;

/// A generated resource, with a description of the object that first produced it.
struct Sample {
    kind: Kind,
    resource: Resource,
    origin: String,
}

pub struct Judge {
    mesh: Mesh,
    proxies: Vec<(Workload, ScopeVersion)>,
    outcome: Outcome,
    bystanders: [String; 2],
    samples: BTreeMap<u64, Sample>,
    /// One failure of each generated object.
    failures: BTreeMap<String, String>,
    admitted: usize,
}

fn bystanders(mesh: &Mesh) -> [String; 2] {
    BYSTANDERS.map(|request| {
        explain_request(mesh, request)
            .lines()
            .last()
            .unwrap_or_default()
            .to_owned()
    })
}

/// Writes the files that TLS settings refer to.
fn write_certificates(directory: &Path) {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut parameters = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = parameters.self_signed(&key).unwrap().pem();
    let revoked = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(2100, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let revoked = revoked
        .signed_by(&rcgen::Issuer::new(parameters, &key))
        .unwrap();
    for (name, text) in [
        ("cert", certificate),
        ("key", key.serialize_pem()),
        ("crl", revoked.pem().unwrap()),
    ] {
        for prefix in ["", "other-"] {
            std::fs::write(directory.join(format!("{prefix}{name}.pem")), &text).unwrap();
        }
    }
}

impl Judge {
    pub fn new(context: &str, directory: &Path) -> Judge {
        write_certificates(directory);
        let mesh = crate::kinds::cluster(context);
        let proxies =
            ["web", "shop", "gate"].map(|name| (workload(&mesh, name), ScopeVersion::default()));
        let mut judge = Judge {
            bystanders: bystanders(&mesh),
            proxies: proxies.into(),
            mesh,
            outcome: Outcome::new(),
            samples: BTreeMap::new(),
            failures: BTreeMap::new(),
            admitted: 0,
        };
        assert!(
            judge.bystanders.iter().all(|it| it.contains("routed to")),
            "{:?}",
            judge.bystanders
        );
        judge.generate(
            &Invalidation {
                types: Types::ALL,
                ..Invalidation::default()
            },
            "the context",
        );
        judge
    }

    pub fn apply(&mut self, object: &Value, label: &str) -> Outcome {
        self.admitted += 1;
        let invalidation = support::apply(&mut self.mesh, object);
        self.generate(&invalidation, label);
        if bystanders(&self.mesh) != self.bystanders {
            self.failures.insert(
                label.to_owned(),
                format!("affects {:?}", bystanders(&self.mesh)),
            );
        }
        let findings = trireme_mesh::conditions::findings(&self.mesh);
        for finding in findings
            .iter()
            .filter(|finding| finding.reason == "RefusedByProxies")
        {
            self.failures
                .insert(label.to_owned(), finding.message.clone());
        }
        self.outcome.clone()
    }

    pub fn delete(&mut self, object: &Value) {
        let invalidation = support::delete(&mut self.mesh, object);
        self.generate(&invalidation, "a deletion");
    }

    fn generate(&mut self, invalidation: &Invalidation, label: &str) {
        for (index, (proxy, scope_version)) in self.proxies.iter_mut().enumerate() {
            let affected = self.mesh.affected(invalidation, proxy, *scope_version);
            *scope_version = affected.scope_version;
            for kind in support::KINDS {
                let resources = self.mesh.generate(proxy, kind, &Subscription::All);
                let versions: Vec<u64> = resources.iter().map(|it| it.version).collect();
                let before = self.outcome.insert((index, kind), versions.clone());
                let is_pushed = affected.types.contains(Types::of(kind))
                    || (kind == Kind::Endpoint && !affected.endpoints.is_empty());
                // A proxy asks for the routes of new listeners by itself.
                let is_requested = kind == Kind::Route && affected.types.contains(Types::LISTENERS);
                if before != Some(versions) && !is_pushed && !is_requested {
                    self.failures
                        .insert(label.to_owned(), format!("changes {kind:?} without a push"));
                }
                for resource in resources {
                    let origin = label.to_owned();
                    self.samples.entry(resource.version).or_insert(Sample {
                        kind,
                        resource,
                        origin,
                    });
                }
            }
        }
    }

    /// Returns all failures, after the proxy's parser and Envoy have read every distinct resource.
    pub fn finish(mut self) -> BTreeMap<String, String> {
        println!(
            "{} objects admitted, {} distinct resources",
            self.admitted,
            self.samples.len()
        );
        let samples: Vec<&Sample> = self.samples.values().collect();
        for sample in &samples {
            if let Err(error) = parse::resource(&sample.resource.body) {
                self.failures.insert(
                    sample.origin.clone(),
                    format!("the proxy rejects it: {error}"),
                );
            }
        }

        let Some(envoy) = envoy::binary() else {
            return self.failures;
        };
        let clusters = self
            .mesh
            .generate(&self.proxies[0].0, Kind::Cluster, &Subscription::All);
        let mut pending: Vec<&[&Sample]> = samples.chunks(BATCH).collect();
        while let Some(batch) = pending.pop() {
            match (
                envoy::rejection(&envoy, &bootstrap_of(&clusters, batch)),
                batch,
            ) {
                (None, _) => {}
                (Some(output), [sample]) => {
                    self.failures
                        .insert(sample.origin.clone(), format!("Envoy rejects it: {output}"));
                }
                (Some(_), _) => pending.extend(batch.chunks(batch.len().div_ceil(4))),
            }
        }
        self.failures
    }
}

/// Builds a bootstrap with `clusters`, to which filters refer, and with each sample under a name and address of its own.
fn bootstrap_of(clusters: &[Resource], samples: &[&Sample]) -> Bootstrap {
    let mut resources = bootstrap::StaticResources {
        clusters: clusters
            .iter()
            .map(|it| unpack(&it.body).unwrap())
            .collect(),
        ..Default::default()
    };

    for (port, sample) in (1..).zip(samples) {
        let (name, body) = (format!("sample-{port}"), &sample.resource.body);
        let mut listener: listener::Listener = match sample.kind {
            Kind::Listener => unpack(body).unwrap(),
            Kind::Route => listener_with(unpack(body).unwrap()),
            Kind::Cluster => {
                let mut cluster = Cluster {
                    name,
                    ..unpack(body).unwrap()
                };
                // Envoy crashes when it validates a cluster that would fetch its mTLS secrets at once. Clusters that wait
                // for EDS have the same transport sockets.
                if cluster.eds_cluster_config.is_none()
                    && String::from_utf8_lossy(&body.value).contains("ROOTCA")
                {
                    cluster.transport_socket = None;
                    cluster.transport_socket_matches.clear();
                }
                resources.clusters.push(cluster);
                continue;
            }
            Kind::Endpoint | Kind::Secret => {
                let load_assignment = unpack(body).ok();
                resources.clusters.push(Cluster {
                    name,
                    load_assignment,
                    ..Default::default()
                });
                continue;
            }
        };
        listener.name = name;
        let address = listener.address.get_or_insert_default();
        let socket = core::SocketAddress {
            address: "127.0.0.1".to_owned(),
            ..Default::default()
        };
        if let core::address::Address::SocketAddress(socket) = address
            .address
            .get_or_insert(core::address::Address::SocketAddress(socket))
        {
            socket.port_specifier = Some(core::socket_address::PortSpecifier::PortValue(port));
        }
        resources.listeners.push(listener);
    }

    Bootstrap {
        static_resources: Some(resources),
        ..Default::default()
    }
}

fn listener_with(
    routes: trireme_proxy_xds::pb::envoy::config::route::v3::RouteConfiguration,
) -> listener::Listener {
    let manager = hcm::HttpConnectionManager {
        stat_prefix: "sample".to_owned(),
        route_specifier: Some(hcm::http_connection_manager::RouteSpecifier::RouteConfig(
            routes,
        )),
        ..Default::default()
    };
    let filter = listener::Filter {
        name: "manager".to_owned(),
        config_type: Some(listener::filter::ConfigType::TypedConfig(pack(&manager))),
    };
    listener::Listener {
        filter_chains: vec![listener::FilterChain {
            filters: vec![filter],
            ..Default::default()
        }],
        ..Default::default()
    }
}
