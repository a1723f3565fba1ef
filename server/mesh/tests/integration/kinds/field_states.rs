//! Checks the states in `mesh_fields.txt` of what is not a field of an Istio kind: MeshConfig options, header operators, the
//! keys of Secrets, and the fields of Services. Also checks the translation of fields whose mere effect proves too little.

use serde_json::{Value, json};
use trireme_mesh::{Kind, Mesh, MeshConfig, Subscription};
use trireme_proxy_core::format::{Format, Operator};
use trireme_proxy_xds::pb::envoy::config::route::v3::{Route, RouteConfiguration};
use trireme_proxy_xds::unpack;
use trireme_rules::mesh_fields::{self, State};
use trireme_rules::validate;

use super::scripts::workload;
use super::{cluster, file};
use crate::support;

fn listed(type_name: &str) -> impl Iterator<Item = (&'static str, State)> {
    mesh_fields::all()[type_name]
        .iter()
        .map(|(field, state)| (*field, *state))
}

/// Asserts that admission reports `field` of `object` as its state says.
fn assert_reported(object: &Value, field: &str, state: State) {
    let kind = support::kind_of(object);
    let last_name = field.rsplit('.').next().unwrap();
    let is_rejected = validate::create(kind, object)
        .iter()
        .any(|error| error.to_string().contains(last_name));
    let is_warned = validate::warnings(kind, object)
        .iter()
        .any(|warning| warning.contains(last_name));
    let expected = (
        matches!(state, State::Rejected(_)),
        matches!(state, State::Warned(_)),
    );
    assert_eq!((is_rejected, is_warned), expected, "{field}");
}

#[test]
fn mesh_options_have_their_listed_state() {
    let text = file("options.yaml");
    let covered = text.split("\n---").next().unwrap();
    assert_eq!(MeshConfig::unsupported_fields(covered), [""; 0]);
    for (path, state) in listed("MeshConfig") {
        if state == State::Implemented {
            // `every_option_affects_configuration` tests each option in that file.
            assert!(covered.contains(&format!("\n{path}:")), "{path}");
            continue;
        }
        let options = path.rsplit('.').fold(json!("a"), |inner, name| match name {
            "extensionProviders" => json!({name: [inner]}),
            _ => json!({name: inner}),
        });
        let metadata = json!({"name": "istio", "namespace": "istio-system"});
        assert_reported(
            &json!({"kind": "ConfigMap", "metadata": metadata, "data": {"mesh": options.to_string()}}),
            path,
            state,
        );
    }
}

#[test]
fn the_proxy_has_a_value_for_every_listed_operator() {
    for (name, _) in listed("Operator") {
        let format = Format::parse(&format!("%{name}(a)%")).expect(name);
        assert!(
            !matches!(format.as_operator(), None | Some(Operator::Absent(_))),
            "{name}"
        );
    }
}

#[test]
fn service_metadata_and_secret_keys_have_their_listed_state() {
    for (type_name, map) in [
        ("ServiceLabel", "labels"),
        ("ServiceAnnotation", "annotations"),
    ] {
        for (key, state) in listed(type_name) {
            assert_reported(
                &json!({"kind": "Service", "metadata": {"name": "a", map: {key: "a"}}, "spec": {}}),
                key,
                state,
            );
        }
    }
    for (key, state) in listed("Secret") {
        // A PEM block of type X509 CRL.
        let value = "LS0tLS1CRUdJTiBYNTA5IENSTC0tLS0tCllRPT0KLS0tLS1FTkQgWDUwOSBDUkwtLS0tLQo=";
        assert_reported(
            &json!({"kind": "Secret", "metadata": {"name": "a"}, "data": {key: value}}),
            key,
            state,
        );
    }
}

/// Returns true if a resource for the pod contains the text.
fn is_sent(mesh: &Mesh, pod: &str, kind: Kind, text: &str) -> bool {
    let resources = mesh.generate(&workload(mesh, pod), kind, &Subscription::All);
    resources
        .iter()
        .any(|it| String::from_utf8_lossy(&it.body.value).contains(text))
}

