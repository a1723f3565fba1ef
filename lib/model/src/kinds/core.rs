//! The kinds of the core API group.

use super::RuleSet;
use super::row::{
    CREATE, CREATE_GET, GET_LIST, PROXY_VERBS, READ, READ_WRITE, Row, SCALE, STATUS, core,
    subresource, typed_subresource,
};

pub static BINDING: Row = Row {
    verbs: CREATE,
    ..core("Binding", "bindings", "binding", "", RuleSet::Binding)
};

pub static COMPONENT_STATUS: Row = Row {
    short_names: &["cs"],
    namespaced: false,
    verbs: GET_LIST,
    ..core(
        "ComponentStatus",
        "componentstatuses",
        "componentstatus",
        "",
        RuleSet::ComponentStatus,
    )
};

pub static CONFIG_MAP: Row = Row {
    short_names: &["cm"],
    ..core(
        "ConfigMap",
        "configmaps",
        "configmap",
        "/registry/configmaps",
        RuleSet::ConfigMap,
    )
};

pub static ENDPOINTS: Row = Row {
    short_names: &["ep"],
    ..core(
        "Endpoints",
        "endpoints",
        "endpoints",
        "/registry/endpoints",
        RuleSet::Endpoints,
    )
};

pub static EVENT: Row = Row {
    short_names: &["ev"],
    ..core(
        "Event",
        "events",
        "event",
        "/registry/events",
        RuleSet::Event,
    )
};

pub static LIMIT_RANGE: Row = Row {
    short_names: &["limits"],
    ..core(
        "LimitRange",
        "limitranges",
        "limitrange",
        "/registry/limitranges",
        RuleSet::LimitRange,
    )
};

pub static NAMESPACE: Row = Row {
    short_names: &["ns"],
    namespaced: false,
    verbs: &[
        "create", "delete", "get", "list", "patch", "update", "watch",
    ],
    subresources: &[subresource("finalize", &["update"]), STATUS],
    ..core(
        "Namespace",
        "namespaces",
        "namespace",
        "/registry/namespaces",
        RuleSet::Namespace,
    )
};

pub static NODE: Row = Row {
    short_names: &["no"],
    namespaced: false,
    subresources: &[
        typed_subresource("proxy", PROXY_VERBS, "", "NodeProxyOptions", ""),
        STATUS,
    ],
    ..core("Node", "nodes", "node", "/registry/nodes", RuleSet::Node)
};

pub static PERSISTENT_VOLUME_CLAIM: Row = Row {
    short_names: &["pvc"],
    subresources: &[STATUS],
    ..core(
        "PersistentVolumeClaim",
        "persistentvolumeclaims",
        "persistentvolumeclaim",
        "/registry/persistentvolumeclaims",
        RuleSet::PersistentVolumeClaim,
    )
};

pub static PERSISTENT_VOLUME: Row = Row {
    short_names: &["pv"],
    namespaced: false,
    subresources: &[STATUS],
    ..core(
        "PersistentVolume",
        "persistentvolumes",
        "persistentvolume",
        "/registry/persistentvolumes",
        RuleSet::PersistentVolume,
    )
};

pub static POD: Row = Row {
    short_names: &["po"],
    categories: &["all"],
    subresources: &[
        typed_subresource("attach", CREATE_GET, "", "PodAttachOptions", ""),
        typed_subresource(
            "binding",
            CREATE,
            "",
            "Binding",
            "io.k8s.api.core.v1.Binding",
        ),
        subresource("ephemeralcontainers", READ_WRITE),
        typed_subresource(
            "eviction",
            CREATE,
            "policy",
            "Eviction",
            "io.k8s.api.policy.v1.Eviction",
        ),
        typed_subresource("exec", CREATE_GET, "", "PodExecOptions", ""),
        subresource("log", READ),
        typed_subresource("portforward", CREATE_GET, "", "PodPortForwardOptions", ""),
        typed_subresource("proxy", PROXY_VERBS, "", "PodProxyOptions", ""),
        subresource("resize", READ_WRITE),
        STATUS,
    ],
    ..core("Pod", "pods", "pod", "/registry/pods", RuleSet::Pod)
};

pub static POD_TEMPLATE: Row = core(
    "PodTemplate",
    "podtemplates",
    "podtemplate",
    "/registry/podtemplates",
    RuleSet::PodTemplate,
);

pub static REPLICATION_CONTROLLER: Row = Row {
    short_names: &["rc"],
    categories: &["all"],
    subresources: &[SCALE, STATUS],
    ..core(
        "ReplicationController",
        "replicationcontrollers",
        "replicationcontroller",
        "/registry/replicationcontrollers",
        RuleSet::ReplicationController,
    )
};

pub static RESOURCE_QUOTA: Row = Row {
    short_names: &["quota"],
    subresources: &[STATUS],
    ..core(
        "ResourceQuota",
        "resourcequotas",
        "resourcequota",
        "/registry/resourcequotas",
        RuleSet::ResourceQuota,
    )
};

pub static SECRET: Row = core(
    "Secret",
    "secrets",
    "secret",
    "/registry/secrets",
    RuleSet::Secret,
);

pub static SERVICE_ACCOUNT: Row = Row {
    short_names: &["sa"],
    subresources: &[typed_subresource(
        "token",
        CREATE,
        "authentication.k8s.io",
        "TokenRequest",
        "io.k8s.api.authentication.v1.TokenRequest",
    )],
    ..core(
        "ServiceAccount",
        "serviceaccounts",
        "serviceaccount",
        "/registry/serviceaccounts",
        RuleSet::ServiceAccount,
    )
};

pub static SERVICE: Row = Row {
    short_names: &["svc"],
    categories: &["all"],
    subresources: &[
        typed_subresource("proxy", PROXY_VERBS, "", "ServiceProxyOptions", ""),
        STATUS,
    ],
    ..core(
        "Service",
        "services",
        "service",
        "/registry/services",
        RuleSet::Service,
    )
};

/// Returns true if a node may set a label with this key on itself. As with the NodeRestriction admission plugin, a node
/// may not set labels that workloads rely on for isolation.
pub fn may_label_itself(key: &str) -> bool {
    const ALLOWED: [&str; 10] = [
        "beta.kubernetes.io/arch",
        "beta.kubernetes.io/instance-type",
        "beta.kubernetes.io/os",
        "failure-domain.beta.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/zone",
        "kubernetes.io/arch",
        "kubernetes.io/hostname",
        "kubernetes.io/os",
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
    ];
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_in = |parent_domain: &str| {
        let rest = domain.strip_suffix(parent_domain);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    if is_in("node-restriction.kubernetes.io") {
        return false;
    }
    let reserved = is_in("kubernetes.io") || is_in("k8s.io");
    let allowed = is_in("kubelet.kubernetes.io") || is_in("node.kubernetes.io");
    !reserved || allowed || ALLOWED.contains(&key)
}
