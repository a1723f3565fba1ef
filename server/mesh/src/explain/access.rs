//! Explains whether a proxy admits a request, by running the proxy's own JWT and RBAC checks on its generated
//! configuration.

use std::net::{IpAddr, SocketAddr};

use trireme_model::istio::AuthorizationAction;
use trireme_proxy_core::config::{
    AccessAction, AccessRules, Filter, FilterChain, HttpFilter, NetworkAuthzFilter,
};
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::jwt;
use trireme_proxy_core::metadata::Metadata;
use trireme_proxy_core::rbac::{self, RbacContext};
use trireme_proxy_xds::parse::{self, Parsed};
use trireme_reconcile::ObjectKey;

use super::{Explanation, Request};
use crate::authorization::{self, roles};
use crate::conditions::policy_kind;
use crate::mesh::Mesh;
use crate::resource::Subscription;
use crate::workload::Workload;
use crate::workload_port::WorkloadPort;
use crate::{Kind, gateway, listener};

/// Simulates the authentication and authorization of a request at a workload's proxy.
pub struct AccessCheck<'a> {
    mesh: &'a Mesh,
    host: &'a Workload,
    pub request: Request,
    pub metadata: Metadata,
    /// The destination port on the workload.
    pub port: u32,
    pub peer: IpAddr,
    pub certificate: Option<PeerCertificate>,
    is_http: bool,
}

pub fn address(workload: &Workload) -> IpAddr {
    workload.address.parse().unwrap_or(IpAddr::from([0u8; 4]))
}

/// Returns the kind and name of the Istio 1.4 Policy that applies to the port, if any.
pub fn legacy_policy(mesh: &Mesh, workload_port: WorkloadPort<'_>) -> Option<String> {
    let key = ObjectKey::of(&workload_port.policy(mesh.view())?.metadata);
    Some(format!("{} {key}", policy_kind(&key)))
}

