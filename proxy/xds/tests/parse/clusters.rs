//! Tests for parsing clusters (CDS).

use std::time::Duration;

use trireme_proxy_core::config::{self, ClusterKind, HttpProtocol, LbPolicy, LocalityLb};
use trireme_proxy_xds::pb::envoy::config::cluster::v3 as cluster;
use trireme_proxy_xds::pb::envoy::config::cluster::v3::cluster as of_cluster;
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::extensions::upstreams::http::v3 as upstream;
use trireme_proxy_xds::pb::envoy::r#type::v3 as types;
use trireme_proxy_xds::pb::google::protobuf as google;
use trireme_proxy_xds::{pack, parse};

use crate::fixtures::{caused_by, number, seconds};

pub fn eds_cluster() -> cluster::Cluster {
    cluster::Cluster {
        name: "outbound|80||reviews".into(),
        cluster_discovery_type: Some(of_cluster::ClusterDiscoveryType::Type(
            of_cluster::DiscoveryType::Eds as i32,
        )),
        eds_cluster_config: Some(of_cluster::EdsClusterConfig {
            service_name: "outbound|80||reviews.shop".into(),
            ..of_cluster::EdsClusterConfig::default()
        }),
        ..cluster::Cluster::default()
    }
}

#[test]
fn unset_cluster_fields_use_envoy_defaults() {
    let mut expected = config::Cluster::new("outbound|80||reviews", ClusterKind::Eds);
    expected.eds_service_name = Some("outbound|80||reviews.shop".into());
    assert_eq!(parse::cluster(&eds_cluster()), Ok(expected));
}

#[test]
fn parses_full_cluster() {
    let mut message = eds_cluster();
    message.connect_timeout = seconds(10);
    message.lb_policy = of_cluster::LbPolicy::LeastRequest as i32;
    message.circuit_breakers = Some(cluster::CircuitBreakers {
        thresholds: vec![cluster::circuit_breakers::Thresholds {
            max_connections: number(1),
            max_pending_requests: number(2),
            max_requests: number(3),
            max_retries: number(4),
            ..cluster::circuit_breakers::Thresholds::default()
        }],
        per_host_thresholds: vec![cluster::circuit_breakers::Thresholds {
            max_connections: number(5),
            ..cluster::circuit_breakers::Thresholds::default()
        }],
    });
    message.outlier_detection = Some(cluster::OutlierDetection {
        consecutive_5xx: number(7),
        interval: seconds(1),
        base_ejection_time: seconds(400),
        max_ejection_percent: number(100),
        ..cluster::OutlierDetection::default()
    });
    message.common_lb_config = Some(of_cluster::CommonLbConfig {
        healthy_panic_threshold: Some(types::Percent { value: 0.0 }),
        locality_config_specifier: Some(
            of_cluster::common_lb_config::LocalityConfigSpecifier::LocalityWeightedLbConfig(
                of_cluster::common_lb_config::LocalityWeightedLbConfig {},
            ),
        ),
        ..of_cluster::CommonLbConfig::default()
    });

    let options = upstream::HttpProtocolOptions {
        common_http_protocol_options: Some(core::HttpProtocolOptions {
            idle_timeout: seconds(9),
            max_requests_per_connection: number(6),
            ..core::HttpProtocolOptions::default()
        }),
        upstream_protocol_options: Some(
            upstream::http_protocol_options::UpstreamProtocolOptions::ExplicitHttpConfig(
                upstream::http_protocol_options::ExplicitHttpConfig {
                    protocol_config: Some(
                        upstream::http_protocol_options::explicit_http_config::ProtocolConfig::Http2ProtocolOptions(
                            core::Http2ProtocolOptions::default(),
                        ),
                    ),
                },
            ),
        ),
        ..upstream::HttpProtocolOptions::default()
    };

    let key = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    message.typed_extension_protocol_options = [(key.to_owned(), pack(&options))].into();
    message.metadata = caused_by("/apis/x");
    let read = parse::cluster(&message).expect("valid");
    assert_eq!(read.connection.connect_timeout, Duration::from_secs(10));
    assert!(matches!(read.lb, LbPolicy::LeastRequest(policy) if policy.choice_count == 2));

    let limits = read.thresholds.default;
    assert_eq!(
        (
            limits.max_connections,
            limits.max_pending_requests,
            limits.max_requests,
            limits.max_retries
        ),
        (1, 2, 3, 4)
    );
    assert_eq!(read.thresholds.high.max_connections, 1024);
    assert_eq!(read.thresholds.max_connections_per_host, Some(5));

    let outlier = read.outlier.expect("the field should be set");
    assert_eq!(
        (outlier.consecutive_5xx, outlier.max_ejection_percent),
        (7, 100)
    );
    assert_eq!(outlier.enforcing_success_rate, 100);

    // `max_ejection_time` defaults to `base_ejection_time` when the base exceeds Envoy's default maximum.
    assert_eq!(outlier.max_ejection_time, Duration::from_secs(400));
    assert_eq!(read.common_lb.panic_threshold.percent, 0.0);
    assert_eq!(read.common_lb.locality, LocalityLb::Weighted);
    assert_eq!(read.http.protocol, HttpProtocol::Http2);
    assert_eq!(read.http.idle_timeout, Some(Duration::from_secs(9)));
    assert_eq!(read.http.max_requests_per_connection, Some(6));
    assert_eq!(
        read.origin.map(|origin| origin.path().to_owned()),
        Some("/apis/x".into())
    );
}