#[test]
fn revocation_lists_reach_the_gateway_from_every_place() {
    // The values are "authority" and "revoked".
    for (ca, crl) in [("ca.crt", "ca.crl"), ("cacert", "crl")] {
        for (with_ca, with_crl, field) in [
            ("c", "c", ""),
            ("c-cacert", "c-cacert", ""),
            ("c", "c-cacert", ""),
            ("c-cacert", "c", ""),
            ("roots", "roots", "caCertCredentialName: roots"),
        ] {
            let mut yaml = format!(
                "kind: Gateway\nmetadata: {{name: g}}\nspec: {{selector: {{istio: ingressgateway}}, servers: [{{hosts: ['*'],
                  port: {{number: 443, name: https, protocol: HTTPS}}, tls: {{mode: MUTUAL, credentialName: c, {field}}}}}]}}"
            );
            for name in ["c", "c-cacert", "roots"] {
                let entries = [
                    ("tls.crt", "YQ==", "c"),
                    ("tls.key", "YQ==", "c"),
                    (ca, "YXV0aG9yaXR5", with_ca),
                    (crl, "cmV2b2tlZA==", with_crl),
                ];
                let data: Value = entries
                    .into_iter()
                    .filter(|entry| entry.2 == name)
                    .map(|(key, value, _)| (key, value))
                    .collect();
                yaml += &format!(
                    "\n---\nkind: Secret\nmetadata: {{name: {name}, namespace: istio-system}}\ntype: Opaque\ndata: {data}"
                );
            }
            let mesh = cluster(&yaml);
            for text in ["authority", "revoked"] {
                assert!(is_sent(&mesh, "gate", Kind::Secret, text), "{text}: {yaml}");
            }
        }
    }
}

#[test]
fn an_unusable_private_key_is_reported_with_the_fix() {
    let usable = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::default()
        .self_signed(&usable)
        .unwrap()
        .pem();
    assert_eq!(
        mesh_fields::private_key_problem(certificate.as_bytes(), usable.serialize_pem().as_bytes()),
        None
    );
    let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_pem();
    assert!(mesh_fields::private_key_problem(certificate.as_bytes(), other.as_bytes()).is_some());
    assert!(mesh_fields::revocation_list_problem(b"").is_some());
    for label in ["ENCRYPTED PRIVATE KEY", "EC PRIVATE KEY"] {
        let key = format!("-----BEGIN {label}-----\nYQ==\n-----END {label}-----\n");
        assert!(
            mesh_fields::private_key_problem(certificate.as_bytes(), key.as_bytes())
                .is_some_and(|problem| problem.contains("`openssl "))
        );
    }
}

#[test]
fn a_header_that_is_set_from_the_connection_never_keeps_the_clients_value() {
    let route = |set: &str| -> Route {
        let mesh = cluster(&format!(
            "kind: VirtualService\nmetadata: {{name: v}}
spec: {{hosts: [shop], http: [{{name: mine, headers: {{request: {{set: {set}}}}}, route: [{{destination: {{host: web}}}}]}}]}}"
        ));
        let resources = mesh.generate(&workload(&mesh, "web"), Kind::Route, &Subscription::All);
        let all = resources
            .iter()
            .map(|it| unpack::<RouteConfiguration>(&it.body).unwrap());
        let mut routes = all
            .flat_map(|it| it.virtual_hosts)
            .flat_map(|host| host.routes);
        routes.find(|route| route.name == "mine").unwrap()
    };
    assert_eq!(
        route("{x-who: '%DOWNSTREAM_PEER_SUBJECT%'}").request_headers_to_remove,
        ["x-who"]
    );
    assert_eq!(
        route("{x-who: '%REQ(x-who?x-other)%'}").request_headers_to_remove,
        [""; 0]
    );
    let copied = route("{x-who: '%DOWNSTREAM_PEER_SUBJECT%', x-claimed: '%REQ(x-who)%'}");
    assert!(copied.request_headers_to_add[1].keep_empty_value);
}

#[test]
fn every_route_configuration_removes_the_retry_marker() {
    let mesh = cluster(
        "kind: Gateway\nmetadata: {name: g}
spec: {selector: {istio: ingressgateway}, servers: [{hosts: ['*'], port: {number: 80, name: http, protocol: HTTP}}]}",
    );
    for pod in ["web", "gate"] {
        for resource in mesh.generate(&workload(&mesh, pod), Kind::Route, &Subscription::All) {
            let routes: RouteConfiguration = unpack(&resource.body).unwrap();
            assert_eq!(
                routes.response_headers_to_remove,
                ["x-trireme-unreached"],
                "{}",
                resource.name
            );
        }
    }
}

