//! Admission for ambient mode: annotates pods that join the ambient mesh when they are created, and warns about
//! settings that only work with a sidecar.

use std::collections::BTreeMap;

use trireme_model::ambient::{
    self, AMBIENT, Candidate, ENROLLED_AT_CREATION, LABEL, NONE, PROXY_CONTAINER,
};
use trireme_model::kinds::{CRON_JOB, DESTINATION_RULE, Kind, NAMESPACE, POD};
use trireme_model::status::Status;
use trireme_model::{Value, meta, mirror_pod};

use super::sidecar_injection;
use super::sidecar_injection::template::PROXY_PORTS;
use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::{Store, Stored};

/// Prefixes of the annotations that only affect pods with a sidecar. These annotations configure sidecar injection or
/// the sidecar's traffic interception.
const SIDECAR_ANNOTATIONS: [&str; 5] = [
    "sidecar.istio.io/",
    "traffic.sidecar.istio.io/",
    "status.sidecar.istio.io/",
    "readiness.status.sidecar.istio.io/",
    "proxy.istio.io/",
];
/// The one sidecar annotation that is still meaningful in ambient mode, because it can disable sidecar injection.
const INJECT: &str = "sidecar.istio.io/inject";
/// DestinationRule TLS fields that contain a file path.
const FILE_FIELDS: [&str; 4] = ["caCertificates", "caCrl", "clientCertificate", "privateKey"];
/// The two values by which a DestinationRule's TLS settings can refer to the system CA bundle. In ambient mode, that
/// bundle is the only file that these settings can use.
const SYSTEM_CA_PATHS: [&str; 2] = ["system", "/etc/ssl/certs/ca-certificates.crt"];
/// Limits for the check that runs when a namespace is labelled for ambient mode. The first is the number of existing
/// pods that are checked. The second is the number of warnings about those pods that are returned.
const MAX_PODS_CHECKED: usize = 2000;
const MAX_POD_WARNINGS: usize = 10;

type Labels = BTreeMap<String, String>;

pub(super) struct Ambient;

impl BuiltinPlugin for Ambient {
    fn name(&self) -> &'static str {
        "Ambient"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let kind = review.kind();
        review.writes_main_resource()
            && ([NAMESPACE, DESTINATION_RULE]
                .iter()
                .any(|handled| **handled == *kind)
                || pod_or_template(kind, review.object()).is_some())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let kind = review.kind();
        let object = review.object();
        let old = review.old();
        let store = &review.context().store;
        let mut is_enrolled = false;
        let mut has_node_proxy = false;

        // Errors while computing a warning are ignored, so that they do not fail the write.
        let warnings = if let Some((path, pod)) = pod_or_template(kind, object) {
            let before = old.and_then(|old| pod_or_template(kind, old));
            if before.is_some_and(|(_, before)| is_unchanged(before, pod)) {
                return Ok(());
            }
            let labels = labels_of(store, review.namespace())?;
            let mut candidate = candidate(review.namespace(), pod);
            // Determine whether the pod will have a sidecar. For a Pod, sidecar injection has already run at this
            // point. For a pod template, injection runs only when a pod is created from it, so predict the result.
            candidate.has_proxy |= *kind != *POD
                && candidate.is_requested(is_ambient(&labels))
                && sidecar_injection::should_inject(review.namespace(), &labels, pod);
            is_enrolled = is_ambient(&labels) && candidate.is_enrolled(true);
            has_node_proxy = candidate.is_enrolled(is_ambient(&labels));
            pod_warnings(path, pod, candidate, is_ambient(&labels))
        } else if *kind == *DESTINATION_RULE {
            destination_rule_warnings(store, object).unwrap_or_default()
        } else if old.is_some_and(|old| old["metadata"]["labels"] == object["metadata"]["labels"]) {
            Vec::new()
        } else {
            let mut warnings = namespace_warnings(object);
            if is_ambient(&meta::labels(object))
                && old.is_some_and(|old| !is_ambient(&meta::labels(old)))
            {
                warnings.extend(existing_pod_warnings(store, review.name()).unwrap_or_default());
            }
            warnings
        };
        if is_enrolled && review.creates() && *review.kind() == *POD {
            meta::set_annotation(review.object_mut(), ENROLLED_AT_CREATION, "true");
        }

