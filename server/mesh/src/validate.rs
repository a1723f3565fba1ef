//! The proxy's own reader, run over what is made for it. A proxy refuses a listener or a port's routes as a whole, and then
//! nothing there changes any more; so the smallest part that it refuses is taken out. What guards is closed instead.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use trireme_xds::parse;

use crate::authorization::{Rules, everybody};
use crate::cluster::BLACK_HOLE;
use crate::listener::{ROUTER_FILTER, TCP_PROXY, http};
use crate::proto::{
    self, TcpProxy, accesslog, address, core, edit, extensions, hcm, listener as pb, rbac, route,
};
use crate::resource::Resource;
use crate::route::configuration;
use crate::service::ANY_ADDRESS;

use extensions::filters::http::rbac::v3::Rbac;
use extensions::filters::http::router::v3::Router;
use extensions::filters::network::tcp_proxy::v3::tcp_proxy::ClusterSpecifier;
use hcm::HttpConnectionManager as Manager;
use hcm::http_connection_manager::RouteSpecifier;

/// Why a part is refused, if it is.
pub type Verdict = Result<(), String>;

/// Of what a part is tried in.
const TRIAL: &str = "trial";

/// Digests that are remembered, in about a megabyte: several times the listeners and routes of a large mesh.
const PASSED_KEPT: usize = 65_536;

/// What the reader has taken. Reading compiles expressions, and most of what is made was made before.
#[derive(Debug, Default)]
pub struct Passed(Mutex<BTreeSet<u64>>);

impl Passed {
    /// The message as a resource, mended if a proxy would refuse it.
    pub fn resource<M: prost::Message + prost::Name>(
        &self,
        name: String,
        mut message: M,
        mend: fn(&mut M),
    ) -> Resource {
        let passed = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let resource = Resource::new(name, &message);
        if passed().contains(&resource.version) {
            return resource;
        }
        if parse::resource(&resource.body).is_err() {
            mend(&mut message);
            return Resource::new(resource.name, &message);
        }
        let mut passed = passed();
        if passed.len() >= PASSED_KEPT {
            passed.clear();
        }
        passed.insert(resource.version);
        resource
    }
}

pub fn verdict<T>(read: Result<T, parse::ParseError>) -> Verdict {
    read.map(drop).map_err(|error| {
        let field = error.field.rsplit('.').next().unwrap_or_default();
        format!("{field}: {}", error.reason)
    })
}

fn of_host(host: route::VirtualHost) -> Verdict {
    verdict(parse::routes(&configuration(TRIAL, vec![host])))
}

pub fn of_route(one: &route::Route) -> Verdict {
    of_host(route::VirtualHost {
        name: TRIAL.to_owned(),
        domains: vec!["*".to_owned()],
        routes: vec![one.clone()],
        ..route::VirtualHost::default()
    })
}

fn of_chain(filters: Vec<pb::Filter>, transport_socket: Option<core::TransportSocket>) -> Verdict {
    verdict(parse::listener(&pb::Listener {
        name: TRIAL.to_owned(),
        address: Some(address(ANY_ADDRESS, 1)),
        filter_chains: vec![pb::FilterChain {
            filters,
            transport_socket,
            ..pb::FilterChain::default()
        }],
        ..pb::Listener::default()
    }))
}

pub fn of_socket(socket: Option<core::TransportSocket>) -> Verdict {
    of_chain(vec![nowhere()], socket)
}

fn of_manager(add: impl FnOnce(&mut Manager)) -> Verdict {
    let mut manager = Manager {
        stat_prefix: TRIAL.to_owned(),
        route_specifier: Some(RouteSpecifier::RouteConfig(configuration(
            TRIAL,
            Vec::new(),
        ))),
        ..Manager::default()
    };
    add(&mut manager);
    manager
        .http_filters
        .push(proto::http_filter(ROUTER_FILTER, &Router::default()));
    of_chain(vec![http(&manager)], None)
}

pub fn of_filter(filter: &hcm::HttpFilter) -> Verdict {
    of_manager(|it| it.http_filters.push(filter.clone()))
}

