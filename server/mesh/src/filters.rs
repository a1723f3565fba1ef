//! Applies EnvoyFilter resources. Only rate limiting is supported: patches may add rate limit HTTP filters, add the
//! clusters of rate limit services, and set rate limits on routes and virtual hosts. All other EnvoyFilter patches have
//! no effect.

pub mod rate_limit;

use trireme_model::istio::{
    ApplyTo, ConfigPatch, EnvoyFilter, HeaderLimits, Operation, PatchContext,
};
use trireme_reconcile::ObjectKey;

use crate::proto::{hcm, route};
use crate::resource::Resource;
use crate::view::{View, selects};
use crate::workload::{Role, Workload};
use crate::{cluster_name, reference};

/// The kind of listener that a patch is being applied to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Context {
    SidecarInbound,
    SidecarOutbound,
    Gateway,
}

impl Context {
    fn matches_context(self, patch_context: PatchContext) -> bool {
        match patch_context {
            PatchContext::Any => true,
            PatchContext::SidecarInbound => self == Context::SidecarInbound,
            PatchContext::SidecarOutbound => self == Context::SidecarOutbound,
            PatchContext::Gateway => self == Context::Gateway,
            PatchContext::Waypoint => false,
        }
    }
}

/// Returns the EnvoyFilters in the root namespace and the workload's namespace that select the workload, sorted by
/// priority and then by age.
fn filters_for_workload<'a>(view: &'a View, workload: &Workload) -> Vec<&'a EnvoyFilter> {
    let mut filters: Vec<&EnvoyFilter> = view
        .envoy_filters
        .values()
        .map(|filter| filter.as_ref())
        .filter(|filter| {
            let namespaces = [
                view.mesh.root_namespace.as_str(),
                workload.namespace.as_str(),
            ];
            let selector = filter.spec.workload_selector.as_ref();
            namespaces.contains(&filter.namespace())
                && selector.is_none_or(|selector| selects(&selector.labels, &workload.labels))
        })
        .collect();
    filters.sort_by_key(|filter| {
        let root = filter.namespace() == view.mesh.root_namespace;
        let created = filter
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        (
            filter.spec.priority,
            !root,
            created,
            filter.name().to_owned(),
        )
    });
    filters
}

fn patches<'a>(
    view: &'a View,
    workload: &Workload,
    apply_to: ApplyTo,
) -> Vec<(&'a EnvoyFilter, &'a ConfigPatch)> {
    let filters = filters_for_workload(view, workload).into_iter();
    let all = filters.flat_map(|filter| {
        filter
            .spec
            .config_patches
            .iter()
            .map(move |patch| (filter, patch))
    });
    all.filter(|(_, patch)| patch.apply_to == apply_to)
        .collect()
}

/// Returns the rate limit HTTP filters that EnvoyFilters add to the workload's HTTP connection manager on `port`, in
/// execution order.
pub fn http_filters(
    view: &View,
    workload: &Workload,
    context: Context,
    port: u32,
) -> Vec<hcm::HttpFilter> {
    let mut found = Vec::new();
    for (_, patch) in patches(view, workload, ApplyTo::HttpFilter) {
        if !matches_listener(patch, context, port) {
            continue;
        }
        let Some(patch) = &patch.patch else { continue };
        let Some(filter) = rate_limit::http_filter(&patch.value) else {
            continue;
        };
        match patch.operation {
            Operation::InsertFirst => found.insert(0, filter),
            _ => found.push(filter),
        }
    }
    found
}

/// Applies the rate limit settings of virtual host and route patches to a route configuration.
pub fn routes(
    view: &View,
    workload: &Workload,
    context: Context,
    configuration: &mut route::RouteConfiguration,
) {
    for (_, patch) in patches(view, workload, ApplyTo::VirtualHost) {
        let Some(value) = value(patch, context, configuration) else {
            continue;
        };
        for host in &mut configuration.virtual_hosts {
            if !matches_virtual_host(patch, host) {
                continue;
            }
            host.rate_limits.extend(rate_limit::rate_limits(value));
            for (name, config) in rate_limit::overrides(value) {
                host.typed_per_filter_config.insert(name, config);
            }
        }
    }

    for (_, patch) in patches(view, workload, ApplyTo::HttpRoute) {
        let Some(value) = value(patch, context, configuration) else {
            continue;
        };
        let route_name = patch
            .r#match
            .as_ref()
            .and_then(|matched| matched.route_configuration.as_ref())
            .and_then(|configuration| configuration.vhost.as_ref())
            .and_then(|host| host.route.as_ref())
            .map(|route| route.name.clone())
            .unwrap_or_default();
        for host in &mut configuration.virtual_hosts {
            if !matches_virtual_host(patch, host) {
                continue;
            }
            let routes = host.routes.iter_mut();
            for route in routes.filter(|route| route_name.is_empty() || route.name == route_name) {
                if let Some(route::route::Action::Route(action)) = &mut route.action
                    && let Some(inner) = rate_limit::field(value, "route")
                    && let Some(inner) = inner.as_object()
                {
                    action.rate_limits.extend(rate_limit::rate_limits(inner));
                }
                for (name, config) in rate_limit::overrides(value) {
                    route.typed_per_filter_config.insert(name, config);
                }
            }
        }
    }
}