        if has_node_proxy
            && review.creates()
            && *review.kind() == *POD
            && let Some((_, original)) =
                sidecar_injection::metrics_merging::redirect_scrapes(review.object_mut())
        {
            meta::set_annotation(review.object_mut(), ambient::APPLICATION_METRICS, &original);
        }

        for warning in warnings {
            review.warn(warning);
        }
        Ok(())
    }
}

/// Returns the field path and value of the object's pod template, or of the object itself if it is a Pod.
fn pod_or_template<'a>(kind: &Kind, object: &'a Value) -> Option<(&'static str, &'a Value)> {
    let (path, pod) = if *kind == *POD {
        ("", object)
    } else if *kind == *CRON_JOB {
        (
            "spec.jobTemplate.spec.template.",
            &object["spec"]["jobTemplate"]["spec"]["template"],
        )
    } else {
        ("spec.template.", &object["spec"]["template"])
    };
    pod["spec"]["containers"].is_array().then_some((path, pod))
}

fn is_unchanged(one: &Value, other: &Value) -> bool {
    let same = |field| one["metadata"][field] == other["metadata"][field];
    same("labels") && same("annotations") && one["spec"] == other["spec"]
}

/// Returns a namespace's labels. If the stored Namespace does not contain the text "istio", it cannot have any mesh
/// labels, so an empty map is returned without parsing the object.
fn labels_of(store: &Store, namespace: &str) -> Result<Labels, Status> {
    let stored = store.read_cached(&NAMESPACE.key("", namespace))?;
    match stored
        .filter(|stored| std::str::from_utf8(&stored.raw).is_ok_and(|text| text.contains("istio")))
    {
        Some(stored) => Ok(meta::labels(&stored.value()?)),
        None => Ok(Labels::new()),
    }
}

fn is_ambient(labels: &Labels) -> bool {
    labels.get(LABEL).is_some_and(|mode| mode == AMBIENT)
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers"].into_iter();
    lists
        .filter_map(|list| pod["spec"][list].as_array())
        .flatten()
}

fn candidate<'a>(namespace: &'a str, pod: &'a Value) -> Candidate<'a> {
    Candidate {
        namespace,
        label: meta::label(pod, LABEL),
        host_network: pod["spec"]["hostNetwork"] == true,
        has_proxy: containers(pod).any(|container| container["name"] == PROXY_CONTAINER),
        is_static: mirror_pod::is_mirror(pod),
    }
}

fn invalid_label_warning(path: &str, object: &Value) -> Option<String> {
    let value = meta::label(object, LABEL).filter(|value| ![AMBIENT, NONE].contains(value))?;
    Some(format!(
        "{path}metadata.labels[{LABEL}]: {value:?} has no effect; valid values are {AMBIENT:?} and {NONE:?}"
    ))
}

/// Returns warnings for pod settings that have no effect in ambient mode.
fn pod_warnings(
    path: &str,
    pod: &Value,
    candidate: Candidate<'_>,
    in_ambient: bool,
) -> Vec<String> {
    let mut warnings = Vec::from_iter(invalid_label_warning(path, pod));
    if !candidate.is_requested(in_ambient) {
        return warnings;
    }

    if let Some(obstacle) = candidate.exclusion_reason() {
        // The ambient node proxy cannot serve this pod. A gateway or a pod with a sidecar is already in the mesh
        // through its own proxy, so warn about such a pod only if its own label requests ambient mode.
        if !candidate.has_proxy || candidate.label == Some(AMBIENT) {
            warnings.push(format!(
                "{LABEL}={AMBIENT}: the node proxy does not serve this pod: {obstacle}"
            ));
        }
        return warnings;
    }

    for name in meta::annotations(pod).into_keys() {
        if name != INJECT
            && SIDECAR_ANNOTATIONS
                .iter()
                .any(|prefix| name.starts_with(prefix))
        {
            warnings.push(format!(
                "{path}metadata.annotations[{name}]: has no effect without a sidecar; the node proxy intercepts \
                 all of the pod's TCP traffic and does not use per-pod settings or files"
            ));
        }
    }

    let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let socket = sidecar_injection::template::WORKLOAD_SOCKET;
    if volumes.any(|volume| volume["name"] == socket) {
        warnings.push(format!(
            "{path}spec.volumes[{socket}]: the Workload API socket requires a sidecar"
        ));
    }

    for container in containers(pod) {
        let name = container["name"].as_str().unwrap_or_default();
        let ports = container["ports"].as_array().into_iter().flatten();
        let ports = ports.filter(|port| {
            port["protocol"]
                .as_str()
                .is_none_or(|protocol| protocol == "TCP")
        });
        for port in ports.filter_map(|port| port["containerPort"].as_u64()) {
            if PROXY_PORTS.contains(&port) {
                warnings.push(format!(
                    "{path}spec: port {port} of container {name} is reserved for the node proxy; choose another port"
                ));
            }
        }
    }
    warnings
}