pub fn of_log(log: &accesslog::AccessLog) -> Verdict {
    of_manager(|it| it.access_log.push(log.clone()))
}

pub fn of_policy(policy: &rbac::Policy) -> Verdict {
    of_filter(&Rules::denying([(TRIAL.to_owned(), policy.clone())].into()).of_requests())
}

fn nowhere() -> pb::Filter {
    let proxy = TcpProxy {
        stat_prefix: BLACK_HOLE.to_owned(),
        cluster_specifier: Some(ClusterSpecifier::Cluster(BLACK_HOLE.to_owned())),
        ..TcpProxy::default()
    };
    proto::network_filter(TCP_PROXY, &proxy)
}

fn limits_rates(filter: &str) -> bool {
    filter.contains("ratelimit")
}

/// Takes out rate limits, routes and hosts that are refused.
pub fn routes(all: &mut route::RouteConfiguration) {
    all.virtual_hosts.retain_mut(|host| {
        if of_host(host.clone()).is_ok() {
            return true;
        }
        host.routes.retain_mut(|one| {
            if of_route(one).is_ok() {
                return true;
            }
            one.typed_per_filter_config
                .retain(|name, _| !limits_rates(name));
            if let Some(route::route::Action::Route(action)) = &mut one.action {
                action.rate_limits.clear();
            }
            of_route(one).is_ok()
        });
        if of_host(host.clone()).is_err() {
            host.typed_per_filter_config.clear();
            host.rate_limits.clear();
        }
        of_host(host.clone()).is_ok()
    });
}

/// A chain that cannot be mended stays and closes its connections, which would else go to a wider one.
pub fn listener(listener: &mut pb::Listener) {
    for chain in listener
        .filter_chains
        .iter_mut()
        .chain(&mut listener.default_filter_chain)
    {
        for filter in &mut chain.filters {
            edit(filter, |it: &mut TcpProxy| {
                it.access_log.retain(|log| of_log(log).is_ok())
            });
            edit(filter, manager);
        }
        if of_chain(chain.filters.clone(), chain.transport_socket.clone()).is_err() {
            chain.filters = vec![nowhere()];
            chain.transport_socket = None;
        }
    }
    if parse::listener(listener).is_ok() {
        return;
    }
    // It is what some chain matches, alone or beside an older one.
    for chain in std::mem::take(&mut listener.filter_chains) {
        listener.filter_chains.push(chain);
        if parse::listener(listener).is_err() {
            listener.filter_chains.pop();
        }
    }
}

fn manager(manager: &mut Manager) {
    manager.access_log.retain(|log| of_log(log).is_ok());
    if of_manager(|it| it.tracing.clone_from(&manager.tracing)).is_err() {
        manager.tracing = None;
    }
    if let Some(RouteSpecifier::RouteConfig(here)) = &mut manager.route_specifier {
        routes(here);
    }
    manager.http_filters.retain_mut(|filter| {
        if filter.name == ROUTER_FILTER || of_filter(filter).is_ok() {
            return true;
        }
        let Some(hcm::http_filter::ConfigType::TypedConfig(any)) = &mut filter.config_type else {
            return true;
        };
        match trireme_xds::unpack::<Rbac>(any) {
            Ok(mut config) => {
                config
                    .rules
                    .iter_mut()
                    .chain(&mut config.shadow_rules)
                    .for_each(rules);
                *any = trireme_xds::pack(&config);
            }
            Err(_) if limits_rates(&any.type_url) => return false,
            Err(_) => *filter = Rules::closed(&format!("refused-{}", filter.name)).of_requests(),
        }
        true
    });
}

/// A rule that is refused allows nobody, or denies everybody.
fn rules(rules: &mut rbac::Rbac) {
    let denies = rules.action == rbac::rbac::Action::Deny as i32;
    rules.policies.retain(|_, policy| {
        if of_policy(policy).is_ok() {
            return true;
        }
        *policy = everybody();
        denies
    });
}
