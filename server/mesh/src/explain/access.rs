//! Whether a proxy lets a request in: its own checks of tokens and policies, run on its own configuration.

use std::net::{IpAddr, SocketAddr};

use trireme_model::istio::AuthorizationAction;
use trireme_proxy_core::access::{self, Asking};
use trireme_proxy_core::config::{
    AccessAction, AccessRules, Filter, FilterChain, Guard, HttpFilter,
};
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::metadata::Metadata;
use trireme_proxy_core::token;
use trireme_xds::parse::{self, Parsed};

use super::{Explanation, Request};
use crate::authentication::origins::Seat;
use crate::authorization::{self, roles};
use crate::conditions::policy_kind;
use crate::mesh::Mesh;
use crate::resource::Subscription;
use crate::workload::Workload;
use crate::{Kind, ObjectKey, gateway, listener};

/// A request at the proxy of a workload.
pub struct Visit<'a> {
    mesh: &'a Mesh,
    host: &'a Workload,
    pub request: Request,
    pub metadata: Metadata,
    /// The workload's own.
    pub port: u32,
    pub peer: IpAddr,
    pub certificate: Option<PeerCertificate>,
    is_http: bool,
}

pub fn address(workload: &Workload) -> IpAddr {
    workload.address.parse().unwrap_or(IpAddr::from([0u8; 4]))
}

/// The Policy of Istio 1.4 that holds there, as people say it.
pub fn former_policy(mesh: &Mesh, seat: Seat<'_>) -> Option<String> {
    let key = ObjectKey::of(&seat.policy(mesh.view())?.metadata);
    Some(format!("{} {key}", policy_kind(&key)))
}

impl<'a> Visit<'a> {
    /// By somebody unknown.
    pub fn new(mesh: &'a Mesh, host: &'a Workload, request: &Request) -> Visit<'a> {
        Visit {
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
        let made = self.mesh.generate(
            self.host,
            Kind::Listener,
            &Subscription::Names([name.to_owned()].into()),
        );
        match made.first().map(|it| parse::resource(&it.body)) {
            Some(Ok(Parsed::Listener(listener))) => listener.filter_chains.to_vec(),
            _ => Vec::new(),
        }
    }

    /// The refusal, if there is one, at the port that has these routes.
    pub fn at_gateway(&mut self, routes: &str, told: &mut Explanation) -> Option<String> {
        let mut all = gateway::servers(self.mesh.view(), self.host).into_iter();
        let ((bind, port), _) =
            all.find(|(_, servers)| servers.iter().any(|it| it.route_name == routes))?;
        self.port = port;
        let chains = self.chains(&listener::name(&bind, port));
        self.pass(
            chains
                .iter()
                .find(|it| matches!(it.filter, Filter::Http(_)))?,
            told,
        )
    }

    /// The same at a sidecar.
    pub fn at_sidecar(&mut self, told: &mut Explanation) -> Option<String> {
        let chains = self.chains(listener::VIRTUAL_INBOUND);
        let of = |port: Option<u32>| {
            let there = chains
                .iter()
                .filter(|it| it.matches.destination_port.map(u32::from) == port);
            // The application's own TLS is bytes to a sidecar.
            there.min_by_key(|it| matches!(it.filter, Filter::Http(_)) == self.request.head.https)
        };
        let chain = of(Some(self.port)).or_else(|| of(None))?;
        self.pass(chain, told)
    }

    fn pass(&mut self, chain: &FilterChain, told: &mut Explanation) -> Option<String> {
        let Filter::Http(manager) = &chain.filter else {
            self.is_http = false;
            return chain
                .access
                .iter()
                .find_map(|guard| self.guard(guard, told));
        };
        manager.filters.iter().find_map(|filter| match filter {
            HttpFilter::Access { rules, .. } => self.rules(rules, told),
            HttpFilter::Trial { trial, .. } => self.guard(&Guard::Trial(trial.clone()), told),
            HttpFilter::Authorizer { authorizer, .. } => {
                self.guard(&Guard::Authorizer(authorizer.clone()), told)
            }
            HttpFilter::Tokens { rules, .. } => {
                let Request {
                    head, now_seconds, ..
                } = &mut self.request;
                let checked = token::check(rules, head, &mut self.metadata, *now_seconds);
                let objects = self.issuers();
                let result = checked
                    .as_ref()
                    .map_or_else(ToString::to_string, |_| "none is bad, or missed".to_owned());
                told.add(self.at("tokens"), result, Some(&objects));
                checked
                    .err()
                    .map(|fault| format!("{}: {fault}, by {objects}", fault.status()))
            }
            _ => None,
        })
    }

