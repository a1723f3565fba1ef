//! The specs that are accepted and rejected.

use serde_json::{Value, json};
use trireme_model::patch::merge;

use super::experiment;
use crate::{Action, Experiment};

/// Asserts that each change to a valid spec causes an error for the named field.
fn assert_rejected(kind: &str, valid: Value, changes: &[(&str, Value)]) {
    let valid = experiment(kind, valid);
    assert_eq!(Experiment::parse(&valid).err(), None);

    for (field, change) in changes {
        let changed = merge(&valid, &json!({"spec": change})).unwrap();
        let rejected_field = Experiment::parse(&changed).err().map(|error| error.field);
        assert_eq!(rejected_field, Some(format!("spec.{field}")), "{change}");
    }
}

#[test]
fn invalid_pod_chaos_is_rejected() {
    let valid = json!({"action": "pod-failure"});
    let changes = [
        ("action", json!({"action": "pod-freeze"})),
        ("duration", json!({"duration": "25h"})),
        ("mode", json!({"mode": null})),
        ("value", json!({"mode": "fixed"})),
        ("value", json!({"mode": "fixed-percent", "value": "101"})),
        ("selector", json!({"selector": null})),
        (
            "selector.namespaces",
            json!({"selector": {"namespaces": ["other"]}}),
        ),
        ("gracePeriod", json!({"gracePeriod": -1})),
        ("containerNames", json!({"action": "container-kill"})),
    ];
    assert_rejected("PodChaos", valid, &changes);
}

#[test]
fn invalid_network_chaos_is_rejected() {
    let valid = json!({"action": "partition", "device": "eth0@if7"});
    let changes = [
        ("direction", json!({"direction": "From"})),
        ("device", json!({"device": "eth1"})),
        ("target.selector", json!({"target": {"mode": "all"}})),
        (
            "target.selector.pods",
            json!({"target": {"selector": {"pods": {"other": ["a"]}}}}),
        ),
        (
            "externalTargets",
            json!({"externalTargets": ["192.0.2.1 }; flush"]}),
        ),
        ("action", json!({"action": "delay"})),
        ("bandwidth", json!({"action": "bandwidth"})),
        (
            "bandwidth.buffer",
            json!({"bandwidth": {"rate": "1mbps", "limit": 1}}),
        ),
        ("loss.loss", json!({"loss": {"loss": "5 limit 1"}})),
        ("loss.loss", json!({"loss": {"correlation": "5"}})),
        ("delay.latency", json!({"delay": {"jitter": "1ms"}})),
        ("delay.latency", json!({"delay": {"latency": "1m30s"}})),
        (
            "delay.jitter",
            json!({"delay": {"latency": "1s", "jitter": "0"}}),
        ),
        (
            "delay.reorder.gap",
            json!({"delay": {"latency": "1s", "reorder": {"reorder": "5"}}}),
        ),
        ("rate.rate", json!({"rate": {"rate": "1.5mbit"}})),
    ];
    assert_rejected("NetworkChaos", valid, &changes);
}

#[test]
fn invalid_stress_chaos_is_rejected() {
    let valid =
        json!({"stressors": {"memory": {"workers": 8192, "size": "25%", "oomScoreAdj": -1000}}});
    let changes = [
        (
            "stressngStressors",
            json!({"stressngStressors": "--clone 2"}),
        ),
        (
            "stressors",
            json!({"stressors": {"memory": {"workers": 0}}}),
        ),
        (
            "stressors.memory.workers",
            json!({"stressors": {"memory": {"workers": null}}}),
        ),
        (
            "stressors.memory.size",
            json!({"stressors": {"memory": {"size": "lots"}}}),
        ),
        (
            "stressors.memory.size",
            json!({"stressors": {"memory": {"size": "2.5%"}}}),
        ),
        (
            "stressors.memory.oomScoreAdj",
            json!({"stressors": {"memory": {"oomScoreAdj": 1001}}}),
        ),
        (
            "stressors.cpu.workers",
            json!({"stressors": {"cpu": {"workers": 8193}}}),
        ),
    ];
    assert_rejected("StressChaos", valid, &changes);
}

#[test]
fn invalid_http_chaos_is_rejected() {
    let valid = json!({"target": "Request", "port": 80, "method": "GET"});
    let changes = [
        ("target", json!({"target": null})),
        ("target", json!({"target": "response"})),
        ("port", json!({"port": null})),
        ("method", json!({"method": "get"})),
        ("delay", json!({"delay": ""})),
        ("replace.code", json!({"replace": {"code": 500}})),
        (
            "replace.headers",
            json!({"replace": {"headers": {"a": "b\r\nc: d"}}}),
        ),
        (
            "patch.body.type",
            json!({"patch": {"body": {"value": "{}"}}}),
        ),
        (
            "patch.body.value",
            json!({"patch": {"body": {"type": "JSON"}}}),
        ),
    ];
    assert_rejected("HTTPChaos", valid, &changes);
}

