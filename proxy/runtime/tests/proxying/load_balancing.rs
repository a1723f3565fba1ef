//! Load balancing tests: round robin, weighted clusters and outlier detection.

use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::config::{
    ClusterSpecifier, OutlierDetection, RouteAction, WeightedCluster, WeightedClusters,
};

use super::support::{cluster, forward, get, http, ok, responding, route, run, stat, status};

#[test]
fn round_robin_alternates_hosts() {
    run(async {
        let one = responding(|_| ok("one")).await;
        let two = responding(|_| ok("two")).await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[one.address, two.address])],
        )
        .await;
        for _ in 0..10 {
            assert_eq!(get(proxy.address, "/").await.status, 200);
        }
        assert_eq!(
            (one.requests.borrow().len(), two.requests.borrow().len()),
            (5, 5)
        );
    });
}

#[test]
fn weighted_clusters_split_traffic() {
    run(async {
        let one = responding(|_| ok("one")).await;
        let two = responding(|_| ok("two")).await;
        let weighted = |name: &str, weight| WeightedCluster {
            name: Arc::from(name),
            cluster_header: None,
            weight,
            metadata_match: Vec::new(),
            headers: Default::default(),
            filters: Default::default(),
            host_rewrite_literal: None,
        };
        let mut action = forward("one");
        action.cluster = ClusterSpecifier::Weighted(WeightedClusters {
            clusters: vec![weighted("one", 30), weighted("two", 70)],
            random_value_header: None,
        });
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(action)))],
            vec![
                cluster("one", &[one.address]),
                cluster("two", &[two.address]),
            ],
        )
        .await;
        for _ in 0..200 {
            get(proxy.address, "/").await;
        }
        let share = one.requests.borrow().len();
        // The expected share is 30% of 200 requests, which is 60 requests. The standard deviation is 6.5 requests, and
        // the bounds allow five standard deviations.
        assert!((28..=92).contains(&share), "{share} of 200");
        assert_eq!(share + two.requests.borrow().len(), 200);
    });
}

#[test]
fn a_failing_host_is_ejected_and_returns() {
    run(async {
        let failing = responding(|_| status("500 Internal Server Error", "")).await;
        let healthy = responding(|_| ok("")).await;
        let mut with_outlier_detection = cluster("back", &[failing.address, healthy.address]);
        with_outlier_detection.outlier = Some(OutlierDetection {
            consecutive_5xx: 2,
            max_ejection_percent: 100,
            interval: Duration::from_millis(50),
            base_ejection_time: Duration::from_millis(200),
            ..OutlierDetection::default()
        });
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![with_outlier_detection],
        )
        .await;
        let active = || stat(&proxy, "cluster.back.outlier_detection.ejections_active");
        let begin = tokio::time::Instant::now();
        while active() == 0 {
            get(proxy.address, "/").await;
        }
        assert_eq!(failing.requests.borrow().len(), 2);
        loop {
            let response = get(proxy.address, "/").await;
            if active() == 0 {
                break;
            }
            assert_eq!(response.status, 200);
        }
        let ejected_for = begin.elapsed();
        assert!(ejected_for >= Duration::from_millis(200), "{ejected_for:?}");
    });
}
