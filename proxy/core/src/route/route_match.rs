//! Route lookup, and the effective settings of the matched route.

use std::sync::Arc;

use super::matching::matches_route;
use crate::config::{
    ClusterSpecifier, CorsPolicy, FaultPolicy, FilterOverrides, HeaderChanges, LocalRateLimit,
    Mirror, Origin, RetryPolicy, Route, RouteAction, RouteConfiguration, RouteForward,
    TlsRequirement, VirtualHost, WeightedCluster,
};
use crate::head::RequestHead;
use crate::metadata::Metadata;
use crate::rewrite;

/// The result of a route lookup.
#[derive(Clone, Debug)]
pub enum Lookup {
    /// No virtual host matches the authority.
    NoVirtualHost,
    /// The virtual host at this index has no matching route.
    NoRoute(u32),
    /// The virtual host at this index requires TLS, so the request is redirected to HTTPS.
    NeedsTls(u32),
    /// A route matched.
    Found(MatchedRoute),
}

/// The route that matched a request, with a reference to its route configuration. If the route splits traffic between
/// weighted clusters, this also records which cluster was selected.
#[derive(Clone, Debug)]
pub struct MatchedRoute {
    /// The route configuration that contains the route.
    pub configuration: Arc<RouteConfiguration>,
    host: u32,
    route: u32,
    weighted: Option<u32>,
}

/// Finds the route for a request. `random_value` is generated once per request. It decides `runtime_fraction` matches
/// and selects the weighted cluster. `internal` is true for an internal client, which is exempt when a virtual host
/// requires TLS only from external clients.
#[must_use]
pub fn find(
    configuration: &Arc<RouteConfiguration>,
    head: &RequestHead,
    internal: bool,
    random_value: u64,
) -> Lookup {
    find_with(
        configuration,
        head,
        &Metadata::default(),
        internal,
        random_value,
    )
}

/// Finds the route for a request, taking into account the dynamic metadata that filters have set.
#[must_use]
pub fn find_with(
    configuration: &Arc<RouteConfiguration>,
    head: &RequestHead,
    metadata: &Metadata,
    internal: bool,
    random_value: u64,
) -> Lookup {
    let authority = head.authority();
    let authority = if configuration.ignore_port_in_host_matching {
        without_port(authority)
    } else {
        authority
    };
    let Some(host) = configuration.domains().find(authority) else {
        return Lookup::NoVirtualHost;
    };

    // Indexing cannot panic, because `host` comes from the domain lookup in the same configuration.
    let virtual_host = &configuration.virtual_hosts[host];
    let host = u32::try_from(host).unwrap_or(u32::MAX);
    let requires_tls = match virtual_host.require_tls {
        TlsRequirement::None => false,
        TlsRequirement::ExternalOnly => !internal,
        TlsRequirement::All => true,
    };
    if requires_tls && !is_https(head) {
        return Lookup::NeedsTls(host);
    }

    let found = virtual_host.routes.iter().position(|route| {
        matches_route(&route.matches, head, random_value)
            && route
                .matches
                .metadata
                .iter()
                .all(|matcher| matcher.matches(metadata))
    });
    let Some(route) = found else {
        return Lookup::NoRoute(host);
    };
    let weighted = match &virtual_host.routes[route].action {
        RouteAction::Forward(forward) => match &forward.cluster {
            ClusterSpecifier::Weighted(weighted) => {
                let random_value = weighted
                    .random_value_header
                    .as_ref()
                    .and_then(|name| head.headers.get(name)?.to_str().ok())
                    .and_then(crate::decimal::parse_number)
                    .unwrap_or(random_value);
                choose_weighted(&weighted.clusters, random_value)
            }
            _ => None,
        },
        _ => None,
    };
    Lookup::Found(MatchedRoute {
        configuration: configuration.clone(),
        host,
        route: u32::try_from(route).unwrap_or(u32::MAX),
        weighted,
    })
}

/// Returns the index of the weighted cluster that `random_value` selects.
#[must_use]
pub fn choose_weighted(clusters: &[WeightedCluster], random_value: u64) -> Option<u32> {
    let total: u64 = clusters
        .iter()
        .map(|cluster| u64::from(cluster.weight))
        .sum();
    if total == 0 {
        return None;
    }
    let at = random_value % total;
    let mut end = 0;
    let index = clusters.iter().position(|cluster| {
        end += u64::from(cluster.weight);
        at < end
    })?;
    u32::try_from(index).ok()
}

/// Returns true if the client used HTTPS. If a trusted proxy set `x-forwarded-proto`, that header determines the
/// result.
fn is_https(head: &RequestHead) -> bool {
    match head.first("x-forwarded-proto") {
        Some(scheme) => scheme.eq_ignore_ascii_case("https"),
        None => head.https,
    }
}

/// Returns an authority without its port.
pub(crate) fn without_port(authority: &str) -> &str {
    let end = match authority.rfind(']') {
        Some(bracket) => bracket + 1,
        None => 0,
    };
    match authority[end..].find(':') {
        Some(colon) => &authority[..end + colon],
        None => authority,
    }
}

impl MatchedRoute {
    /// Returns the matched virtual host.
    #[must_use]
    pub fn virtual_host(&self) -> &VirtualHost {
        &self.configuration.virtual_hosts[self.host as usize]
    }

    /// Returns the matched route.
    #[must_use]
    pub fn route(&self) -> &Arc<Route> {
        &self.virtual_host().routes[self.route as usize]
    }

    /// Returns the route's action if it forwards to a cluster.
    #[must_use]
    pub fn forward(&self) -> Option<&RouteForward> {
        match &self.route().action {
            RouteAction::Forward(forward) => Some(forward),
            _ => None,
        }
    }