#[test]
fn invalid_dns_chaos_is_rejected() {
    let valid = json!({"action": "random", "patterns": ["example.*"]});
    let changes = [
        ("action", json!({"action": "delay"})),
        ("patterns", json!({"patterns": ["*.example.com"]})),
        ("patterns", json!({"patterns": [""]})),
    ];
    assert_rejected("DNSChaos", valid, &changes);
}

#[test]
fn a_selector_can_be_empty_or_have_null_fields() {
    let mut object = experiment("PodChaos", json!({"action": "pod-kill"}));
    for selector in [
        json!({}),
        json!({"labelSelectors": null, "expressionSelectors": null}),
    ] {
        object["spec"]["selector"] = selector;
        assert_eq!(Experiment::parse(&object).err(), None);
    }
}

#[test]
fn reordering_needs_a_latency_and_a_probability() {
    for (latency, probability, expected) in [
        (
            "1.5ms",
            "5",
            "netem delay 1500us 0us 0% reorder 5% 0% gap 3",
        ),
        ("1.5ms", "0", "netem delay 1500us 0us 0%"),
        ("0ms", "5", "netem delay 0us"),
    ] {
        let delay = json!({"latency": latency, "reorder": {"reorder": probability, "gap": 3}});
        let object = experiment("NetworkChaos", json!({"action": "delay", "delay": delay}));
        let Action::Network(fault) = Experiment::parse(&object).unwrap().action else {
            panic!("wrong action")
        };
        assert_eq!(fault.qdisc.as_deref(), Some(expected));
    }
}

#[test]
fn likely_mistakes_get_a_warning() {
    let spec = json!({"target": "Request", "port": 80, "abort": true, "path": "/v?/*"});
    let valid = experiment("HTTPChaos", spec);
    assert_eq!(crate::warnings(&valid), Vec::<String>::new());

    for (field, change) in [
        (".path", json!({"path": "api"})),
        (
            ".selector.pods",
            json!({"selector": {"pods": {"shop": ["web"]}}}),
        ),
        (".path", json!({"path": "/api?id=1"})),
        ("", json!({"abort": false, "replace": {}})),
        (
            ".selector",
            json!({"selector": {"labelSelectors": null, "pods": {}}}),
        ),
        (
            ".selector.podPhaseSelectors",
            json!({"selector": {"podPhaseSelectors": ["running"]}}),
        ),
        (
            ".selector",
            json!({"selector": {"labelSelectors": {"app": null}}}),
        ),
    ] {
        let changed = merge(&valid, &json!({"spec": change})).unwrap();
        let schedule = json!({"kind": "Schedule", "spec": {"type": "HTTPChaos", "httpChaos": changed["spec"]}});
        for (object, parent) in [(changed, "spec"), (schedule, "spec.httpChaos")] {
            let warning = crate::warnings(&object).concat();
            assert!(
                warning.starts_with(&format!("{parent}{field}: ")),
                "{change}: {warning}"
            );
        }
    }
}

#[test]
fn a_dns_pattern_without_the_search_domain_gets_a_warning() {
    for (pattern, count) in [
        ("web", 1),
        ("web.shop.svc", 1),
        ("web.shop", 1),
        ("web.*", 0),
        ("example.com", 0),
    ] {
        let object = experiment(
            "DNSChaos",
            json!({"action": "error", "patterns": [pattern]}),
        );
        assert_eq!(crate::warnings(&object).len(), count, "{pattern}");
    }
}

#[test]
fn a_pause_annotation_without_an_effect_gets_a_warning() {
    let mut object = experiment("PodChaos", json!({"action": "pod-kill"}));
    for (value, count) in [("True", 1), ("true", 0), ("false", 0)] {
        object["metadata"]["annotations"] = json!({crate::PAUSE_ANNOTATION: value});
        assert_eq!(crate::warnings(&object).len(), count, "{value}");
    }
}

#[test]
fn a_body_can_be_replaced_with_an_empty_one() {
    let spec = json!({"target": "Response", "port": 80, "replace": {"body": ""}});
    let object = experiment("HTTPChaos", spec);
    let fault = crate::http::HttpFault::parse(&crate::field::Field::spec_of(&object)).unwrap();
    assert_eq!(fault.replace_body.as_deref(), Some(""));
}