#[test]
fn a_weighted_tcp_route_has_the_timeouts_of_its_first_destination() {
    let listeners = |host: &str| {
        let mesh = cluster(&format!(
            "kind: VirtualService\nmetadata: {{name: v}}
spec: {{hosts: [shop], tcp: [{{route: [{{destination: {{host: web}}, weight: 1}}, {{destination: {{host: far.away.svc.cluster.local}}, weight: 1}}]}}]}}
---\nkind: DestinationRule\nmetadata: {{name: r}}\nspec: {{host: {host}, trafficPolicy: {{connectionPool: {{tcp: {{idleTimeout: 7s}}}}}}}}"
        ));
        mesh.generate(
            &workload(&mesh, "shop"),
            Kind::Listener,
            &Subscription::Names(["10.96.0.2_82".to_owned()].into()),
        )
    };
    assert_ne!(listeners("web"), listeners("far.away.svc.cluster.local"));
}

#[test]
fn traffic_distribution_prefers_near_endpoints() {
    use trireme_proxy_xds::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
    for (metadata, spec, expected) in [
        ("", "", [0, 0]),
        ("", "trafficDistribution: PreferSameZone", [0, 1]),
        (
            "annotations: {networking.istio.io/traffic-distribution: PreferClose}",
            "",
            [0, 1],
        ),
    ] {
        let mesh = cluster(&format!(
            "kind: Service\nmetadata: {{name: near, {metadata}}}\nspec: {{clusterIP: 10.96.0.9, selector: {{app: web}}, ports: [{{port: 80}}], {spec}}}
---\nkind: Pods\nmetadata: {{name: distant}}\nlabels: {{app: web, istio-locality: us}}\naddresses: [10.42.1.1]"
        ));
        let name =
            Subscription::Names(["outbound|80||near.default.svc.cluster.local".to_owned()].into());
        let resources = mesh.generate(&workload(&mesh, "shop"), Kind::Endpoint, &name);
        let load: ClusterLoadAssignment = unpack(&resources[0].body).unwrap();
        let groups: Vec<_> = load
            .endpoints
            .iter()
            .map(|it| (it.locality.as_ref().unwrap().region.as_str(), it.priority))
            .collect();
        assert_eq!(groups, [("eu", expected[0]), ("us", expected[1])]);
    }
}

#[test]
fn a_sidecar_that_may_not_use_a_secret_still_encrypts_http() {
    let rule = "kind: DestinationRule\nmetadata: {name: r}\nspec: {host: bare, trafficPolicy: {tls: {mode: MUTUAL, credentialName: c}}}";
    let mesh = cluster(rule);
    assert!(is_sent(&mesh, "web", Kind::Cluster, "ca-certificates.crt"));
    assert!(!is_sent(&mesh, "web", Kind::Cluster, "kubernetes://c"));
}

#[test]
fn an_inconsistent_mesh_ca_is_rejected() {
    use base64::Engine;
    let ca = |name: &str, parent: Option<&rcgen::Issuer<'_, rcgen::KeyPair>>| {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut parameters = rcgen::CertificateParams::default();
        parameters
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        if name != "leaf" {
            parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        let certificate = match parent {
            Some(parent) => parameters.signed_by(&key, parent),
            None => parameters.self_signed(&key),
        };
        (
            certificate.unwrap().pem(),
            key.serialize_pem(),
            rcgen::Issuer::new(parameters, key),
        )
    };
    let (root, root_key, root_issuer) = ca("root", None);
    let (middle, _, middle_issuer) = ca("middle", Some(&root_issuer));
    let (own, key, _) = ca("own", Some(&middle_issuer));
    let (leaf, leaf_key, _) = ca("leaf", Some(&root_issuer));
    let (other_root, ..) = ca("root", None);

    let rejected = |entries: [&str; 4]| -> Vec<String> {
        let encoded = entries.map(|text| base64::engine::general_purpose::STANDARD.encode(text));
        let data: Value = [
            "ca-cert.pem",
            "ca-key.pem",
            "cert-chain.pem",
            "root-cert.pem",
        ]
        .into_iter()
        .zip(encoded)
        .collect();
        let secret = json!({"kind": "Secret", "metadata": {"name": "cacerts", "namespace": "istio-system"}, "data": data});
        validate::create(support::kind_of(&secret), &secret)
            .into_iter()
            .map(|error| error.field)
            .collect()
    };
    assert_eq!(rejected([&own, &key, &middle, &root]), [""; 0]);
    assert_eq!(rejected([&root, &root_key, "", &root]), [""; 0]);
    assert_eq!(
        rejected([&own, &root_key, &middle, &root]),
        ["data[ca-key.pem]"]
    );
    assert_eq!(rejected([&own, &key, &own, &root]), ["data[root-cert.pem]"]);
    assert_eq!(
        rejected([&own, &key, &middle, &other_root]),
        ["data[root-cert.pem]"]
    );
    assert_eq!(
        rejected([&leaf, &leaf_key, "", &root]),
        ["data[ca-cert.pem]"]
    );
}
