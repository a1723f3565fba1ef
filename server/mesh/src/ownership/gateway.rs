//! Ownership of the hostnames and ports on one gateway. Gateways with separate proxies have independent owners.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use trireme_model::istio::VirtualService;
use trireme_model::kinds;
use trireme_reconcile::ObjectKey;

use super::owners::{Claim, Owners, assignment, is_catch_all};
use super::{Claimant, DenialReason, Rank, Source, Violation, mesh};
use crate::gateway::{self, Server, Traffic, api, ingress};
use crate::gateway_name::qualify_gateways;
use crate::host;
use crate::service::ANY_ADDRESS;
use crate::view::View;
use crate::workload::Workload;

/// The namespaces that own the hostnames and ports of one gateway. The default value has no owners and permits
/// everything.
#[derive(Debug, Default)]
pub struct GatewayOwners {
    is_active: bool,
    owners: Owners,
    claims: Vec<Claim>,
    /// The Gateways that cannot use a port because an object in another namespace holds it. The key is the losing
    /// Gateway and the port, and the value is the object that holds the port.
    displaced: BTreeMap<(Source, u32), Source>,
}

/// Records that a gateway server listens on a port, for resolving port conflicts between namespaces.
struct PortUse {
    source: Source,
    port: u32,
    /// The kind of traffic (HTTP or TLS) that other gateway servers must carry in order to share this port. `None` if
    /// this server needs the port exclusively. A server needs that if it cannot distinguish connections by hostname. It
    /// also needs that if it binds a specific address, because a specific address takes precedence over the wildcard
    /// address.
    shares_with: Option<Traffic>,
    rank: Rank,
}

/// Returns the key under which ownership of `host` is tracked. The catch-all host `*` is owned separately on each port,
/// as `*:PORT`. Any other host has one owner for all ports.
fn name(host: &str, port: u32) -> String {
    match host {
        "*" => format!("*:{port}"),
        host => host.to_owned(),
    }
}

fn claim(claimant: &Claimant, name: String, rank: Rank) -> Claim {
    Claim {
        source: claimant.source.clone(),
        name,
        order: (rank, rank),
        is_route: true,
        reserves_subdomains: true,
        gateway_namespace: None,
        is_invited: false,
        shares: claimant.shares.clone(),
    }
}

/// Collects the hostnames and ports that Ingresses, Gateways and routes use (claim) on one gateway, so that their
/// owners can be determined.
struct Collector<'a> {
    view: &'a View,
    /// VirtualServices, keyed by the `namespace/name` of the Gateway that they are bound to.
    virtual_services: BTreeMap<String, Vec<(&'a VirtualService, Rc<Claimant>)>>,
    claims: Vec<Claim>,
    ports: Vec<PortUse>,
}

