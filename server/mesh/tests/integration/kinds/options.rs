//! Tests for MeshConfig: every supported option affects the generated configuration, and every unsupported one is
//! reported.

use serde_json::{Value, json};
use trireme_mesh::{Change, Kind, MeshConfig};
use trireme_model::kinds;

use super::scripts::workload;
use super::{file, mesh_of, objects};
use crate::support;

const TYPES: [&str; 2] = [
    include_str!("../../../../../lib/model/src/istio/mesh_config.rs"),
    include_str!("../../../../../lib/model/src/istio/mesh_config/providers.rs"),
];

/// Recursively appends every object field in `value` to `found`. Each field is recorded as the JSON pointer of its
/// parent and the field's name. `path` is the JSON pointer of `value`.
fn fields(value: &Value, path: &str, found: &mut Vec<(String, String)>) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        fields(item, &format!("{path}/{index}"), found);
    }
    for (name, inner) in value.as_object().into_iter().flatten() {
        found.push((path.to_owned(), name.clone()));
        fields(inner, &format!("{path}/{name}"), found);
    }
}

#[test]
fn every_option_affects_configuration() {
    let text = file("options.yaml");
    let (options, others) = text.split_once("\n---").unwrap();
    assert_eq!(
        (
            MeshConfig::check(options),
            MeshConfig::unsupported_fields(options)
        ),
        (Ok(()), Vec::new())
    );

    let options: Value = trireme_yaml::from_str(options).unwrap();
    let mut all = Vec::new();
    fields(&options, "", &mut all);
    let declared = TYPES
        .iter()
        .flat_map(|it| it.lines())
        .filter_map(|it| it.trim().strip_prefix("pub ")?.split_once(": "));
    for (name, _) in declared.filter(|(name, _)| !name.contains(' ')) {
        let is_covered = all
            .iter()
            .any(|(_, it)| it.eq_ignore_ascii_case(&name.replace('_', "")));
        assert!(is_covered, "options.yaml does not cover {name}");
    }

    let others = objects(others).unwrap();
    let generate = |options: &Value| {
        let mut mesh = mesh_of(&others);
        let map = json!({"metadata": {"name": "istio", "namespace": "istio-system"}, "data": {"mesh": options.to_string()}});
        mesh.update(kinds::CONFIG_MAP, Change::Upsert(map)).unwrap();
        let sent = ["web", "shop", "gate", "far"]
            .map(|it| support::all_resources(&mesh, &workload(&mesh, it)));
        (sent, mesh.view().mesh.certificate_lifetime())
    };
    let with_all_options = generate(&options);
    all.retain(|(parent, name)| {
        let mut without = options.clone();
        without
            .pointer_mut(parent)
            .unwrap()
            .as_object_mut()
            .unwrap()
            .remove(name);
        generate(&without) == with_all_options
    });
    assert!(all.is_empty(), "these options have no effect: {all:?}");
}

#[test]
fn unsupported_options_are_reported() {
    let mut unsupported = MeshConfig::unsupported_fields(
        "{enableTracing: true, ingressClass: a, defaultConfig: {concurrency: 2, proxyMetadata: {A: b}},
          extensionProviders: [{name: z, zipkin: {port: 1}}], tcpKeepalive: {probes: 1, probs: 2}}",
    );
    unsupported.sort();
    let expected = [
        "defaultConfig.proxyMetadata.A",
        "extensionProviders[0].zipkin",
        "ingressClass",
        "tcpKeepalive.probs",
    ];
    assert_eq!(unsupported, expected);
}

#[test]
fn rarely_used_fields_affect_configuration() {
    let server = "kind: Gateway\nmetadata: {name: g}\nspec: {selector: {istio: ingressgateway}, servers: [{hosts: ['*'],
      port: {number: 443, name: https, protocol: HTTPS}, tls: {mode: MUTUAL, credentialName: c, FIELD}}]}";
    let rule = "kind: DestinationRule\nmetadata: {name: r}\nspec: {host: bare, trafficPolicy: {connectionPool: {http: {maxRetries: 1, FIELD}}}}";
    let tcp_rule = rule.replace("http: {maxRetries", "tcp: {maxConnections");
    let whole_rule = rule.replace("FIELD}}", "}}, FIELD");
    let service = "kind: Service\nmetadata: {name: near}\nspec: {clusterIP: 10.96.0.9, selector: {app: near}, ports: [{port: 80}], FIELD}
---\nkind: Pods\nmetadata: {name: near}\nlabels: {app: near}\naddresses: [10.42.1.1]\nnode: other";
    let digest = format!("verifyCertificateHash: [{}]", "ab".repeat(32));
    for (pod, object, field) in [
        (
            "gate",
            server,
            "cipherSuites: [ECDHE-RSA-AES128-GCM-SHA256]",
        ),
        ("gate", server, digest.as_str()),
        ("web", rule, "maxConcurrentStreams: 7"),
        ("web", &tcp_rule, "maxConnectionDuration: 1m"),
        ("web", &tcp_rule, "tcpKeepalive: {time: 1m}"),
        ("web", &whole_rule, "proxyProtocol: {version: V2}"),
        ("web", service, "internalTrafficPolicy: Local"),
    ] {
        let [with, without] = [field, ""].map(|field| {
            let mesh = super::cluster(&object.replace("FIELD", field));
            let found = trireme_mesh::conditions::findings(&mesh);
            assert!(
                found.iter().all(|it| it.reason != "RefusedByProxies"),
                "{found:?}"
            );
            support::all_resources(&mesh, &workload(&mesh, pod))
        });
        assert!(with != without, "{field}");
    }
}

#[test]
fn no_traffic_bypasses_the_egress_proxy() {
    let sidecar =
        "kind: Sidecar\nmetadata: {name: default}\nspec: {egress: [{hosts: ['*/*']}], FIELD}
---\nkind: ServiceEntry\nmetadata: {name: known}
spec: {hosts: [known.test], resolution: DNS, ports: [{number: 443, name: tls, protocol: TLS}]}";
    let proxy = "outboundTrafficPolicy: {mode: ALLOW_ANY, egressProxy: {host: bare.default.svc.cluster.local, port: {number: 80}}}";
    // This closure inserts `field` into the Sidecar resource. It returns the names of the generated listeners and
    // routes that send HTTP, TLS or TCP traffic directly to `PassthroughCluster`.
    let direct = |field: &str| -> Vec<String> {
        let mesh = super::cluster(&sidecar.replace("FIELD", field));
        let sent = support::all_resources(&mesh, &workload(&mesh, "web")).into_iter();
        sent.filter(|(kind, it)| {
            let text = String::from_utf8_lossy(&it.body.value).replace("InboundPassthrough", "");
            *kind != Kind::Cluster && text.contains("PassthroughCluster")
        })
        .map(|(_, it)| it.name)
        .collect()
    };
    let without = direct("");
    for name in ["80", "0.0.0.0_443", "virtualOutbound"] {
        assert!(without.iter().any(|it| it == name), "{name}: {without:?}");
    }
    assert_eq!(direct(proxy), [""; 0]);
}
