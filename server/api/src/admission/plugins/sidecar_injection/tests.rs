//! Tests for sidecar injection.

use super::*;

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

fn pod() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "web-5d4f-abcde", "namespace": "shop",
            "labels": {"app": "web", "version": "v2", "pod-template-hash": "5d4f"},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-5d4f", "uid": "u", "controller": true}]},
        "spec": {"containers": [{"name": "web", "image": "web", "ports": [{"containerPort": 8080}]}],
            "initContainers": [{"name": "prepare", "image": "prepare"}]},
        "status": {"phase": "Pending", "qosClass": "BestEffort"},
    })
}

#[test]
fn injection_depends_on_namespace_and_pod_labels() {
    let with = |namespace: &[(&str, &str)], label: Option<&str>, annotation: Option<&str>| {
        let mut pod = pod();
        if let Some(text) = label {
            meta::set_label(&mut pod, INJECT, text);
        }
        if let Some(text) = annotation {
            pod["metadata"]["annotations"] = json!({ INJECT: text });
        }
        should_inject("shop", &labels(namespace), &pod)
    };
    let enabled = &[("istio-injection", "enabled")][..];
    let disabled = &[("istio-injection", "disabled")][..];
    let revision = &[("istio.io/rev", "canary")][..];
    for (namespace, label, annotation, expected) in [
        (&[][..], None, None, false),
        (enabled, None, None, true),
        (revision, None, None, true),
        (enabled, Some("false"), None, false),
        (enabled, None, Some("false"), false),
        (enabled, Some("true"), Some("false"), true),
        (&[][..], Some("true"), None, true),
        (&[][..], None, Some("true"), true),
        (disabled, Some("true"), None, false),
        (enabled, Some("nonsense"), None, false),
    ] {
        let found = with(namespace, label, annotation);
        assert_eq!(found, expected, "{namespace:?} {label:?} {annotation:?}");
    }
}

#[test]
fn excluded_pods_are_never_injected() {
    let enabled = labels(&[("istio-injection", "enabled")]);
    let mut opted_in = pod();
    meta::set_label(&mut opted_in, INJECT, "true");
    for namespace in EXCLUDED_NAMESPACES {
        assert!(
            !should_inject(namespace, &enabled, &opted_in),
            "{namespace}"
        );
    }
    assert!(!should_inject(MESH_NAMESPACE, &enabled, &pod()));
    assert!(should_inject(MESH_NAMESPACE, &labels(&[]), &opted_in));
    let mut on_host = pod();
    on_host["spec"]["hostNetwork"] = true.into();
    assert!(!should_inject("shop", &enabled, &on_host));
    for list in ["containers", "initContainers"] {
        let mut own = pod();
        own["spec"][list] = json!([{"name": "istio-proxy", "image": "x"}]);
        assert!(!should_inject("shop", &enabled, &own), "{list}");
    }
}

#[test]
fn the_proxy_is_a_native_sidecar_and_starts_first() {
    let mut pod = pod();
    add_proxy(&mut pod, IpAddr::from([10, 43, 0, 1]), "cluster.local").unwrap();
    let proxy = &pod["spec"]["initContainers"][0];
    assert_eq!(proxy["name"], "istio-proxy");
    assert_eq!(proxy["restartPolicy"], "Always");
    assert_eq!(proxy["args"], json!(["proxy", "sidecar"]));
    assert_eq!(proxy["securityContext"]["runAsUser"], 1337);
    assert_eq!(
        proxy["resources"],
        json!({"requests": {"cpu": "10m", "memory": "40Mi"}})
    );
    assert_eq!(proxy["startupProbe"]["httpGet"]["port"], 15021);
    assert_eq!(pod["spec"]["initContainers"][1]["name"], "prepare");

    let value = |name: &str| {
        let all = proxy["env"].as_array().unwrap();
        let found = all.iter().find(|each| each["name"] == name).unwrap();
        found["value"].as_str().unwrap_or_default().to_owned()
    };
    assert_eq!(value("ISTIO_META_WORKLOAD_NAME"), "web");
    assert_eq!(
        value("ISTIO_META_OWNER"),
        "kubernetes://apis/apps/v1/namespaces/shop/deployments/web"
    );
    assert_eq!(value("DISCOVERY_ADDRESS"), "10.43.0.1:443");
    assert!(value("ISTIO_META_POD_PORTS").contains("8080"));

    let annotations = meta::annotations(&pod);
    let status: Value = serde_json::from_str(&annotations[STATUS]).unwrap();
    assert_eq!(status["initContainers"], json!(["istio-proxy"]));
    assert_eq!(
        annotations["kubectl.kubernetes.io/default-container"],
        "web"
    );
    assert_eq!(annotations["prometheus.io/port"], "15020");

    let own = meta::labels(&pod);
    assert_eq!(own["service.istio.io/canonical-name"], "web");
    assert_eq!(own["service.istio.io/canonical-revision"], "v2");
    assert_eq!(pod["status"]["qosClass"], "Burstable");
    let errors = trireme_rules::validate::create(POD, &{
        let mut stored = pod.clone();
        defaults::apply(POD, &mut stored);
        stored
    });
    assert_eq!(errors, Vec::new());
}

