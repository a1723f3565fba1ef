//! Explains a route's destination: fault injection, route policies, clusters and endpoints.

use trireme_proxy_core::config::{FaultAbort, FaultDelay, FaultPolicy, Fraction};
use trireme_proxy_xds::metadata;

use super::{Explanation, format_duration};
use crate::Kind;
use crate::cluster_name::{BLACK_HOLE, PASSTHROUGH};
use crate::mesh::Mesh;
use crate::proto::{cluster as pb, core, endpoint, protobuf, route};
use crate::resource::Subscription;
use crate::workload::Workload;

pub fn fault(fault: &FaultPolicy, object: Option<&str>, explanation: &mut Explanation) {
    match &fault.delay {
        Some(FaultDelay::Fixed { delay, share }) => explanation.add(
            "fault",
            format!("delays {} of requests by {delay:?}", percent(*share)),
            object,
        ),
        Some(FaultDelay::Header { .. }) => explanation.add(
            "fault",
            "delays requests as specified by a request header",
            object,
        ),
        None => {}
    }

    match &fault.abort {
        Some(FaultAbort::Http { status, share }) => explanation.add(
            "fault",
            format!("aborts {} of requests with {status}", percent(*share)),
            object,
        ),
        Some(FaultAbort::Grpc { status, share }) => explanation.add(
            "fault",
            format!(
                "aborts {} of requests with gRPC status {status}",
                percent(*share)
            ),
            object,
        ),
        Some(FaultAbort::Header { .. }) => explanation.add(
            "fault",
            "aborts requests as specified by a request header",
            object,
        ),
        None => {}
    }
}

fn percent(share: Fraction) -> String {
    let percent = f64::from(share.numerator) * 100.0 / f64::from(share.denominator.max(1));
    format!("{percent} %")
}

pub fn policies(action: &route::RouteAction, object: Option<&str>, explanation: &mut Explanation) {
    let timeout = action
        .timeout
        .as_ref()
        .filter(|timeout| timeout.seconds != 0 || timeout.nanos != 0);
    explanation.add(
        "timeout",
        timeout.map_or_else(|| "none".to_owned(), format_duration),
        object.filter(|_| timeout.is_some()),
    );

    let retries = match &action.retry_policy {
        None => "none".to_owned(),
        Some(retry) => {
            let count = retry.num_retries.as_ref().map_or(1, |count| count.value);
            let codes: Vec<String> = retry
                .retriable_status_codes
                .iter()
                .map(u32::to_string)
                .collect();
            let per_try = retry.per_try_timeout.as_ref();
            let per_try =
                per_try.map(|timeout| format!(", per-try timeout {}", format_duration(timeout)));
            let other_hosts = match retry.retry_host_predicate.is_empty() {
                true => "",
                false => ", avoiding previously tried hosts",
            };
            let codes = match codes.is_empty() {
                true => String::new(),
                false => format!(" ({})", codes.join(", ")),
            };
            format!(
                "{count} on {}{codes}{}{other_hosts}",
                crate::app_unreachable::user_conditions(retry),
                per_try.unwrap_or_default()
            )
        }
    };
    explanation.add("retries", retries, object);
    for mirror in &action.request_mirror_policies {
        explanation.add(
            "mirror",
            format!("requests are mirrored to {}", mirror.cluster),
            object,
        );
    }

    if !action.prefix_rewrite.is_empty() {
        explanation.add(
            "rewrite",
            format!("path prefix becomes {}", action.prefix_rewrite),
            object,
        );
    }

    if let Some(route::route_action::HostRewriteSpecifier::HostRewriteLiteral(host)) =
        &action.host_rewrite_specifier
    {
        explanation.add("rewrite", format!("authority becomes {host}"), object);
    }
}

/// Adds a step to `explanation` for every upstream cluster of the route, including weighted clusters that were not
/// selected for this request.
pub fn clusters(
    mesh: &Mesh,
    workload: &Workload,
    action: &route::RouteAction,
    explanation: &mut Explanation,
) {
    use route::route_action::ClusterSpecifier;
    match &action.cluster_specifier {
        Some(ClusterSpecifier::Cluster(name)) => cluster(mesh, workload, name, None, explanation),
        Some(ClusterSpecifier::WeightedClusters(weighted)) => {
            for one in &weighted.clusters {
                let weight = one.weight.as_ref().map_or(0, |weight| weight.value);
                cluster(mesh, workload, &one.name, Some(weight), explanation);
            }
        }
        _ => {}
    }
}

fn generated_cluster(mesh: &Mesh, workload: &Workload, name: &str) -> Option<pb::Cluster> {
    let names = Subscription::Names([name.to_owned()].into());
    let generated = mesh.generate(workload, Kind::Cluster, &names);
    trireme_proxy_xds::unpack(&generated.first()?.body).ok()
}