impl<'a> Collector<'a> {
    fn new(view: &'a View) -> Collector<'a> {
        let mut virtual_services: BTreeMap<String, Vec<(&VirtualService, _)>> = BTreeMap::new();
        for object in view.virtual_services.values() {
            let claimant = Rc::new(Claimant::of(kinds::VIRTUAL_SERVICE, &object.metadata));
            let mut gateways = object.spec.gateways.clone();
            qualify_gateways(&mut gateways, object.namespace());
            for gateway in BTreeSet::from_iter(gateways) {
                virtual_services
                    .entry(gateway)
                    .or_default()
                    .push((object, claimant.clone()));
            }
        }
        Collector {
            view,
            virtual_services,
            claims: Vec::new(),
            ports: Vec::new(),
        }
    }

    fn add_ingresses(&mut self, workload: &Workload, http: &[u32], https: &[u32]) {
        let all = ingress::for_workload(self.view, workload);
        for ingress in all.iter().filter(|ingress| !ingress.is_orphaned()) {
            let claimant = Claimant::of(kinds::INGRESS, &ingress.object.metadata);
            let has_tls = ingress.tls().next().is_some();
            let secure = https
                .iter()
                .filter(|_| has_tls)
                .map(|port| (*port, Traffic::Tls));
            for (port, traffic) in http.iter().map(|port| (*port, Traffic::Http)).chain(secure) {
                self.ports.push(PortUse {
                    source: claimant.source.clone(),
                    port,
                    shares_with: Some(traffic),
                    rank: claimant.created,
                });
                for host in ingress.routed_hosts() {
                    let rank = claimant.rank(host, None, None);
                    self.claims.push(claim(&claimant, name(host, port), rank));
                }
            }

            for host in ingress.tls().flat_map(|tls| tls.hosts.iter().flatten()) {
                // A certificate for a wildcard host does not reserve the wildcard's subdomains. Several namespaces
                // often hold copies of one wildcard certificate, and each namespace uses its copy for its own hosts.
                self.claims.push(Claim {
                    reserves_subdomains: false,
                    ..claim(&claimant, host.clone(), claimant.rank(host, None, None))
                });
            }
        }
    }

    fn add_server(&mut self, server: &Server) -> Option<()> {
        let view = self.view;
        let key = &server.source.key;
        let gateway = match server.listener {
            Some(_) => Claimant::of(server.source.kind, &view.api.gateways.get(key)?.metadata),
            None => Claimant::of(server.source.kind, &view.gateways.get(key)?.metadata),
        };
        let rank_of = |host: &str| gateway.rank(host, None, Some(server.number));
        let traffic = server.traffic();
        let is_shared = traffic != Traffic::Tcp && server.bind == ANY_ADDRESS;
        self.ports.push(PortUse {
            source: gateway.source.clone(),
            port: server.port,
            shares_with: is_shared.then_some(traffic),
            rank: server.hosts.iter().map(|(_, host)| rank_of(host)).min()?,
        });

        let mut admitted = BTreeSet::new();
        for (host_namespace, written) in &server.hosts {
            let rank = rank_of(written);
            let host = if traffic == Traffic::Tcp {
                "*"
            } else {
                written
            };
            if server.occupies(host) {
                let mut server_claim = claim(&gateway, name(host, server.port), rank);
                (server_claim.is_route, server_claim.reserves_subdomains) = (false, false);
                server_claim.order.1 = Rank::default();
                server_claim
                    .shares
                    .extend((host_namespace != "*").then(|| host_namespace.clone()));
                self.claims.push(server_claim);
            }

            let routes = match server.listener {
                Some(_) => self.api_routes(server),
                None => self.istio_routes(server, host_namespace, written, &mut admitted),
            };
            for mut route in routes {
                let is_offered = route.name == name(host, server.port)
                    && route.source.key.namespace != key.namespace;
                route.order.0 = route.order.0.max(rank);
                route.reserves_subdomains = !is_offered;
                route.gateway_namespace = Some(key.namespace.clone());
                route.is_invited =
                    is_offered && (server.listener.is_some() || host_namespace != "*");
                if route.is_invited {
                    // This route only uses a host that the Gateway's namespace offers to it. Ignore the route's own
                    // sharing annotation, because only the owner of a host may share it with other namespaces.
                    route.shares.clear();
                }
                self.claims.push(route);
            }
        }
        Some(())
    }

    /// Returns one ownership claim for each hostname of each route that is attached to the Gateway API listener
    /// `server`.
    fn api_routes(&self, server: &Server) -> Vec<Claim> {
        let gateway = server.source.key.to_string();
        let mut found = Vec::new();
        for (route, hosts) in api::routes_of(self.view, server) {
            let claimant = Claimant::of(route.kind, &route.object.metadata);
            let rank_of = |written: &str| claimant.rank(written, Some(&gateway), None);
            for host in BTreeSet::from_iter(hosts) {
                let written = route.object.spec.hostnames.iter();
                let rank = written
                    .filter(|pattern| host::covers(pattern, host))
                    .map(|pattern| rank_of(pattern))
                    .min();
                let rank = rank.unwrap_or_else(|| rank_of("*"));
                found.push(claim(&claimant, name(host, server.port), rank));
            }
        }
        found
    }

    /// Returns the hostname ownership claims of the VirtualServices that match one entry (`host_namespace/outer`) in a
    /// Gateway server's `hosts` list. TLS and TCP routes claim the same hosts for every entry. To add those claims only
    /// once, `admitted` tracks the VirtualServices that were handled for an earlier entry.
    fn istio_routes(
        &self,
        server: &Server,
        host_namespace: &str,
        outer: &str,
        admitted: &mut BTreeSet<ObjectKey>,
    ) -> Vec<Claim> {
        let mut found = Vec::new();
        let bound = self
            .virtual_services
            .get(&server.gateway)
            .into_iter()
            .flatten();
        for (object, claimant) in bound
            .filter(|(object, _)| host_namespace == "*" || host_namespace == object.namespace())
        {
            let rank_of = |written: &str| claimant.rank(written, Some(&server.gateway), None);
            let mut add =
                |host: &str, rank| found.push(claim(claimant, name(host, server.port), rank));
            for written in &object.spec.hosts {
                let inner = host::resolve(written, object.namespace());
                let common = match (host::covers(outer, &inner), host::covers(&inner, outer)) {
                    (true, _) => inner.as_str(),
                    (false, true) => outer,
                    (false, false) => continue,
                };
                let rank = rank_of(written);
                if server.has_http_routes() {
                    add(common, rank);
                } else if !admitted.insert(claimant.source.key.clone()) {
                    break;
                } else if server.is_tls_passthrough() {
                    let matches = object.spec.tls.iter().flat_map(|tls| &tls.r#match);
                    for host in matches.flat_map(|matched| &matched.sni_hosts) {
                        add(&host.to_ascii_lowercase(), rank.max(rank_of(host)));
                    }
                } else if !object.spec.tcp.is_empty() {
                    // A TCP route receives all of the server's connections.
                    for host in server.connection_hosts() {
                        add(host, rank);
                    }
                }
            }
        }
        found
    }
}

impl GatewayOwners {
    pub(super) fn build(view: &View, workload: &Workload) -> GatewayOwners {
        let http = gateway::workload_ports(view, workload, ingress::HTTP_PORT);
        let https = gateway::workload_ports(view, workload, ingress::HTTPS_PORT);
        let mut collector = Collector::new(view);
        collector.add_ingresses(workload, &http, &https);
        let istio = gateway::istio_servers(view, workload);
        for server in istio.iter().chain(&api::servers(view, workload)) {
            collector.add_server(server);
        }

        let Collector {
            mut claims,
            mut ports,
            ..
        } = collector;
        let privileged = vec![view.mesh.root_namespace.clone(), workload.namespace.clone()];

        // Sort the gateway servers by their priority for holding a port. Servers from the root namespace or the
        // gateway's own namespace come first. Next are HTTP servers on port 80 and TLS servers on port 443, which route
        // by hostname and so can share the port. Within each group, the earliest claim comes first.
        ports.sort_by_cached_key(|port_use| {
            let is_standard_port = match port_use.shares_with {
                Some(Traffic::Http) => http.contains(&port_use.port),
                Some(Traffic::Tls) => https.contains(&port_use.port),
                _ => false,
            };
            let is_privileged = privileged.contains(&port_use.source.key.namespace);
            (
                !is_privileged,
                !is_standard_port,
                port_use.rank,
                port_use.source.clone(),
            )
        });

        let mut displaced = BTreeMap::new();
        // The gateway servers that have been granted a port so far. The outer key is the port. The inner map keeps the
        // first such server for each combination of namespace and kind of traffic.
        let mut accepted: BTreeMap<u32, BTreeMap<(&str, Option<Traffic>), &PortUse>> =
            BTreeMap::new();
        for new in &ports {
            let namespace = &new.source.key.namespace;
            let on_port = accepted.entry(new.port).or_default();
            let conflicting = on_port.values().find(|old| {
                old.source.key.namespace != *namespace
                    && (old.shares_with.is_none() || old.shares_with != new.shares_with)
            });
            match conflicting.filter(|_| !privileged.contains(namespace)) {
                Some(old) => {
                    drop(displaced.insert((new.source.clone(), new.port), old.source.clone()))
                }
                None => drop(
                    on_port
                        .entry((namespace.as_str(), new.shares_with))
                        .or_insert(new),
                ),
            }
        }

        // A gateway server that lost a port conflict must not own the catch-all host `*` on that port. Drop such
        // ownership claims, so that they do not block the namespaces that hold the port.
        let displaced_names: BTreeSet<(&str, String)> = displaced
            .keys()
            .map(|(source, port)| (source.key.namespace.as_str(), name("*", *port)))
            .collect();
        claims.retain(|claim| {
            let gateway = claim
                .gateway_namespace
                .as_ref()
                .unwrap_or(&claim.source.key.namespace);
            !is_catch_all(&claim.name)
                || !displaced_names.contains(&(gateway.as_str(), claim.name.clone()))
        });
        GatewayOwners {
            is_active: true,
            owners: Owners::decide(&claims, privileged),
            claims,
            displaced,
        }
    }

    fn check(&self, view: &View, namespace: &str, name: &str) -> Result<(), DenialReason> {
        if !self.is_active || self.owners.is_privileged(namespace) {
            return Ok(());
        }
        assignment(view, namespace, name)
            .or_else(|| mesh::check_service_host(view, namespace, name))
            .unwrap_or_else(|| self.owners.check(namespace, name))
    }

    /// Returns true if a namespace may receive the traffic for a host on a port of the workload.
    pub fn permits(&self, view: &View, namespace: &str, host: &str, port: u32) -> bool {
        !self.is_active || {
            let name = name(&host.to_ascii_lowercase(), port);
            self.check(view, namespace, &name).is_ok()
        }
    }

    /// Removes from a gateway server the hosts that its namespace may not use under host ownership. Returns `None` if
    /// no hosts are left, or if another namespace holds the server's port.
    pub fn restrict(&self, view: &View, mut server: Server) -> Option<Server> {
        if !self.is_active {
            return Some(server);
        }
        if self
            .displaced
            .contains_key(&(server.source.clone(), server.port))
        {
            return None;
        }
        if server.traffic() != Traffic::Tcp {
            let mut hosts = std::mem::take(&mut server.hosts);
            let namespace = &server.source.key.namespace;
            hosts.retain(|(_, host)| {
                !server.occupies(host) || self.permits(view, namespace, host, server.port)
            });
            server.hosts = hosts;
        }
        (!server.hosts.is_empty()).then_some(server)
    }

    /// Returns the hosts and wildcards that have an owner. Traffic for these hosts must not reach a broader wildcard of
    /// another namespace.
    pub fn owned_hosts<'a>(&'a self, view: &'a View) -> BTreeSet<&'a str> {
        let assigned = view.ownership.assigned.keys().filter(|_| self.is_active);
        let all = self.owners.names().chain(assigned);
        all.map(String::as_str)
            .filter(|name| !is_catch_all(name))
            .collect()
    }

    /// Returns the claims that do not violate host ownership.
    pub(super) fn permitted_claims<'a>(
        &'a self,
        view: &'a View,
    ) -> impl Iterator<Item = &'a Claim> {
        let claims = self.claims.iter();
        claims.filter(|claim| {
            self.check(view, &claim.source.key.namespace, &claim.name)
                .is_ok()
        })
    }

    /// Returns each host that is routed through a Gateway, with the namespace of that Gateway.
    pub fn attachments<'a>(&'a self, view: &'a View) -> BTreeSet<(&'a str, &'a str)> {
        let claims = self.permitted_claims(view);
        claims
            .filter_map(|claim| Some((claim.name.as_str(), claim.gateway_namespace.as_deref()?)))
            .collect()
    }

    pub(super) fn violations(&self, view: &View) -> Vec<Violation> {
        let violation = |offender: &Source, subject, reason| Violation {
            offender: offender.clone(),
            subject,
            reason,
            is_on_gateway: true,
        };
        let host_violations = self.claims.iter().filter_map(|claim| {
            let reason = self
                .check(view, &claim.source.key.namespace, &claim.name)
                .err()?;
            let host = if is_catch_all(&claim.name) {
                "*"
            } else {
                &claim.name
            };
            Some(violation(&claim.source, format!("host {host}"), reason))
        });
        let port_violations = self.displaced.iter().map(|((source, port), owner)| {
            violation(
                source,
                format!("target port {port}"),
                DenialReason::OwnedBy(owner.clone()),
            )
        });
        host_violations.chain(port_violations).collect()
    }
}
