//! Tests for parsing route configurations (RDS).

use std::time::Duration;

use trireme_proxy_core::config::{
    ClusterSpecifier, FaultAbort, FaultDelay, Fraction, PathMatch, RetryOn, RouteAction,
};
use trireme_proxy_xds::metadata::{self, ENVOY_LB};
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::config::route::v3 as route;
use trireme_proxy_xds::pb::envoy::extensions::filters::common::fault::v3 as common_fault;
use trireme_proxy_xds::pb::envoy::extensions::filters::http::fault::v3 as fault;
use trireme_proxy_xds::pb::envoy::r#type::matcher::v3 as matcher;
use trireme_proxy_xds::pb::envoy::r#type::v3 as types;
use trireme_proxy_xds::pb::google::protobuf as google;
use trireme_proxy_xds::{pack, parse};

use crate::fixtures::{OBJECT, caused_by, number, seconds};

fn weight(name: &str, weight: u32) -> route::weighted_cluster::ClusterWeight {
    route::weighted_cluster::ClusterWeight {
        name: name.into(),
        weight: number(weight),
        ..route::weighted_cluster::ClusterWeight::default()
    }
}

fn exact(text: &str) -> matcher::StringMatcher {
    matcher::StringMatcher {
        match_pattern: Some(matcher::string_matcher::MatchPattern::Exact(text.into())),
        ..matcher::StringMatcher::default()
    }
}

fn prefix(prefix: &str) -> Option<route::RouteMatch> {
    Some(route::RouteMatch {
        path_specifier: Some(route::route_match::PathSpecifier::Prefix(prefix.into())),
        ..route::RouteMatch::default()
    })
}

pub fn configuration(routes: Vec<route::Route>) -> route::RouteConfiguration {
    route::RouteConfiguration {
        name: "80".into(),
        virtual_hosts: vec![route::VirtualHost {
            name: "reviews:80".into(),
            domains: vec!["reviews".into(), "*.shop.svc".into()],
            routes,
            metadata: caused_by("/apis/host"),
            ..route::VirtualHost::default()
        }],
        ..route::RouteConfiguration::default()
    }
}

pub fn split(change: impl FnOnce(&mut route::RouteAction)) -> route::Route {
    let mut action = route::RouteAction {
        cluster_specifier: Some(route::route_action::ClusterSpecifier::WeightedClusters(
            route::WeightedCluster {
                clusters: vec![weight("v1", 98), weight("v2", 2)],
                ..route::WeightedCluster::default()
            },
        )),
        ..route::RouteAction::default()
    };
    change(&mut action);
    route::Route {
        name: "split".into(),
        r#match: prefix("/"),
        metadata: caused_by(OBJECT),
        action: Some(route::route::Action::Route(action)),
        ..route::Route::default()
    }
}

#[test]
fn parses_route_policies() {
    let mut message = split(|action| {
        action.timeout = seconds(3);
        action.retry_policy = Some(route::RetryPolicy {
            retry_on: "connect-failure,refused-stream,unavailable".into(),
            num_retries: number(2),
            retry_host_predicate: vec![route::retry_policy::RetryHostPredicate {
                name: "envoy.retry_host_predicates.previous_hosts".into(),
                config_type: None,
            }],
            host_selection_retry_max_attempts: 5,
            ..route::RetryPolicy::default()
        });
        action.metadata_match = Some(core::Metadata {
            filter_metadata: [(
                ENVOY_LB.to_owned(),
                metadata::Fields::text([("version", "v1"), ("app", "x")]).into_struct(),
            )]
            .into(),
            ..core::Metadata::default()
        });
    });
    if let Some(matched) = &mut message.r#match {
        matched.headers = vec![route::HeaderMatcher {
            name: "X-User".into(),
            header_match_specifier: Some(route::header_matcher::HeaderMatchSpecifier::StringMatch(
                exact("jason"),
            )),
            ..route::HeaderMatcher::default()
        }];
    }

    let fault = fault::HttpFault {
        delay: Some(common_fault::FaultDelay {
            percentage: Some(types::FractionalPercent {
                numerator: 500_000,
                denominator: types::fractional_percent::DenominatorType::Million as i32,
            }),
            fault_delay_secifier: Some(common_fault::fault_delay::FaultDelaySecifier::FixedDelay(
                google::Duration {
                    seconds: 7,
                    nanos: 0,
                },
            )),
        }),
        abort: Some(fault::FaultAbort {
            error_type: Some(fault::fault_abort::ErrorType::HttpStatus(400)),
            ..fault::FaultAbort::default()
        }),
        ..fault::HttpFault::default()
    };
    message.typed_per_filter_config =
        [("envoy.filters.http.fault".to_owned(), pack(&fault))].into();

    let read = parse::routes(&configuration(vec![message])).expect("valid");
    let host = &read.virtual_hosts[0];
    assert_eq!(host.domains.len(), 2);
    let route = &host.routes[0];
    assert_eq!(
        route.origin.as_ref().map(|origin| origin.path()),
        Some(OBJECT)
    );
    assert_eq!(route.matches.path, PathMatch::Prefix("/".into()));
    assert_eq!(&*route.matches.headers[0].name, "x-user");

    let RouteAction::Forward(forward) = &route.action else {
        panic!("expected a forwarding action");
    };
    let ClusterSpecifier::Weighted(weighted) = &forward.cluster else {
        panic!("expected weighted clusters");
    };
    let weights: Vec<(&str, u32)> = weighted
        .clusters
        .iter()
        .map(|one| (&*one.name, one.weight))
        .collect();
    assert_eq!(weights, [("v1", 98), ("v2", 2)]);
    assert_eq!(forward.timeout, Some(Duration::from_secs(3)));
    assert_eq!(
        forward.metadata_match,
        [("app".into(), "x".into()), ("version".into(), "v1".into())]
    );

    let retry = forward
        .retry_policy
        .as_ref()
        .expect("the field should be set");
    assert_eq!(
        retry.retry_on,
        RetryOn::parse_any("connect-failure,refused-stream,unavailable")
    );
    assert_ne!(retry.retry_on, RetryOn::default());
    assert_eq!(
        (retry.num_retries, retry.host_selection_max_attempts),
        (2, 5)
    );
    assert!(retry.avoid_previous_hosts);
    assert_eq!(
        (retry.base_interval, retry.max_interval),
        (Duration::from_millis(25), Duration::from_millis(250))
    );

    let fault = route
        .filters
        .fault
        .as_ref()
        .expect("the field should be set");
    assert_eq!(
        fault.delay,
        Some(FaultDelay::Fixed {
            delay: Duration::from_secs(7),
            share: Fraction {
                numerator: 500_000,
                denominator: 1_000_000
            },
        })
    );

    // As in Envoy, an unset percentage means 0%.
    assert_eq!(
        fault.abort,
        Some(FaultAbort::Http {
            status: 400,
            share: Fraction::NONE
        })
    );
}