pub type Fields = serde_json::Map<String, serde_json::Value>;

/// Returns the JSON `value` of an EnvoyFilter patch, or `None` if the patch's `match` does not select this route
/// configuration.
pub fn value<'a>(
    patch: &'a ConfigPatch,
    context: Context,
    configuration: &route::RouteConfiguration,
) -> Option<&'a Fields> {
    let matched = patch.r#match.clone().unwrap_or_default();
    if !context.matches_context(matched.context) {
        return None;
    }
    if let Some(criteria) = &matched.route_configuration {
        let port = criteria.port_number.to_string();
        let name = configuration.name.as_str();
        let matches_port = criteria.port_number == 0
            || name == port
            || name.ends_with(&format!(":{port}"))
            || name.starts_with(&format!("http.{port}"))
            || name.starts_with(&format!("https.{port}."))
            || name == format!("inbound|{port}||");
        if !matches_port || (!criteria.name.is_empty() && criteria.name != name) {
            return None;
        }
    }
    Some(&patch.patch.as_ref()?.value)
}

fn matches_virtual_host(patch: &ConfigPatch, host: &route::VirtualHost) -> bool {
    let criteria = patch
        .r#match
        .as_ref()
        .and_then(|matched| matched.route_configuration.as_ref())
        .and_then(|configuration| configuration.vhost.as_ref());
    criteria.is_none_or(|criteria| {
        (criteria.name.is_empty() || criteria.name == host.name)
            && (criteria.domain_name.is_empty() || host.domains.contains(&criteria.domain_name))
    })
}

/// Returns the hosts of the mesh services that the workload's rate limit filters call.
pub fn rate_limit_hosts(view: &View, workload: &Workload) -> Vec<String> {
    let filters = patches(view, workload, ApplyTo::HttpFilter).into_iter();
    let names =
        filters.filter_map(|(_, patch)| rate_limit::service_cluster(&patch.patch.as_ref()?.value));
    names
        .filter_map(|name| cluster_name::parse_outbound(&name).map(|(_, _, host)| host.to_owned()))
        .collect()
}

/// Returns the rate limit service clusters that EnvoyFilters add.
pub fn clusters(view: &View, workload: &Workload) -> Vec<Resource> {
    let contexts = match workload.role {
        Role::Router => &[Context::Gateway][..],
        Role::Sidecar => &[Context::SidecarInbound, Context::SidecarOutbound][..],
        Role::Grpc => &[][..],
    };
    let mut found: Vec<Resource> = Vec::new();
    for (object, patch) in patches(view, workload, ApplyTo::Cluster) {
        let patch_context = patch
            .r#match
            .as_ref()
            .map(|matched| matched.context)
            .unwrap_or_default();
        let Some(value) = &patch.patch else { continue };
        if value.operation != Operation::Add
            || !contexts
                .iter()
                .any(|context| context.matches_context(patch_context))
        {
            continue;
        }
        if let Some(mut cluster) = rate_limit::cluster(&value.value)
            && found.iter().all(|existing| existing.name != cluster.name)
        {
            let reference = reference("EnvoyFilter", &ObjectKey::of(&object.metadata));
            trireme_proxy_xds::metadata::set_object(&mut cluster.metadata, &reference);
            found.push(Resource::new(cluster.name.clone(), &cluster));
        }
    }
    found
}

fn matches_listener(patch: &ConfigPatch, context: Context, port: u32) -> bool {
    let matched = patch.r#match.clone().unwrap_or_default();
    let on_port = matched.listener.as_ref().is_none_or(|listener| {
        let chain = listener
            .filter_chain
            .as_ref()
            .map_or(0, |chain| chain.destination_port);
        [listener.port_number, chain]
            .iter()
            .all(|number| *number == 0 || *number == port)
    });
    context.matches_context(matched.context) && on_port
}

/// Returns the limits on request headers that patches set for a listener.
pub fn header_limits(
    view: &View,
    workload: &Workload,
    context: Context,
    port: u32,
) -> HeaderLimits {
    let all = patches(view, workload, ApplyTo::NetworkFilter)
        .into_iter()
        .filter(|(_, patch)| matches_listener(patch, context, port));
    let limits = all.filter_map(|(_, patch)| HeaderLimits::read(patch.patch.as_ref()?));
    limits.fold(HeaderLimits::default(), |old, new| HeaderLimits {
        kib: new.kib.or(old.kib),
        count: new.count.or(old.count),
    })
}
