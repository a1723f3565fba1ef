//! The API objects of the workload. Each application has a Deployment of 10 replicas and a Service, and each namespace has
//! 50 applications.

use std::ops::Range;

use serde_json::{Value, json};

pub const REPLICAS: u32 = 10;
const APPS_PER_NAMESPACE: u32 = 50;
pub const NAMESPACE_PREFIX: &str = "scale-";
/// The pods of one in this many namespaces get a sidecar, so that the mesh has the same share at each size. Kubernetes
/// ignores the label of those namespaces.
const NAMESPACES_PER_MESH_NAMESPACE: u32 = 4;
/// The port of the pods behind each Service.
pub const TARGET_PORT: u16 = 8080;
/// The UID and GID of the containers.
pub const USER_ID: u32 = 10_001;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Pod templates of more than 3 KB, NetworkPolicies, namespaces in the mesh, and nodes that join and fail.
    Realistic,
    /// Pods with one bare container and a single status write, and nothing else.
    Minimal,
}

/// Builds the objects. Applications and namespaces are identified by their numbers.
#[derive(Clone, Copy)]
pub struct Objects {
    pub profile: Profile,
    pub apps: u32,
}

pub fn app_name(app: u32) -> String {
    format!("app-{app}")
}

pub fn namespace_name(namespace: u32) -> String {
    format!("{NAMESPACE_PREFIX}{namespace}")
}

pub fn namespace_of(app: u32) -> u32 {
    app / APPS_PER_NAMESPACE
}

/// Returns the number after `number`, wrapping around at the end of `all`.
fn neighbour(number: u32, all: Range<u32>) -> u32 {
    match all.contains(&(number + 1)) {
        true => number + 1,
        false => all.start,
    }
}

impl Objects {
    pub fn namespaces(self) -> Range<u32> {
        0..self.apps.div_ceil(APPS_PER_NAMESPACE)
    }

    pub fn apps_in(self, namespace: u32) -> Range<u32> {
        let first = namespace * APPS_PER_NAMESPACE;
        first..self.apps.min(first + APPS_PER_NAMESPACE)
    }

    pub fn namespace(self, namespace: u32) -> Value {
        let mut labels = json!({"bench": "scale"});
        let is_in_mesh = namespace.is_multiple_of(NAMESPACES_PER_MESH_NAMESPACE);
        if self.profile == Profile::Realistic && is_in_mesh {
            labels["istio-injection"] = "enabled".into();
        }
        let metadata = json!({"name": namespace_name(namespace), "labels": labels});
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    }

    pub fn deployment(self, app: u32) -> Value {
        let name = app_name(app);
        let template = match self.profile {
            Profile::Realistic => realistic_template(&name),
            Profile::Minimal => minimal_template(&name),
        };
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": {"app": name}},
            "template": template,
        }})
    }

    pub fn service(self, app: u32) -> Value {
        let name = app_name(app);
        let target_port = match self.profile {
            Profile::Realistic => json!("http"),
            Profile::Minimal => json!(TARGET_PORT),
        };
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {
            "selector": {"app": name},
            "ports": [{"name": "http", "port": 80, "targetPort": target_port}],
        }})
    }

    /// Returns a NetworkPolicy that lets the pods of the next application in the namespace reach this one.
    pub fn app_policy(self, app: u32) -> Option<Value> {
        let client = app_name(neighbour(app, self.apps_in(namespace_of(app))));
        let spec = json!({
            "podSelector": {"matchLabels": {"app": app_name(app)}},
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": client}}}], "ports": [{"port": "http"}]}],
        });
        self.policy(&app_name(app), &spec)
    }

    /// Returns a NetworkPolicy that lets all pods of the next namespace reach the metrics ports in this one.
    pub fn namespace_policy(self, namespace: u32) -> Option<Value> {
        let client = namespace_name(neighbour(namespace, self.namespaces()));
        let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": client}});
        let spec = json!({
            "podSelector": {},
            "ingress": [{"from": [{"namespaceSelector": selector}], "ports": [{"port": 9090}]}],
        });
        self.policy("metrics", &spec)
    }

    fn policy(self, name: &str, spec: &Value) -> Option<Value> {
        (self.profile == Profile::Realistic).then(|| {
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec})
        })
    }
}

/// Returns the strategic merge patch that starts a Deployment's rolling update.
pub fn image_update() -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": "example.com/app:2"}]}}}})
}

fn minimal_template(name: &str) -> Value {
    let container = json!({
        "name": "app",
        "image": "example.com/app:1",
        "ports": [{"containerPort": TARGET_PORT}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    });
    json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}})
}

