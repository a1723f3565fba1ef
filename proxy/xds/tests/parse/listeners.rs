//! Tests for parsing listeners (LDS).

use std::time::Duration;

use trireme_proxy_core::config::{Filter, HttpFilter, RouteSource};
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::config::listener::v3 as listener;
use trireme_proxy_xds::pb::envoy::extensions::filters::http::router::v3::Router;
use trireme_proxy_xds::pb::envoy::extensions::filters::listener::http_inspector::v3::HttpInspector;
use trireme_proxy_xds::pb::envoy::extensions::filters::listener::tls_inspector::v3::TlsInspector;
use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use trireme_proxy_xds::pb::envoy::extensions::filters::network::tcp_proxy::v3 as tcp;
use trireme_proxy_xds::pb::envoy::r#type::v3 as types;
use trireme_proxy_xds::pb::google::protobuf as google;
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::{pack, parse};

use crate::fixtures::{OBJECT, address, number, seconds};
use crate::routes::{configuration, split};

pub fn manager(routes: hcm::http_connection_manager::RouteSpecifier) -> hcm::HttpConnectionManager {
    hcm::HttpConnectionManager {
        stat_prefix: "out".into(),
        http_filters: vec![
            hcm::HttpFilter {
                name: "istio.stats".into(),
                config_type: Some(hcm::http_filter::ConfigType::TypedConfig(Any {
                    type_url: "type.googleapis.com/stats.PluginConfig".into(),
                    value: vec![],
                })),
                ..hcm::HttpFilter::default()
            },
            hcm::HttpFilter {
                name: "envoy.filters.http.router".into(),
                config_type: Some(hcm::http_filter::ConfigType::TypedConfig(pack(
                    &Router::default(),
                ))),
                ..hcm::HttpFilter::default()
            },
        ],
        route_specifier: Some(routes),
        ..hcm::HttpConnectionManager::default()
    }
}

pub fn chain(filter: Any, port: u32) -> listener::FilterChain {
    listener::FilterChain {
        name: format!("chain-{port}"),
        filter_chain_match: Some(listener::FilterChainMatch {
            destination_port: number(port),
            application_protocols: vec!["http/1.1".into()],
            ..listener::FilterChainMatch::default()
        }),
        filters: vec![listener::Filter {
            name: "filter".into(),
            config_type: Some(listener::filter::ConfigType::TypedConfig(filter)),
        }],
        ..listener::FilterChain::default()
    }
}

pub fn rds(name: &str) -> hcm::http_connection_manager::RouteSpecifier {
    hcm::http_connection_manager::RouteSpecifier::Rds(hcm::Rds {
        route_config_name: name.into(),
        ..hcm::Rds::default()
    })
}

fn listener_filter(config: Any, disabled: Option<i32>) -> listener::ListenerFilter {
    use listener::listener_filter_chain_match_predicate::Rule;
    let range = |port| listener::ListenerFilterChainMatchPredicate {
        rule: Some(Rule::DestinationPortRange(types::Int32Range {
            start: port,
            end: port + 1,
        })),
    };
    listener::ListenerFilter {
        name: "inspector".into(),
        filter_disabled: disabled.map(range),
        config_type: Some(listener::listener_filter::ConfigType::TypedConfig(config)),
    }
}

#[test]
fn parses_full_listener() {
    let tcp = tcp::TcpProxy {
        stat_prefix: "tcp".into(),
        cluster_specifier: Some(tcp::tcp_proxy::ClusterSpecifier::Cluster(
            "inbound|9000||".into(),
        )),
        ..tcp::TcpProxy::default()
    };
    let message = listener::Listener {
        name: "virtualInbound".into(),
        address: address("0.0.0.0", 15006),
        listener_filters: vec![
            listener_filter(pack(&TlsInspector::default()), Some(3306)),
            listener_filter(pack(&HttpInspector::default()), None),
        ],
        listener_filters_timeout: seconds(0),
        continue_on_listener_filters_timeout: true,
        filter_chains: vec![
            chain(pack(&manager(rds("80"))), 8080),
            chain(pack(&tcp), 9000),
        ],
        bind_to_port: Some(google::BoolValue { value: false }),
        traffic_direction: core::TrafficDirection::Inbound as i32,
        ..listener::Listener::default()
    };

    let read = parse::listener(&message).expect("valid");
    assert!(!read.bind_to_port);
    assert_eq!(read.address.to_string(), "0.0.0.0:15006");
    let filters = read.listener_filters;
    assert!(filters.tls_inspector && filters.http_inspector && filters.continue_on_timeout);
    assert_eq!(filters.timeout, Some(Duration::ZERO));
    assert!(filters.tls_inspector_disabled.contains(3306));
    assert!(!filters.tls_inspector_disabled.contains(3307));
    assert!(!filters.http_inspector_disabled.contains(3306));
    assert_eq!(read.filter_chains[0].matches.destination_port, Some(8080));

    let Filter::Http(manager) = &read.filter_chains[0].filter else {
        panic!("HTTP");
    };
    assert_eq!(manager.routes, RouteSource::Rds("80".into()));
    assert!(matches!(
        &manager.filters[..],
        [HttpFilter::Other(_), HttpFilter::Router(_)]
    ));
    assert_eq!(manager.max_request_headers_bytes, 60 * 1024);

    let Filter::Tcp(proxy) = &read.filter_chains[1].filter else {
        panic!("TCP");
    };
    assert_eq!(&*proxy.cluster, "inbound|9000||");
    assert_eq!(proxy.idle_timeout, Duration::from_secs(3600));
}

#[test]
fn listener_errors_include_inline_route_path() {
    let inline =
        hcm::http_connection_manager::RouteSpecifier::RouteConfig(configuration(vec![split(
            |action| action.timeout = seconds(-1),
        )]));
    let with = |chains| listener::Listener {
        name: "l".into(),
        address: address("0.0.0.0", 80),
        filter_chains: chains,
        ..listener::Listener::default()
    };
    let error_for = |message: listener::Listener| {
        parse::listener(&message)
            .expect_err("should be rejected")
            .to_string()
    };
    assert_eq!(
        error_for(with(vec![chain(pack(&manager(inline)), 80)])),
        format!(
            "LDS \"l\": filter_chains[chain-80].filters[filter].typed_config.route_config.\
             virtual_hosts[reviews:80].routes[split].route.timeout: \
             must be a duration of zero or more (caused by {OBJECT})"
        )
    );

    let mut no_router = manager(rds("80"));
    no_router.http_filters.pop();
    assert!(
        error_for(with(vec![chain(pack(&no_router), 80)])).contains("must end with the router")
    );

    let same = || chain(pack(&manager(rds("80"))), 80);
    assert!(error_for(with(vec![same(), same()])).contains("has the same matching rules as"));
    let unknown = Any {
        type_url: "type.googleapis.com/envoy.extensions.filters.network.redis_proxy.v3.RedisProxy"
            .into(),
        value: vec![],
    };
    assert!(error_for(with(vec![chain(unknown, 80)])).contains("network filters of type"));
    assert!(error_for(with(vec![])).contains("filter_chains: must not be empty"));
}