impl<'a> AccessCheck<'a> {
    /// Creates a simulated access check for a request to the workload `host`. The client has no certificate and no
    /// known address.
    pub fn new(mesh: &'a Mesh, host: &'a Workload, request: &Request) -> AccessCheck<'a> {
        AccessCheck {
            mesh,
            host,
            request: request.clone(),
            metadata: Metadata::default(),
            port: request.port,
            peer: IpAddr::from([0u8; 4]),
            certificate: None,
            is_http: true,
        }
    }

    fn chains(&self, name: &str) -> Vec<FilterChain> {
        let generated = self.mesh.generate(
            self.host,
            Kind::Listener,
            &Subscription::Names([name.to_owned()].into()),
        );
        match generated
            .first()
            .map(|resource| parse::resource(&resource.body))
        {
            Some(Ok(Parsed::Listener(listener))) => listener.filter_chains.to_vec(),
            _ => Vec::new(),
        }
    }

    /// Runs the authentication and authorization checks at the gateway port that uses the route configuration `routes`.
    /// Returns the reason if the request is denied.
    pub fn at_gateway(&mut self, routes: &str, explanation: &mut Explanation) -> Option<String> {
        let mut all = gateway::servers(self.mesh.view(), self.host).into_iter();
        let ((bind, port), _) =
            all.find(|(_, servers)| servers.iter().any(|server| server.route_name == routes))?;
        self.port = port;
        let chains = self.chains(&listener::name(&bind, port));
        self.run_filters(
            chains
                .iter()
                .find(|chain| matches!(chain.filter, Filter::Http(_)))?,
            explanation,
        )
    }

    /// Runs the authentication and authorization checks at a sidecar's inbound listener. Returns the reason if the
    /// request is denied.
    pub fn at_sidecar(&mut self, explanation: &mut Explanation) -> Option<String> {
        let chains = self.chains(listener::VIRTUAL_INBOUND);
        let chain_for_port = |port: Option<u32>| {
            let on_port = chains
                .iter()
                .filter(|chain| chain.matches.destination_port.map(u32::from) == port);
            // If the client application itself uses TLS, the sidecar treats the connection as opaque TCP.
            on_port.min_by_key(|chain| {
                matches!(chain.filter, Filter::Http(_)) == self.request.head.https
            })
        };
        let chain = chain_for_port(Some(self.port)).or_else(|| chain_for_port(None))?;
        self.run_filters(chain, explanation)
    }

    fn run_filters(
        &mut self,
        chain: &FilterChain,
        explanation: &mut Explanation,
    ) -> Option<String> {
        let Filter::Http(manager) = &chain.filter else {
            self.is_http = false;
            return chain
                .access
                .iter()
                .find_map(|guard| self.run_authz_filter(guard, explanation));
        };
        manager.filters.iter().find_map(|filter| match filter {
            HttpFilter::Rbac { rules, .. } => self.rules(rules, explanation),
            HttpFilter::ShadowRbac {
                shadow: shadow_rules,
                ..
            } => self.run_authz_filter(
                &NetworkAuthzFilter::Shadow(shadow_rules.clone()),
                explanation,
            ),
            HttpFilter::ExtAuthz { authorizer, .. } => self.run_authz_filter(
                &NetworkAuthzFilter::Authorizer(authorizer.clone()),
                explanation,
            ),
            HttpFilter::JwtAuthn { rules, .. } => {
                let Request {
                    head, now_seconds, ..
                } = &mut self.request;
                let checked = jwt::authenticate(rules, head, &mut self.metadata, *now_seconds);
                let objects = self.issuers();
                let result = checked.as_ref().map_or_else(ToString::to_string, |_| {
                    "JWT authentication passed".to_owned()
                });
                explanation.add(self.step_subject("tokens"), result, Some(&objects));
                checked
                    .err()
                    .map(|error| format!("{}: {error}, enforced by {objects}", error.status()))
            }
            _ => None,
        })
    }

    fn step_subject(&self, check: &str) -> String {
        format!("{check} at {}", self.host.key())
    }

    fn rbac_request(&self) -> RbacContext<'_> {
        let head = &self.request.head;
        RbacContext {
            head: self.is_http.then_some(head),
            peer: self.peer,
            client: self.peer,
            destination: SocketAddr::new(address(self.host), self.port as u16),
            server_name: head.https.then_some(self.request.host.as_str()),
            tls: head.https || self.certificate.is_some(),
            certificate: self.certificate.as_ref(),
            metadata: &self.metadata,
        }
    }

    fn run_authz_filter(
        &mut self,
        guard: &NetworkAuthzFilter,
        explanation: &mut Explanation,
    ) -> Option<String> {
        match guard {
            NetworkAuthzFilter::Rules(rules) => return self.rules(rules, explanation),
            NetworkAuthzFilter::Shadow(shadow_rules) => {
                let shadow = rbac::evaluate_shadow(shadow_rules, &self.rbac_request());
                shadow.write_metadata(
                    if self.is_http {
                        rbac::HTTP_FILTER_NAME
                    } else {
                        rbac::NETWORK_FILTER_NAME
                    },
                    &mut self.metadata,
                );
                let is_dry = shadow.prefix.contains("dry_run");
                let result = if is_dry {
                    "would be denied, but this is a dry run"
                } else {
                    "is delegated to an ext_authz provider"
                };
                if shadow.denied {
                    let source = shadow.policy.as_deref().and_then(authorization::origin);
                    let objects =
                        source.map_or_else(|| self.allow_sources(true), |(object, _)| object);
                    explanation.add(self.step_subject("access"), result, Some(&objects));
                }
            }
            NetworkAuthzFilter::Authorizer(authorizer) if authorizer.applies_to(&self.metadata) => {
                explanation.add(
                    "  provider",
                    format!(
                        "{} is called and may deny the request",
                        authorizer.service.cluster
                    ),
                    None,
                );
            }
            NetworkAuthzFilter::Authorizer(_) => {}
        }
        None
    }

    fn rules(&self, rules: &AccessRules, explanation: &mut Explanation) -> Option<String> {
        let Some(details) = rbac::denial_details(rules, &self.rbac_request()) else {
            if rules.action == AccessAction::Allow {
                explanation.add(
                    self.step_subject("access"),
                    "allowed",
                    Some(&self.allow_sources(false)),
                );
            }
            return None;
        };

        let (reason, objects) = match authorization::origin(&details) {
            Some((object, _)) if details.contains("istio-ext-authz(") => (
                "the ext_authz provider is unavailable for".to_owned(),
                object,
            ),
            Some((object, rule)) => (format!("denied by rules[{rule}] of"), object),
            None if rules.action == AccessAction::Allow => (
                "not allowed by any rule of".to_owned(),
                self.allow_sources(false),
            ),
            None => (
                "cannot validate a JWT on a TCP connection, as required by".to_owned(),
                self.issuers(),
            ),
        };

        let client = self
            .certificate
            .as_ref()
            .and_then(|certificate| certificate.uris.first());
        let client = client.map_or("a client without a certificate", |identity| identity);
        explanation.add(
            self.step_subject("access"),
            format!("denied for {client}"),
            Some(&objects),
        );
        Some(format!(
            "{}: {reason} {objects}",
            if self.is_http { "403" } else { "closed" }
        ))
    }

    /// Returns a comma-separated list of the AuthorizationPolicies and ServiceRoleBindings that define the workload's
    /// `ALLOW` rules. If `shadow` is true, lists the dry-run objects instead of the enforced ones.
    fn allow_sources(&self, shadow: bool) -> String {
        let view = self.mesh.view();
        let policies = authorization::Port::of(view, self.host, self.port)
            .policies(AuthorizationAction::Allow, shadow)
            .into_iter();
        let names = policies
            .map(|policy| format!("AuthorizationPolicy {}", ObjectKey::of(&policy.metadata)));
        let roles = roles::allowed(view, self.host, self.port, true, shadow);
        let roles = roles.map(|_| {
            format!(
                "the ServiceRoleBindings in namespace {}, required by ClusterRbacConfig default",
                self.host.namespace
            )
        });
        names.chain(roles).collect::<Vec<_>>().join(", ")
    }

    /// Returns the names of the objects that define the workload's trusted JWT issuers.
    fn issuers(&self) -> String {
        let view = self.mesh.view();
        let all =
            crate::authentication::request_authentications(view, self.host, self.port).into_iter();
        let names = all.map(|authentication| {
            format!(
                "RequestAuthentication {}",
                ObjectKey::of(&authentication.metadata)
            )
        });
        let legacy = legacy_policy(self.mesh, WorkloadPort::of(view, self.host, self.port));
        names.chain(legacy).collect::<Vec<_>>().join(", ")
    }
}