#[test]
fn user_container_overrides_template() {
    let mut pod = pod();
    let overrides = json!({"name": "istio-proxy", "image": "auto", "imagePullPolicy": "Always",
        "resources": {"requests": {"cpu": "77m"}},
        "env": [{"name": "TRUST_DOMAIN", "value": "example.com"}, {"name": "PROXY_LOG", "value": "debug"}],
        "volumeMounts": [{"name": "certs", "mountPath": "/etc/certs"}]});
    pod["spec"]["containers"]
        .as_array_mut()
        .unwrap()
        .push(overrides);
    assert!(should_inject(
        "shop",
        &labels(&[("istio-injection", "enabled")]),
        &pod
    ));
    add_proxy(&mut pod, IpAddr::from([10, 43, 0, 1]), "cluster.local").unwrap();
    assert_eq!(pod["spec"]["containers"].as_array().unwrap().len(), 1);

    let proxy = &pod["spec"]["initContainers"][0];
    assert_eq!(proxy["image"], IMAGE);
    assert_eq!(proxy["imagePullPolicy"], "IfNotPresent");
    assert_eq!(proxy["restartPolicy"], "Always");
    assert_eq!(
        proxy["resources"]["requests"],
        json!({"cpu": "77m", "memory": "40Mi"})
    );

    let all = proxy["env"].as_array().unwrap();
    let values = |name: &str| -> Vec<&Value> {
        let named = all.iter().filter(|each| each["name"] == name);
        named.map(|each| &each["value"]).collect()
    };
    assert_eq!(values("TRUST_DOMAIN"), ["example.com"]);
    assert_eq!(values("PROXY_LOG"), ["debug"]);
    assert_eq!(values("CLUSTER_DOMAIN"), ["cluster.local"]);
    let mounts = proxy["volumeMounts"].as_array().unwrap();
    assert_eq!(mounts.len(), 4, "{mounts:?}");
}

#[test]
fn injected_gateway_is_the_only_container() {
    let mut pod = pod();
    pod["metadata"]["annotations"] = json!({ TEMPLATES: "gateway" });
    pod["spec"] = json!({"containers": [{"name": "istio-proxy", "image": "auto",
        "securityContext": {"capabilities": {"drop": ["ALL"]}, "runAsUser": 1337}}]});
    add_proxy(&mut pod, IpAddr::from([10, 43, 0, 1]), "cluster.local").unwrap();
    let proxy = &pod["spec"]["containers"][0];
    assert_eq!(proxy["args"], json!(["proxy", "router"]));
    assert_eq!(proxy["image"], IMAGE);
    assert!(proxy.get("restartPolicy").is_none(), "{proxy}");
    assert!(pod["spec"].get("initContainers").is_none());
    let annotations = meta::annotations(&pod);
    let status: Value = serde_json::from_str(&annotations[STATUS]).unwrap();
    assert_eq!(status["containers"], json!(["istio-proxy"]));
    assert_eq!(
        annotations["kubectl.kubernetes.io/default-container"],
        "istio-proxy"
    );
}

