//! Test scenarios for the controllers that no other scenario covers. They exercise Services and their endpoints,
//! ServiceAccounts and their tokens, ClusterRole aggregation, ephemeral volumes, namespace deletion, CRD name
//! conflicts, and the expiry of old objects.

use jiff::{SignedDuration, Timestamp};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_model::json::items;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::World;

use super::action::UserAction;
use super::drive::{Pause, Workload, invariant, with_pauses};
use super::manifests::{
    claim_spec, local_path_class, object, object_with_fields, on_node, pod_spec, service, template,
};
use super::violation::Violation;

const SERVICE_NAME: &str = "kubernetes.io/service-name";

fn crd(plural: &str, kind: &str) -> Value {
    let names = json!({
        "plural": plural, "singular": kind.to_lowercase(), "kind": kind, "listKind": format!("{kind}List"),
        "shortNames": ["x"],
    });
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let spec = json!({
        "group": "example.com", "scope": "Cluster", "names": names,
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    let name = format!("{plural}.example.com");
    object(kinds::CUSTOM_RESOURCE_DEFINITION, &name, spec)
}

fn objects() -> Vec<Value> {
    let web = json!({"replicas": 2, "template": template("web", pod_spec("web:1"))});
    let entrance = json!({"selector": {"app": "web"}, "type": "LoadBalancer"});
    let subset = json!({"addresses": [{"ip": "198.51.100.7"}], "ports": [{"port": 80}]});
    let token = json!({
        "metadata": {"annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token",
    });
    let aggregating_role = json!({
        "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"reads": "true"}}]},
        "rules": [],
    });
    let aggregated_role = json!({
        "metadata": {"labels": {"reads": "true"}},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}],
    });
    let dangling = json!({"priorityLevelConfiguration": {"name": "nowhere"}});
    let ephemeral = json!({"volumeClaimTemplate": {"spec": claim_spec()}});
    let mut scratch = on_node("n2", pod_spec("web:1"));
    scratch["volumes"] = json!([{"name": "own", "ephemeral": ephemeral}]);

    vec![
        local_path_class(),
        object(kinds::REPLICATION_CONTROLLER, "web", web),
        service("web", json!({"selector": {"app": "web"}})),
        service("entrance", entrance),
        service("outside", json!({})),
        object_with_fields(kinds::ENDPOINTS, "outside", json!({"subsets": [subset]})),
        object_with_fields(kinds::SERVICE_ACCOUNT, "robot", json!({})),
        object_with_fields(kinds::SECRET, "robot", token),
        object_with_fields(kinds::CLUSTER_ROLE, "reader", aggregating_role),
        object_with_fields(kinds::CLUSTER_ROLE, "pods", aggregated_role),
        object(kinds::FLOW_SCHEMA, "lost", dangling),
        // Only taint-based eviction can remove this pod from its node.
        object(kinds::POD, "pinned", on_node("n1", pod_spec("web:1"))),
        object(kinds::POD, "scratch", scratch),
        crd("tabs", "Tab"),
        crd("tubs", "Tub"),
        object_with_fields(kinds::NAMESPACE, "guest", json!({})),
        object(kinds::POD, "guest/visitor", pod_spec("web:1")),
    ]
}

/// Returns the number of ready endpoints in a Service's EndpointSlices.
fn endpoints(world: &World, service: &str) -> usize {
    let slices = world.all(kinds::ENDPOINT_SLICE).into_iter();
    let slices = slices.filter(|slice| meta::label(slice, SERVICE_NAME) == Some(service));
    let endpoints = slices.flat_map(|slice| items(&slice["endpoints"]));
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false);
    ready.count()
}

fn check_final_state(world: &World) -> Result<String, Violation> {
    let count = |object: Option<&Value>, list: &str| {
        let list = object.and_then(|object| object.pointer(list)?.as_array());
        list.map_or(0, Vec::len)
    };
    let load_balancer = world.get(kinds::SERVICE, "default", "entrance");
    let addresses = count(load_balancer, "/status/loadBalancer/ingress");
    let reader = world.get(kinds::CLUSTER_ROLE, "", "reader");
    let exists = |kind, name| usize::from(world.get(kind, "default", name).is_some());
    let tokens = exists(kinds::SECRET, "robot");
    let claims = world.all(kinds::PERSISTENT_VOLUME_CLAIM).len();
    let guests = world.all(kinds::POD).into_iter();
    let guests = guests.filter(|pod| meta::namespace(pod) == "guest").count();
    let guest = usize::from(world.get(kinds::NAMESPACE, "", "guest").is_some());
    let crds = world.all(kinds::CUSTOM_RESOURCE_DEFINITION).into_iter();
    let lost = world.get(kinds::FLOW_SCHEMA, "", "lost");
    let lost = lost.is_some_and(|schema| schema["status"]["conditions"][0]["status"] == "True");
    let with_short_name = crds.filter(|crd| crd["status"]["acceptedNames"]["shortNames"][0] == "x");
    let found = [
        ("endpoints of the Service", endpoints(world, "web"), 3),
        ("mirrored endpoints", endpoints(world, "outside"), 1),
        ("load balancer addresses", addresses, 2),
        ("aggregated rules", count(reader, "/rules"), 0),
        ("tokens without a ServiceAccount", tokens, 0),
        ("pods on the lost node", exists(kinds::POD, "pinned"), 0),
        ("ephemeral claims without a pod", claims, 0),
        ("CRDs with the short name", with_short_name.count(), 1),
        ("dangling FlowSchemas", usize::from(lost), 1),
        ("deleted namespaces", guests + guest, 0),
    ];

    let mismatches = found
        .iter()
        .filter(|(_, found, expected)| found != expected);
    let mismatches: Vec<String> = mismatches
        .map(|(description, found, expected)| format!("{found} {description}, expected {expected}"))
        .collect();
    match mismatches.is_empty() {
        true => Ok("all objects are as expected".to_owned()),
        false => Err(Violation::WrongObjectCounts { mismatches }),
    }
}