    /// Returns the selected weighted cluster, if any.
    #[must_use]
    pub fn weighted(&self) -> Option<&WeightedCluster> {
        match &self.forward()?.cluster {
            ClusterSpecifier::Weighted(weighted) => weighted.clusters.get(self.weighted? as usize),
            _ => None,
        }
    }

    /// Returns the name of the upstream cluster. Returns `None` if the route does not forward, or if it takes the
    /// cluster name from a request header that is missing.
    #[must_use]
    pub fn cluster<'a>(&'a self, head: &'a RequestHead) -> Option<&'a str> {
        let by_header =
            |name: &http::HeaderName| head.headers.get(name).and_then(|value| value.to_str().ok());
        match &self.forward()?.cluster {
            ClusterSpecifier::Cluster(name) => Some(name),
            ClusterSpecifier::Header(name) => by_header(name),
            ClusterSpecifier::Weighted(_) => {
                let weighted = self.weighted()?;
                match &weighted.cluster_header {
                    Some(name) if weighted.name.is_empty() => by_header(name),
                    _ => Some(&weighted.name),
                }
            }
        }
    }

    /// Applies the route's host and path rewrites to a request. This is used to show the rewritten request when
    /// explaining a routing decision.
    pub fn rewrite(&self, head: &mut RequestHead) {
        if let Some(forward) = self.forward() {
            rewrite::rewrite_authority(self, head, false);
            rewrite::rewrite_path(forward, self.route(), head, false);
        }
    }

    /// Returns the endpoint labels that select the load balancing subset for this route, sorted by key. The labels of
    /// the selected weighted cluster override those of the route.
    #[must_use]
    pub fn labels(&self) -> Vec<(Arc<str>, Arc<str>)> {
        let Some(forward) = self.forward() else {
            return Vec::new();
        };
        let mut labels = forward.metadata_match.clone();
        for (key, value) in self
            .weighted()
            .into_iter()
            .flat_map(|weighted| &weighted.metadata_match)
        {
            match labels.iter_mut().find(|(name, _)| name == key) {
                Some(label) => label.1 = value.clone(),
                None => labels.push((key.clone(), value.clone())),
            }
        }
        labels.sort();
        labels
    }

    /// Returns the API resource, such as a VirtualService, from which the route was generated. If the route does not
    /// record one, returns the resource from which its virtual host was generated.
    #[must_use]
    pub fn origin(&self) -> Option<&Origin> {
        self.route()
            .origin
            .as_ref()
            .or(self.virtual_host().origin.as_ref())
    }

    /// Returns the route's retry policy, falling back to the virtual host's retry policy.
    #[must_use]
    pub fn retry_policy(&self) -> Option<&Arc<RetryPolicy>> {
        self.forward()?
            .retry_policy
            .as_ref()
            .or(self.virtual_host().retry_policy.as_ref())
    }

    /// Returns the mirroring policies of the route. If the route has none, falls back to the virtual host and then to
    /// the route configuration.
    #[must_use]
    pub fn mirrors(&self) -> &[Mirror] {
        let route_mirrors = self.forward().map_or(&[][..], |forward| &forward.mirrors);
        [
            route_mirrors,
            &self.virtual_host().mirrors,
            &self.configuration.mirrors,
        ]
        .into_iter()
        .find(|mirrors| !mirrors.is_empty())
        .unwrap_or(&[])
    }

    /// Returns the per-filter configuration overrides that apply to this route. The order is most specific first:
    /// weighted cluster, route, virtual host, route configuration.
    pub fn overrides(&self) -> impl Iterator<Item = &FilterOverrides> {
        self.weighted()
            .map(|weighted| &weighted.filters)
            .into_iter()
            .chain([
                &self.route().filters,
                &self.virtual_host().filters,
                &self.configuration.filters,
            ])
    }

    /// Returns the most specific fault injection override.
    #[must_use]
    pub fn fault(&self) -> Option<&Arc<FaultPolicy>> {
        self.overrides().find_map(|level| level.fault.as_ref())
    }

    /// Returns the most specific local rate limit override.
    #[must_use]
    pub fn local_rate_limit(&self) -> Option<&Arc<LocalRateLimit>> {
        self.overrides()
            .find_map(|level| level.local_rate_limit.as_ref())
    }

    /// Returns the CORS policies that apply to this route, most specific first. They normally come from the per-filter
    /// configuration overrides. If no override has a CORS policy, they come from the deprecated `cors` fields of the
    /// route and the virtual host.
    #[must_use]
    pub fn cors(&self) -> Vec<&Arc<CorsPolicy>> {
        let by_filter: Vec<_> = self
            .overrides()
            .filter_map(|level| level.cors.as_ref())
            .collect();
        if !by_filter.is_empty() {
            return by_filter;
        }
        self.forward()
            .and_then(|forward| forward.cors.as_ref())
            .into_iter()
            .chain(&self.virtual_host().cors)
            .collect()
    }

    /// Returns true if the named filter is disabled for this route.
    #[must_use]
    pub fn disables(&self, filter: &str) -> bool {
        self.overrides()
            .any(|level| level.disabled.iter().any(|name| &**name == filter))
    }

    /// Returns the header changes in the order in which they apply.
    pub fn header_changes(&self) -> impl Iterator<Item = &HeaderChanges> {
        let mut levels = [
            self.weighted().map(|weighted| &weighted.headers),
            Some(&self.route().headers),
            Some(&self.virtual_host().headers),
            Some(&self.configuration.headers),
        ];
        if self.configuration.most_specific_header_mutations_wins {
            levels.reverse();
        }
        levels
            .into_iter()
            .flatten()
            .filter(|level| !level.is_empty())
    }
}