#[test]
fn annotations_size_the_proxy() {
    let mut pod = pod();
    pod["metadata"]["annotations"] = json!({
        "sidecar.istio.io/proxyCPU": "100m",
        "sidecar.istio.io/proxyCPULimit": "1",
        "sidecar.istio.io/proxyMemoryLimit": "128Mi",
        "sidecar.istio.io/proxyImage": "example.com/proxy:1",
    });
    add_proxy(&mut pod, IpAddr::from([10, 43, 0, 1]), "cluster.local").unwrap();
    let proxy = &pod["spec"]["initContainers"][0];
    assert_eq!(
        proxy["resources"],
        json!({"requests": {"cpu": "100m", "memory": "40Mi"}, "limits": {"cpu": "1", "memory": "128Mi"}})
    );
    assert_eq!(proxy["image"], "example.com/proxy:1");
}

#[test]
fn invalid_traffic_annotations_are_rejected() {
    let mut pod = pod();
    pod["metadata"]["annotations"] = json!({
        "traffic.sidecar.istio.io/includeOutboundIPRanges": "10.0.0.0/8, 192.168.1.1",
        "traffic.sidecar.istio.io/excludeOutboundPorts": "80,443",
        "traffic.sidecar.istio.io/includeInboundPorts": "*",
        "traffic.sidecar.istio.io/excludeInboundPorts": "",
    });
    assert_eq!(validate_traffic_annotations(&pod), Vec::new());
    pod["metadata"]["annotations"] = json!({
        "traffic.sidecar.istio.io/includeOutboundIPRanges": "10.0.0.0/33",
        "traffic.sidecar.istio.io/excludeOutboundPorts": "http",
    });
    let errors: Vec<String> = validate_traffic_annotations(&pod)
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(errors.len(), 2);
    assert!(errors[0].starts_with(
        "metadata.annotations[traffic.sidecar.istio.io/includeOutboundIPRanges]: Invalid value: \"10.0.0.0/33\""
    ));
}

#[test]
fn injection_adds_no_empty_dir_and_mounts_socket_on_request() {
    let injected = |mut pod: Value| {
        add_proxy(&mut pod, IpAddr::from([10, 96, 0, 1]), "cluster.local").unwrap();
        pod["spec"].to_string()
    };
    let plain = injected(pod());
    assert!(!plain.contains("emptyDir") && !plain.contains(template::WORKLOAD_SOCKET_PATH));
    let mut with_socket = pod();
    with_socket["spec"]["volumes"] = json!([{"name": "workload-socket", "emptyDir": {}}]);
    assert!(injected(with_socket).contains(template::WORKLOAD_SOCKET_PATH));
}

#[test]
fn only_targets_that_the_proxy_can_scrape_are_merged() {
    for (name, value, is_merged) in [
        ("prometheus.io/path", "/own", true),
        ("prometheus.io/scrape", "false", false),
        ("prometheus.io/scheme", "https", false),
        ("prometheus.io/port", "15020", false),
        ("prometheus.io/port", "metrics", false),
        ("prometheus.istio.io/merge-metrics", "false", false),
    ] {
        let mut pod = pod();
        pod["metadata"]["annotations"] = json!({"prometheus.io/port": "8080"});
        pod["metadata"]["annotations"][name] = value.into();
        let before = pod.clone();
        let variable = metrics_merging::redirect_scrapes(&mut pod);
        assert_eq!(variable.is_some(), is_merged, "{name}: {value}");
        assert_eq!(pod != before, is_merged, "{name}: {value}");
    }
}

#[test]
fn each_proxy_setting_is_applied_or_reported() {
    for (text, values, warnings) in [
        ("", "", 0),
        ("holdApplicationUntilProxyStarts: true", "", 0),
        ("concurrency: 2\r\nimage: {}\r\n", "2", 1),
        (r#"{"terminationDrainDuration": "1m0.5s"}"#, "61", 0),
        ("{concurrency: 0, terminationDrainDuration: 5}", "", 2),
        ("proxyMetadata: {A: a, B: b}", "", 2),
        ("{", "", 1),
        (&" ".repeat(20_000), "", 1),
    ] {
        let mut config = trireme_model::istio::proxy_config::ProxySettings::default();
        let reported =
            config.apply_annotation(&json!({"annotations": {"proxy.istio.io/config": text}}));
        let found: String = config.variables.into_values().collect();
        assert_eq!((&*found, reported.len()), (values, warnings), "{text}");
    }
}