pub fn resources(random: &mut ChaCha8Rng) -> Workload {
    let changes = [
        UserAction::Reconnect("n1"),
        UserAction::patch_spec(kinds::REPLICATION_CONTROLLER, "web", json!({"replicas": 3})),
        UserAction::Delete(kinds::POD, "scratch"),
        UserAction::Delete(kinds::CLUSTER_ROLE, "pods"),
        UserAction::Delete(kinds::CUSTOM_RESOURCE_DEFINITION, "tabs.example.com"),
        UserAction::Delete(kinds::SERVICE_ACCOUNT, "robot"),
        UserAction::Delete(kinds::NAMESPACE, "guest"),
    ];
    let mut actions = vec![(UserAction::Partition("n1"), Pause::seconds(30))];
    actions.extend(with_pauses(changes, random, 40));
    Workload {
        name: "namespace resources",
        controllers: &[
            "clusterrole-aggregation-controller",
            "customresource-cleanup-controller",
            "customresourcedefinition-controller",
            "endpoint-controller",
            "endpointslice-controller",
            "endpointslicemirroring-controller",
            "ephemeral-volume-controller",
            "flow-control-controller",
            "generic-garbage-collector",
            "namespace-controller",
            "node-ipam-controller",
            "replication-controller",
            "root-ca-certificate-publisher",
            "service-load-balancer-controller",
            "serviceaccount-controller",
            "taint-eviction-controller",
            "tokens-controller",
        ],
        objects: objects(),
        actions,
        convergence_s: 40,
        late_writes: true,
        final_state: Box::new(check_final_state),
        cleanup: vec![
            UserAction::Delete(kinds::REPLICATION_CONTROLLER, "web"),
            UserAction::Delete(kinds::SERVICE, "web"),
            UserAction::Delete(kinds::SERVICE, "entrance"),
            UserAction::Delete(kinds::SERVICE, "outside"),
            UserAction::Delete(kinds::ENDPOINTS, "outside"),
        ],
        cleaned_kinds: vec![
            kinds::REPLICATION_CONTROLLER,
            kinds::POD,
            kinds::ENDPOINT_SLICE,
            kinds::ENDPOINTS,
            kinds::PERSISTENT_VOLUME,
        ],
        ..Workload::default()
    }
}

pub fn expiring(random: &mut ChaCha8Rng) -> Workload {
    expiring_from(random, World::new(0).now)
}

/// Returns a workload with objects that expire after an hour:
///
/// - an Event, which expires an hour after its second occurrence
/// - a CertificateSigningRequest, which is signed before it expires
/// - a bootstrap token and its signature
pub fn expiring_from(random: &mut ChaCha8Rng, start: Timestamp) -> Workload {
    let after = move |minutes| start + SignedDuration::from_mins(minutes);
    let [first, second, token_expiry] = [0, 30, 60].map(|minutes| meta::timestamp(after(minutes)));
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": "old", "namespace": "default"},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"},
        "reason": "Killing", "message": "Stopping container main", "type": "Normal", "count": 1,
        "firstTimestamp": first, "lastTimestamp": first,
    });
    let token = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
        "metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system"},
        "stringData": {
            "token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-signing": "true",
            "expiration": token_expiry,
        },
    });

    let signed = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cluster-info", "namespace": "kube-public"},
        "data": {"kubeconfig": "here it is"},
    });
    let request = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "eve"},
        "spec": {
            "request": "YQ==", "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"],
        },
    });
    let again = json!({"count": 2, "lastTimestamp": second});
    let until = Pause {
        steps: random.random_range(0..=10),
        seconds: 5_300,
    };
    Workload {
        name: "expiring objects",
        controllers: &[
            "bootstrap-signer-controller",
            "certificatesigningrequest-cleaner-controller",
            "certificatesigningrequest-signing-controller",
            "event-ttl-controller",
            "token-cleaner-controller",
        ],
        nodes: 1,
        objects: vec![event, token, signed, request],
        // The second action records another occurrence of the Event, which postpones its expiry. The Event must then
        // exist for 90 minutes.
        actions: vec![
            (UserAction::Approve("eve"), Pause::steps(until.steps)),
            (UserAction::Patch(kinds::EVENT, "old", again), until),
        ],
        convergence_s: 200,
        late_writes: true,
        invariant: invariant(move |world| {
            let is_due = world.now >= after(90);
            match is_due || world.get(kinds::EVENT, "default", "old").is_some() {
                true => Ok(()),
                false => Err(Violation::EventDeletedEarly { at: world.now }),
            }
        }),
        final_state: Box::new(|world| {
            let old = [
                kinds::EVENT,
                kinds::SECRET,
                kinds::CERTIFICATE_SIGNING_REQUEST,
            ];
            match old.map(|kind| world.all(kind).len()) {
                [0, 0, 0] => Ok("all objects have expired".to_owned()),
                counts => Err(Violation::UnexpiredObjects { counts }),
            }
        }),
        cleaned_kinds: vec![kinds::EVENT],
        ..Workload::default()
    }
}