/// Returns a pod template that refers to no other object, so that a real node would need no request to start the pod.
fn realistic_template(name: &str) -> Value {
    let labels = json!({
        "app": name,
        "app.kubernetes.io/name": name,
        "app.kubernetes.io/instance": format!("{name}-production"),
        "app.kubernetes.io/component": "backend",
        "app.kubernetes.io/part-of": "storefront",
        "app.kubernetes.io/version": "1.42.0",
        "app.kubernetes.io/managed-by": "Helm",
        "helm.sh/chart": "service-3.8.1",
    });
    let annotations = json!({
        "checksum/config": "2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae",
        "example.com/owner": "storefront-platform",
        "example.com/runbook": format!("https://docs.example.com/runbooks/storefront/{name}"),
        "kubectl.kubernetes.io/default-container": "app",
        "prometheus.io/path": "/metrics",
        "prometheus.io/port": "9090",
        "prometheus.io/scrape": "true",
    });
    let pod_info =
        json!({"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]});
    let spec = json!({
        "automountServiceAccountToken": false,
        "containers": [realistic_container(name)],
        "securityContext": {
            "runAsNonRoot": true,
            "runAsUser": USER_ID,
            "runAsGroup": USER_ID,
            "fsGroup": USER_ID,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "volumes": [
            {"name": "tmp", "emptyDir": {"sizeLimit": "256Mi"}},
            {"name": "cache", "emptyDir": {"medium": "Memory", "sizeLimit": "64Mi"}},
            {"name": "pod-info", "downwardAPI": pod_info},
        ],
    });
    json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": spec})
}

fn realistic_container(name: &str) -> Value {
    let probe = |path| json!({"httpGet": {"path": path, "port": "http"}, "periodSeconds": 10, "timeoutSeconds": 2, "failureThreshold": 3});
    json!({
        "name": "app",
        "image": "example.com/app:1",
        "args": ["serve", "--listen=:8080", "--metrics-listen=:9090", "--shutdown-timeout=25s"],
        "env": environment(name),
        "ports": [{"name": "http", "containerPort": TARGET_PORT}, {"name": "metrics", "containerPort": 9090}],
        "livenessProbe": probe("/healthz"),
        "readinessProbe": probe("/readyz"),
        "resources": resources(),
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": volume_mounts(),
    })
}

fn environment(name: &str) -> Vec<Value> {
    let values = [
        ("OTEL_SERVICE_NAME", name),
        (
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            "http://collector.observability.svc.cluster.local:4317",
        ),
        (
            "OTEL_RESOURCE_ATTRIBUTES",
            "deployment.environment=production,service.namespace=storefront",
        ),
        ("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"),
        ("OTEL_TRACES_SAMPLER_ARG", "0.05"),
        ("LOG_LEVEL", "info"),
        ("LOG_FORMAT", "json"),
        (
            "DATABASE_HOST",
            "postgres-primary.databases.svc.cluster.local",
        ),
        ("DATABASE_NAME", name),
        ("DATABASE_POOL_SIZE", "20"),
        (
            "CACHE_URL",
            "redis://cache.databases.svc.cluster.local:6379/0",
        ),
        (
            "KAFKA_BOOTSTRAP_SERVERS",
            "kafka-bootstrap.messaging.svc.cluster.local:9092",
        ),
        ("KAFKA_CONSUMER_GROUP", name),
        (
            "FEATURE_FLAGS",
            "new-checkout,async-invoices,regional-pricing",
        ),
        (
            "JAVA_TOOL_OPTIONS",
            "-XX:MaxRAMPercentage=75 -XX:+ExitOnOutOfMemoryError",
        ),
    ];
    let fields = [
        ("POD_NAME", "metadata.name"),
        ("POD_NAMESPACE", "metadata.namespace"),
        ("POD_IP", "status.podIP"),
        ("NODE_NAME", "spec.nodeName"),
    ];
    let values = values.map(|(name, value)| json!({"name": name, "value": value}));
    let fields = fields
        .map(|(name, path)| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}));
    values.into_iter().chain(fields).collect()
}

pub fn resources() -> Value {
    json!({"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"cpu": "1", "memory": "512Mi"}})
}

pub fn volume_mounts() -> Value {
    json!([
        {"name": "tmp", "mountPath": "/tmp"},
        {"name": "cache", "mountPath": "/var/cache/app"},
        {"name": "pod-info", "mountPath": "/etc/pod-info", "readOnly": true},
    ])
}