#[test]
fn cluster_errors_name_field_and_object() {
    let error_for = |change: &dyn Fn(&mut cluster::Cluster)| {
        let mut message = eds_cluster();
        message.metadata = caused_by("/apis/rule");
        change(&mut message);
        parse::cluster(&message)
            .expect_err("should be rejected")
            .to_string()
    };
    assert_eq!(
        error_for(&|message| message.lb_policy = of_cluster::LbPolicy::ClusterProvided as i32),
        "CDS \"outbound|80||reviews\": lb_policy: must be CLUSTER_PROVIDED if and only if the cluster type is \
         ORIGINAL_DST (caused by /apis/rule)"
    );
    assert_eq!(
        error_for(&|message| {
            message.outlier_detection = Some(cluster::OutlierDetection {
                max_ejection_percent: number(101),
                ..cluster::OutlierDetection::default()
            });
        }),
        "CDS \"outbound|80||reviews\": outlier_detection.max_ejection_percent: 101 must be at most 100 \
         (caused by /apis/rule)"
    );
    assert!(error_for(&|message| message.connect_timeout = seconds(0)).contains("connect_timeout"));
    assert!(error_for(&|message| message.connect_timeout = seconds(-1)).contains("zero or more"));
    assert!(
        error_for(&|message| {
            message.health_checks = vec![core::HealthCheck::default()];
        })
        .contains("health_checks: is not supported")
    );

    let ring = |minimum, maximum| {
        move |message: &mut cluster::Cluster| {
            message.lb_policy = of_cluster::LbPolicy::RingHash as i32;
            message.lb_config = Some(of_cluster::LbConfig::RingHashLbConfig(
                of_cluster::RingHashLbConfig {
                    minimum_ring_size: Some(google::UInt64Value { value: minimum }),
                    maximum_ring_size: Some(google::UInt64Value { value: maximum }),
                    ..of_cluster::RingHashLbConfig::default()
                },
            ));
        }
    };
    assert!(error_for(&ring(2000, 1000)).contains("ring_hash_lb_config.minimum_ring_size"));

    let maglev = |message: &mut cluster::Cluster| {
        message.lb_policy = of_cluster::LbPolicy::Maglev as i32;
        message.lb_config = Some(of_cluster::LbConfig::MaglevLbConfig(
            of_cluster::MaglevLbConfig {
                table_size: Some(google::UInt64Value { value: 65_536 }),
            },
        ));
    };
    assert!(error_for(&maglev).contains("65536 must be a prime"));
}