pub fn cluster(
    mesh: &Mesh,
    workload: &Workload,
    name: &str,
    weight: Option<u32>,
    explanation: &mut Explanation,
) {
    let subject = match weight {
        Some(weight) => format!("cluster {name} (weight {weight})"),
        None => format!("cluster {name}"),
    };
    let Some(message) = generated_cluster(mesh, workload, name) else {
        explanation.add(
            subject,
            "the cluster does not exist, so requests fail with 503 (response flag NC)",
            None,
        );
        return;
    };

    let object = metadata::object(message.metadata.as_ref());
    let policy = pb::cluster::LbPolicy::try_from(message.lb_policy);
    let policy = policy.map_or("?", |policy| policy.as_str_name());
    explanation.add(subject, format!("load balancing policy {policy}"), object);
    let limits = message
        .circuit_breakers
        .iter()
        .flat_map(|breakers| &breakers.thresholds);
    for limits in limits {
        let parts = [
            ("connections", &limits.max_connections),
            ("pending requests", &limits.max_pending_requests),
            ("requests", &limits.max_requests),
            ("retries", &limits.max_retries),
        ];
        let parts = parts.into_iter().filter_map(|(label, limit)| {
            let limit: &protobuf::UInt32Value = limit.as_ref()?;
            (limit.value != u32::MAX).then(|| format!("{} {label}", limit.value))
        });
        let parts: Vec<String> = parts.collect();
        if !parts.is_empty() {
            explanation.add("  breaker", format!("at most {}", parts.join(", ")), object);
        }
    }

    if let Some(outlier) = &message.outlier_detection {
        let count = |label: &str, value: &Option<protobuf::UInt32Value>, default: u32| {
            let value = value.as_ref().map_or(default, |limit| limit.value);
            (value > 0).then(|| format!("{value} {label}"))
        };
        let causes = [
            count("consecutive 5xx", &outlier.consecutive_5xx, 5),
            outlier
                .consecutive_gateway_failure
                .as_ref()
                .and_then(|_| count("gateway errors", &outlier.consecutive_gateway_failure, 0)),
        ];
        let causes: Vec<String> = causes.into_iter().flatten().collect();
        let base = outlier
            .base_ejection_time
            .as_ref()
            .map_or("30s".to_owned(), format_duration);
        let cap = outlier
            .max_ejection_percent
            .as_ref()
            .map_or(10, |percent| percent.value);
        explanation.add(
            "  ejection",
            format!(
                "after {}, a host is ejected for {base}; at most {cap}% of hosts are ejected",
                causes.join(" or ")
            ),
            object,
        );
    }

    if message.transport_socket.is_some() {
        explanation.add("  transport", "the proxy originates TLS", object);
    }
    explanation.add("  endpoints", endpoints(mesh, workload, &message), None);
}

fn assignment(
    mesh: &Mesh,
    workload: &Workload,
    message: &pb::Cluster,
) -> Option<endpoint::ClusterLoadAssignment> {
    if let Some(load) = &message.load_assignment {
        return Some(load.clone());
    }
    let name = message.eds_cluster_config.as_ref()?.service_name.clone();
    let generated = mesh.generate(
        workload,
        Kind::Endpoint,
        &Subscription::Names([name].into()),
    );
    trireme_proxy_xds::unpack(&generated.first()?.body).ok()
}

fn endpoints(mesh: &Mesh, workload: &Workload, message: &pb::Cluster) -> String {
    if message.name == BLACK_HOLE {
        return "none (traffic is blocked)".to_owned();
    }
    let Some(load) = assignment(mesh, workload, message) else {
        return "the original destination address".to_owned();
    };
    let mut descriptions = Vec::new();
    for group in &load.endpoints {
        let addresses: Vec<String> = group.lb_endpoints.iter().filter_map(address).collect();
        let locality = group.locality.as_ref().and_then(|locality| {
            let parts = [&locality.region, &locality.zone, &locality.sub_zone];
            let parts: Vec<&str> = parts
                .iter()
                .map(|part| part.as_str())
                .filter(|part| !part.is_empty())
                .collect();
            (!parts.is_empty()).then(|| format!(" in {}", parts.join("/")))
        });
        let order = match group.priority {
            0 => String::new(),
            priority => format!(" (priority {priority})"),
        };
        descriptions.push(format!(
            "{}{}{order}",
            addresses.join(" "),
            locality.unwrap_or_default()
        ));
    }

    match descriptions.is_empty() {
        true => "none: 503 UH".to_owned(),
        false => descriptions.join("; "),
    }
}

fn address(one: &endpoint::LbEndpoint) -> Option<String> {
    let endpoint::lb_endpoint::HostIdentifier::Endpoint(inner) = one.host_identifier.as_ref()?
    else {
        return None;
    };
    match inner.address.as_ref()?.address.as_ref()? {
        core::address::Address::SocketAddress(socket) => match socket.port_specifier {
            Some(core::socket_address::PortSpecifier::PortValue(port)) => {
                Some(format!("{}:{port}", socket.address))
            }
            _ => Some(socket.address.clone()),
        },
        core::address::Address::Pipe(pipe) => Some(pipe.path.clone()),
        core::address::Address::EnvoyInternalAddress(_) => None,
    }
}

pub fn outcome(mesh: &Mesh, workload: &Workload, cluster: &str) -> String {
    if cluster == PASSTHROUGH {
        return "passed through to the original destination address".to_owned();
    }
    let Some(message) = generated_cluster(mesh, workload, cluster) else {
        return format!("503: cluster {cluster} does not exist (NC)");
    };
    match assignment(mesh, workload, &message) {
        Some(load)
            if load
                .endpoints
                .iter()
                .all(|group| group.lb_endpoints.is_empty()) =>
        {
            format!("503: cluster {cluster} has no endpoints (UH)")
        }
        _ => format!("routed to {cluster}"),
    }
}