    fn at(&self, what: &str) -> String {
        format!("{what} at {}", self.host.key())
    }

    fn asking(&self) -> Asking<'_> {
        let head = &self.request.head;
        Asking {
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

    fn guard(&mut self, guard: &Guard, told: &mut Explanation) -> Option<String> {
        match guard {
            Guard::Rules(rules) => return self.rules(rules, told),
            Guard::Trial(trial) => {
                let tried = access::try_out(trial, &self.asking());
                tried.note(
                    if self.is_http {
                        access::OF_REQUESTS
                    } else {
                        access::OF_CONNECTIONS
                    },
                    &mut self.metadata,
                );
                let is_dry = tried.prefix.contains("dry_run");
                let result = if is_dry {
                    "would be refused, but this is a dry run"
                } else {
                    "is left to a provider"
                };
                if tried.denied {
                    let named = tried.policy.as_deref().and_then(authorization::origin);
                    let objects = named.map_or_else(|| self.allowing(true), |(object, _)| object);
                    told.add(self.at("access"), result, Some(&objects));
                }
            }
            Guard::Authorizer(authorizer) if authorizer.is_asked(&self.metadata) => {
                told.add(
                    "  provider",
                    format!("{} is asked, and may refuse", authorizer.callee.cluster),
                    None,
                );
            }
            Guard::Authorizer(_) => {}
        }
        None
    }

    fn rules(&self, rules: &AccessRules, told: &mut Explanation) -> Option<String> {
        let Some(words) = access::refusal(rules, &self.asking()) else {
            if rules.action == AccessAction::Allow {
                told.add(self.at("access"), "allowed", Some(&self.allowing(false)));
            }
            return None;
        };
        let (why, objects) = match authorization::origin(&words) {
            Some((object, _)) if words.contains("istio-ext-authz(") => {
                ("there is no provider to ask for".to_owned(), object)
            }
            Some((object, rule)) => (format!("denied by rules[{rule}] of"), object),
            None if rules.action == AccessAction::Allow => {
                ("allowed by no rule of".to_owned(), self.allowing(false))
            }
            None => (
                "no token can be checked here for".to_owned(),
                self.issuers(),
            ),
        };
        let who = self.certificate.as_ref().and_then(|it| it.uris.first());
        let who = who.map_or("a client without a certificate", |it| it);
        told.add(
            self.at("access"),
            format!("refused to {who}"),
            Some(&objects),
        );
        Some(format!(
            "{}: {why} {objects}",
            if self.is_http { "403" } else { "closed" }
        ))
    }

    /// The objects that say who is allowed.
    fn allowing(&self, tried: bool) -> String {
        let view = self.mesh.view();
        let policies =
            authorization::policies(view, self.host, AuthorizationAction::Allow, tried).into_iter();
        let names =
            policies.map(|it| format!("AuthorizationPolicy {}", ObjectKey::of(&it.metadata)));
        let roles = roles::allowed(view, self.host, self.port, true, tried);
        let roles = roles.map(|_| {
            format!(
                "the ServiceRoleBindings of {}, which ClusterRbacConfig default asks for",
                self.host.namespace
            )
        });
        names.chain(roles).collect::<Vec<_>>().join(", ")
    }

    /// The objects that say whose tokens are believed.
    fn issuers(&self) -> String {
        let view = self.mesh.view();
        let all = view
            .targeting(&view.request_authentications, self.host)
            .into_iter();
        let names = all.map(|it| format!("RequestAuthentication {}", ObjectKey::of(&it.metadata)));
        let former = former_policy(self.mesh, Seat::of(view, self.host, self.port));
        names.chain(former).collect::<Vec<_>>().join(", ")
    }
}