fn namespace_warnings(namespace: &Value) -> Vec<String> {
    let mut warnings = Vec::from_iter(invalid_label_warning("", namespace));
    let name = meta::name(namespace);
    let labels = meta::labels(namespace);
    let label = format!("metadata.labels[{LABEL}]");
    if is_ambient(&labels) && ambient::is_excluded_namespace(name) {
        warnings.push(format!(
            "{label}: has no effect; the mesh itself depends on namespace {name}"
        ));
    } else if is_ambient(&labels) && sidecar_injection::should_inject(name, &labels, &Value::Null) {
        warnings.push(format!(
            "{label}: the namespace also enables sidecar injection, so new pods get a sidecar; to use ambient \
             mode, remove the istio-injection and istio.io/rev labels"
        ));
    }
    warnings
}

/// Returns warnings for the existing pods of a namespace that was just labelled for ambient mode.
fn existing_pod_warnings(store: &Store, namespace: &str) -> Result<Vec<String>, Status> {
    let (all, _) = store.read_prefix(&POD.prefix(Some(namespace)))?;
    let mut found = Vec::new();
    for kv in all.iter().take(MAX_PODS_CHECKED) {
        let pod = Stored::new(kv).value()?;
        let warnings = pod_warnings("", &pod, candidate(namespace, &pod), true);
        found.extend(
            warnings
                .iter()
                .map(|warning| format!("pod {}: {warning}", meta::name(&pod))),
        );
    }
    if found.len() > MAX_POD_WARNINGS {
        let more = found.split_off(MAX_POD_WARNINGS).len();
        found.push(format!("and {more} more similar warnings"));
    }
    Ok(found)
}

/// Collects the paths of all fields under `value` that refer to a file on the proxy's filesystem.
fn collect_file_fields(path: &str, value: &Value, warnings: &mut Vec<String>) {
    for (name, inner) in value.as_object().into_iter().flatten() {
        let file = inner
            .as_str()
            .filter(|file| !file.is_empty() && !SYSTEM_CA_PATHS.contains(file));
        match file {
            Some(_) if FILE_FIELDS.contains(&name.as_str()) => {
                warnings.push(format!("{path}.{name}"))
            }
            _ => collect_file_fields(&format!("{path}.{name}"), inner, warnings),
        }
    }
    for (index, inner) in value.as_array().into_iter().flatten().enumerate() {
        collect_file_fields(&format!("{path}[{index}]"), inner, warnings);
    }
}

fn destination_rule_warnings(store: &Store, rule: &Value) -> Result<Vec<String>, Status> {
    let mut fields = Vec::new();
    collect_file_fields("spec", &rule["spec"], &mut fields);
    if fields.is_empty() {
        return Ok(Vec::new());
    }
    for kv in &store.read_prefix(&NAMESPACE.prefix(None))?.0 {
        let namespace = Stored::new(kv).value()?;
        if is_ambient(&meta::labels(&namespace)) {
            return Ok(vec![format!(
                "{}: file paths require a sidecar; ambient pods, such as those in namespace {}, cannot connect to \
                 hosts that use this DestinationRule",
                fields.join(", "),
                meta::name(&namespace)
            )]);
        }
    }
    Ok(Vec::new())
}