#[test]
fn route_errors_name_source_object() {
    let error_for = |one: route::Route| {
        parse::routes(&configuration(vec![one]))
            .expect_err("should be rejected")
            .to_string()
    };
    assert_eq!(
        error_for(split(|action| {
            action.hedge_policy = Some(route::HedgePolicy {
                hedge_on_per_try_timeout: true,
                ..route::HedgePolicy::default()
            });
        })),
        format!(
            "RDS \"80\": virtual_hosts[reviews:80].routes[split].route.hedge_policy: \
             is not supported by this proxy (caused by {OBJECT})"
        )
    );

    let mut bad = split(|_| {});
    bad.r#match = Some(route::RouteMatch {
        path_specifier: Some(route::route_match::PathSpecifier::SafeRegex(
            matcher::RegexMatcher {
                regex: "a(".into(),
                ..matcher::RegexMatcher::default()
            },
        )),
        ..route::RouteMatch::default()
    });

    let text = error_for(bad);
    assert!(
        text.contains("routes[split].match.safe_regex.regex: invalid regular expression \"a(\""),
        "{text}"
    );
    assert!(text.ends_with(&format!("(caused by {OBJECT})")), "{text}");

    let text = error_for(split(|action| {
        action.retry_policy = Some(route::RetryPolicy {
            retry_host_predicate: vec![route::retry_policy::RetryHostPredicate {
                name: "mine".into(),
                config_type: None,
            }],
            ..route::RetryPolicy::default()
        });
    }));
    assert!(
        text.contains("retry_policy.retry_host_predicate: \"mine\" is not supported"),
        "{text}"
    );

    let text = error_for(split(|action| action.timeout = seconds(-1)));
    assert!(
        text.contains("route.timeout: must be a duration of zero or more"),
        "{text}"
    );

    let text = error_for(split(|action| {
        action.cluster_specifier = Some(route::route_action::ClusterSpecifier::WeightedClusters(
            route::WeightedCluster {
                clusters: vec![weight("v1", 0)],
                ..route::WeightedCluster::default()
            },
        ));
    }));
    assert!(
        text.contains("weighted_clusters.clusters: the sum of the weights, 0, must be"),
        "{text}"
    );

    let mut twice = configuration(vec![split(|_| {})]);
    let mut other = twice.virtual_hosts[0].clone();
    other.name = "other".into();
    twice.virtual_hosts.push(other);
    let text = parse::routes(&twice)
        .expect_err("should be rejected")
        .to_string();
    assert!(text.contains("domain reviews"), "{text}");

    // If the invalid route's metadata names no Kubernetes object, the error must name the object in the metadata of the
    // route's virtual host.
    let mut anonymous = split(|action| action.timeout = seconds(-1));
    anonymous.metadata = None;
    assert!(error_for(anonymous).ends_with("(caused by /apis/host)"));
}
