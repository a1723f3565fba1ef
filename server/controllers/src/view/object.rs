//! The object types of the controllers' cache. If a controller or the scheduler reads the content of a kind, its
//! objects are stored as typed structs. For all other kinds, the cache keeps only the metadata, which garbage
//! collection and namespace deletion need.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace, Node, PersistentVolume, PersistentVolumeClaim, ReplicationController,
    ResourceQuota, Service,
};
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::bootstrap::{self, CLUSTER_INFO};
use trireme_model::kinds::{self, Kind};
use trireme_model::local_path_provisioner::{self, CONFIG_MAP as LOCAL_PATH_CONFIG_MAP};
use trireme_model::meta::{self, Skip};
use trireme_model::metallb::IpAddressPool;
use trireme_model::scale;
use trireme_model::scheduler::{CONFIG_MAP as SCHEDULER_CONFIG_MAP, Schedulers};
use trireme_model::typed::Typed;
use trireme_reconcile::ObjectKey;

use super::ViewError;
use super::apps::{Deployment, ReplicaSet};
use super::certificate::CsrSummary;
use super::crd::CrdSummary;
use super::endpoints::{CompactEndpoints, CompactSlice};
use super::event::{EventSummary, Events};
use super::group::PodGroup;
use super::resource_slice::Slice;
use super::store::{DirectStore, ListKeys, Store};
use crate::labels::Labels;
use crate::pod::Pod;

/// Name of the ConfigMap that contains the cluster's CA in every namespace.
pub const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

/// Generates the enum [`Object`] and the struct [`Objects`], with one variant and one map for each kind that the
/// controllers' cache stores as a typed struct. To add such a kind, add one line to the macro invocation.
macro_rules! typed {
    ($($(#[$doc:meta])* $variant:ident($content:ty): $kind:ident $(named $name:ident)?, in $store:ident: $map:ident;)*) => {
        /// An object of any kind. Cheap to clone.
        #[derive(Clone, Debug)]
        pub enum Object {
            $($(#[$doc])* $variant(Arc<$content>),)*
            Event(Arc<EventSummary>),
            Other(Arc<PartialObject>),
        }

        /// All objects in a view, by kind.
        #[derive(Clone, Debug, Default)]
        pub(crate) struct Objects {
            $(pub $store: $map<$content>,)*
            pub events: Events,
            /// The metadata of the objects of all kinds that have no typed struct. Garbage collection and namespace
            /// deletion need it.
            pub others: BTreeMap<Kind, Store<PartialObject>>,
        }

        impl Object {
            pub fn from_value(kind: &Kind, mut value: Value) -> Result<Object, ViewError> {
                if meta::name(&value).is_empty() || meta::uid(&value).is_empty() {
                    return Err(ViewError::Nameless {
                        kind: kind.kind().to_owned(),
                    });
                }
                // Drop `managedFields`: it makes up half of a small object, and no controller reads it. This is safe
                // because, as in Kubernetes, an update that omits `managedFields` leaves the stored field unchanged.
                meta::metadata_mut(&mut value).remove("managedFields");
                $(if kind == kinds::$kind $(&& meta::name(&value) == $name)? {
                    return Ok(Object::$variant(read(kind, value)?));
                })*
                if kind == kinds::EVENT {
                    return Ok(Object::Event(read(kind, value)?));
                }
                let scale = summarize_scale(kind, &value);
                // For a kind of which only the metadata is cached, also drop the annotations to save memory. `kubectl
                // apply` stores a copy of the whole object in them.
                meta::metadata_mut(&mut value).remove("annotations");
                let metadata = value.get_mut("metadata").map(Value::take);
                let metadata: Arc<ObjectMeta> = read(kind, metadata.unwrap_or_default())?;
                Ok(Object::Other(Arc::new(PartialObject {
                    kind: kind.clone(),
                    metadata: Arc::unwrap_or_clone(metadata),
                    scale,
                })))
            }

            pub fn kind(&self) -> &Kind {
                match self {
                    $(Object::$variant(_) => kinds::$kind,)*
                    Object::Event(_) => kinds::EVENT,
                    Object::Other(other) => &other.kind,
                }
            }

            /// Returns the metadata. That of a pod has no labels or annotations; see [`Pod`] and [`Object::labels`].
            pub fn metadata(&self) -> &ObjectMeta {
                match self {
                    $(Object::$variant(object) => &object.metadata,)*
                    Object::Event(event) => &event.metadata,
                    Object::Other(other) => &other.metadata,
                }
            }
        }

        impl Objects {
            pub fn get(&self, kind: &Kind, key: &ObjectKey) -> Option<Object> {
                $(if kind == kinds::$kind $(&& key.name == $name)? {
                    return self.$store.get(key).cloned().map(Object::$variant);
                })*
                if kind == kinds::EVENT {
                    return self.events.get(key).map(Object::Event);
                }
                self.others.get(kind)?.get(key).cloned().map(Object::Other)
            }

            /// Returns the keys of all objects of a kind, optionally limited to one namespace.
            pub fn keys(&self, kind: &Kind, namespace: Option<&str>) -> Vec<ObjectKey> {
                let mut keys = match self.others.get(kind) {
                    Some(others) => others.list_keys(namespace),
                    None => Vec::new(),
                };
                $(if kind == kinds::$kind {
                    keys.extend(self.$store.list_keys(namespace));
                })*
                if kind == kinds::EVENT {
                    keys.extend(self.events.list_keys(namespace));
                }
                keys
            }

            pub fn insert(&mut self, key: ObjectKey, object: Object) {
                match object {
                    $(Object::$variant(object) => {
                        self.$store.insert(key, object);
                    })*
                    Object::Event(event) => self.events.insert(key, event),
                    Object::Other(other) => {
                        let others = self.others.entry(other.kind.clone()).or_default();
                        others.insert(key, other);
                    }
                }
            }

            pub fn remove(&mut self, key: &ObjectKey, object: &Object) {
                match object {
                    $(Object::$variant(_) => {
                        self.$store.remove(key);
                    })*
                    Object::Event(_) => self.events.remove(key),
                    Object::Other(other) => {
                        if let Some(objects) = self.others.get_mut(&other.kind) {
                            objects.remove(key);
                        }
                    }
                }
            }
        }
    };
}

typed! {
    Namespace(Namespace): NAMESPACE, in namespaces: Store;
    Node(Node): NODE, in nodes: DirectStore;
    Pod(Pod): POD, in pods: DirectStore;
    Service(Service): SERVICE, in services: DirectStore;
    Endpoints(CompactEndpoints): ENDPOINTS, in endpoints: Store;
    EndpointSlice(CompactSlice): ENDPOINT_SLICE, in endpoint_slices: Store;
    /// A ConfigMap named [`ROOT_CA_CONFIG_MAP`], which holds the cluster's CA certificate. Only a few ConfigMap names
    /// have their own variant. All other ConfigMaps are stored as [`Object::Other`].
    RootCa(ConfigMap): CONFIG_MAP named ROOT_CA_CONFIG_MAP, in root_cas: Store;
    /// A ConfigMap with the name of the scheduler configuration. The one in `kube-system` defines the scheduler
    /// profiles.
    SchedulerConfig(SchedulerConfig): CONFIG_MAP named SCHEDULER_CONFIG_MAP, in scheduler_configs: Store;
    /// A ConfigMap named `cluster-info`. The one in `kube-public` is used for cluster discovery.
    ClusterInfo(ConfigMap): CONFIG_MAP named CLUSTER_INFO, in cluster_infos: Store;
    /// A ConfigMap with the name of local-path-provisioner's configuration.
    LocalPathConfig(LocalPathConfig): CONFIG_MAP named LOCAL_PATH_CONFIG_MAP, in local_path_configs: Store;
    Lease(Lease): LEASE, in leases: Store;
    ReplicaSet(ReplicaSet): REPLICA_SET, in replica_sets: Store;
    ReplicationController(ReplicationController): REPLICATION_CONTROLLER, in replication_controllers: Store;
    Deployment(Deployment): DEPLOYMENT, in deployments: Store;
    DaemonSet(DaemonSet): DAEMON_SET, in daemon_sets: Store;
    StatefulSet(StatefulSet): STATEFUL_SET, in stateful_sets: Store;
    ControllerRevision(ControllerRevision): CONTROLLER_REVISION, in controller_revisions: Store;
    Job(Job): JOB, in jobs: Store;
    CronJob(CronJob): CRON_JOB, in cron_jobs: Store;
    HorizontalPodAutoscaler(HorizontalPodAutoscaler): HORIZONTAL_POD_AUTOSCALER, in horizontal_pod_autoscalers: Store;
    PersistentVolume(PersistentVolume): PERSISTENT_VOLUME, in persistent_volumes: Store;
    PersistentVolumeClaim(PersistentVolumeClaim): PERSISTENT_VOLUME_CLAIM, in persistent_volume_claims: Store;
    StorageClass(StorageClass): STORAGE_CLASS, in storage_classes: Store;
    CsiDriver(CSIDriver): CSI_DRIVER, in csi_drivers: Store;
    CsiNode(CSINode): CSI_NODE, in csi_nodes: Store;
    CsiStorageCapacity(CSIStorageCapacity): CSI_STORAGE_CAPACITY, in csi_storage_capacities: Store;
    VolumeAttachment(VolumeAttachment): VOLUME_ATTACHMENT, in volume_attachments: Store;
    DeviceClass(DeviceClass): DEVICE_CLASS, in device_classes: Store;
    ResourceClaim(ResourceClaim): RESOURCE_CLAIM, in resource_claims: Store;
    ResourceClaimTemplate(ResourceClaimTemplate): RESOURCE_CLAIM_TEMPLATE, in resource_claim_templates: Store;
    ResourceSlice(Slice): RESOURCE_SLICE, in resource_slices: Store;
    ResourceQuota(ResourceQuota): RESOURCE_QUOTA, in resource_quotas: Store;
    PodGroup(PodGroup): POD_GROUP, in pod_groups: Store;
    CoschedulingPodGroup(PodGroup): COSCHEDULING_POD_GROUP, in coscheduling_groups: Store;
    PodDisruptionBudget(PodDisruptionBudget): POD_DISRUPTION_BUDGET, in pod_disruption_budgets: Store;
    Secret(SecretSummary): SECRET, in secrets: Store;
    CertificateRequest(CsrSummary): CERTIFICATE_SIGNING_REQUEST, in certificate_requests: Store;
    ClusterRole(ClusterRole): CLUSTER_ROLE, in cluster_roles: Store;
    FlowSchema(FlowSchema): FLOW_SCHEMA, in flow_schemas: Store;
    PriorityLevel(PriorityLevelConfiguration): PRIORITY_LEVEL_CONFIGURATION, in priority_levels: Store;
    IpAddress(IPAddress): IP_ADDRESS, in ip_addresses: Store;
    ServiceCidr(ServiceCIDR): SERVICE_CIDR, in service_cidrs: Store;
    IpAddressPool(IpAddressPool): IP_ADDRESS_POOL, in ip_address_pools: Store;
    Definition(CrdSummary): CUSTOM_RESOURCE_DEFINITION, in definitions: Store;
}

/// The metadata of an object whose content no controller reads.
#[derive(Clone, Debug)]
pub struct PartialObject {
    pub kind: Kind,
    pub metadata: ObjectMeta,
    /// Set if the kind has a `scale` subresource.
    pub scale: Option<Box<ScaleSummary>>,
}

/// The fields of a custom resource's `scale` subresource that the disruption and HPA controllers read.
#[derive(Clone, Debug)]
pub struct ScaleSummary {
    /// The desired replica count.
    pub replicas: i32,
    /// The label selector of the pods, as a query string. Empty if the resource has none.
    pub selector: String,
}

fn summarize_scale(kind: &Kind, object: &Value) -> Option<Box<ScaleSummary>> {
    kind.subresource("scale")?;
    let scale = scale::scale_of(kind, object);
    let replicas = scale["spec"]["replicas"].as_i64()?;
    let selector = scale["status"]["selector"].as_str().unwrap_or_default();
    Some(Box::new(ScaleSummary {
        replicas: replicas.try_into().ok()?,
        selector: selector.to_owned(),
    }))
}

/// The scheduler profiles that a ConfigMap defines, or the default profiles if the ConfigMap is invalid.
#[derive(Clone, Debug)]
pub struct SchedulerConfig {
    pub metadata: ObjectMeta,
    pub schedulers: Schedulers,
}

/// A Secret without its confidential data. The only exception is a bootstrap token that signs `cluster-info`: the
/// summary keeps that token's ID and secret.
#[derive(Clone, Debug)]
pub struct SecretSummary {
    pub metadata: ObjectMeta,
    pub type_: String,
    /// True if this is a service account token Secret that contains a token.
    pub has_token: bool,
    /// The base64-encoded `ca.crt` of a service account token Secret.
    pub ca_cert: Option<String>,
    /// The expiration of a bootstrap token, if it has one.
    pub expiration: Option<Timestamp>,
    /// The ID and secret of a bootstrap token that signs `cluster-info`.
    pub signer: Option<(String, String)>,
}

impl SecretSummary {
    /// The Secret type for service account tokens.
    pub const ACCOUNT_TOKEN: &str = "kubernetes.io/service-account-token";
}

/// The configuration of local-path-provisioner. An invalid one lists no directories.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalPathConfig {
    pub metadata: ObjectMeta,
    pub config: local_path_provisioner::Config,
}

impl Typed for LocalPathConfig {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        Ok(Self {
            config: local_path_provisioner::Config::from_config_map(&value).unwrap_or_default(),
            metadata: ObjectMeta::read(value["metadata"].take())?,
        })
    }
}

impl Typed for SchedulerConfig {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        let (schedulers, _) = Schedulers::from_config_map(&value);
        Ok(Self {
            metadata: ObjectMeta::read(value["metadata"].take())?,
            schedulers,
        })
    }
}

impl Typed for SecretSummary {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        let type_ = value["type"].as_str().unwrap_or_default().to_owned();
        let metadata = ObjectMeta::read(value["metadata"].take())?;
        let entry = |name: &str| {
            let text = value.get("data").and_then(|data| data.get(name)?.as_str());
            text.filter(|text| type_ == Self::ACCOUNT_TOKEN && !text.is_empty())
        };
        let has_token = entry("token").is_some();
        let ca_cert = entry("ca.crt").map(str::to_owned);
        let expiration = bootstrap::expiration(&value);
        let signer = bootstrap::signer(&value);
        Ok(Self {
            metadata,
            type_,
            has_token,
            ca_cert,
            expiration,
            signer,
        })
    }
}

fn read<T: Typed>(kind: &Kind, value: Value) -> Result<Arc<T>, ViewError> {
    let key = format!("{}/{}", meta::namespace(&value), meta::name(&value));
    T::read(value)
        .map(Arc::new)
        .map_err(|source| ViewError::Malformed {
            kind: kind.kind().to_owned(),
            key,
            source,
        })
}

impl Object {
    /// Returns the fields of this JSON object that no controller reads, and that therefore need not be decoded or cached.
    ///
    /// The controllers read only the volumes that involve a claim or a CSI driver, and nothing about how a container
    /// runs. They write a cached pod back only through its `status` subresource, which ignores the spec.
    pub fn unused_fields(kind: &Kind, json: &[u8]) -> Skip<'static> {
        const CONTAINER: Skip<'static> = Skip(&[
            ("args", Skip::FIELD),
            ("command", Skip::FIELD),
            ("env", Skip::FIELD),
            ("envFrom", Skip::FIELD),
            ("imagePullPolicy", Skip::FIELD),
            ("lifecycle", Skip::FIELD),
            ("livenessProbe", Skip::FIELD),
            ("readinessProbe", Skip::FIELD),
            ("securityContext", Skip::FIELD),
            ("startupProbe", Skip::FIELD),
            ("terminationMessagePath", Skip::FIELD),
            ("terminationMessagePolicy", Skip::FIELD),
            ("volumeMounts", Skip::FIELD),
        ]);
        const CONTAINERS: (&str, Skip<'static>) = ("containers", CONTAINER);
        const INIT_CONTAINERS: (&str, Skip<'static>) = ("initContainers", CONTAINER);

        let lacks_storage = |text: &str| {
            ["\"persistentVolumeClaim\"", "\"ephemeral\"", "\"csi\""]
                .iter()
                .all(|field| !text.contains(field))
        };
        if kind == kinds::EVENT {
            Skip(&[
                Skip::MANAGED_FIELDS,
                ("involvedObject", Skip::FIELD),
                ("message", Skip::FIELD),
                ("source", Skip::FIELD),
            ])
        } else if kind != kinds::POD {
            Skip(&[Skip::MANAGED_FIELDS])
        } else if std::str::from_utf8(json).is_ok_and(lacks_storage) {
            Skip(&[
                Skip::MANAGED_FIELDS,
                (
                    "spec",
                    Skip(&[CONTAINERS, INIT_CONTAINERS, ("volumes", Skip::FIELD)]),
                ),
            ])
        } else {
            Skip(&[
                Skip::MANAGED_FIELDS,
                ("spec", Skip(&[CONTAINERS, INIT_CONTAINERS])),
            ])
        }
    }

    pub fn key(&self) -> ObjectKey {
        ObjectKey::of(self.metadata())
    }

    pub fn labels(&self) -> Option<&Labels> {
        match self {
            Object::Pod(pod) => pod.labels(),
            _ => self.metadata().labels.as_ref(),
        }
    }

    pub fn pod(&self) -> Option<&Arc<Pod>> {
        match self {
            Object::Pod(pod) => Some(pod),
            _ => None,
        }
    }

    pub fn node(&self) -> Option<&Arc<Node>> {
        match self {
            Object::Node(node) => Some(node),
            _ => None,
        }
    }

    pub fn service(&self) -> Option<&Arc<Service>> {
        match self {
            Object::Service(service) => Some(service),
            _ => None,
        }
    }

    pub fn replica_set(&self) -> Option<&Arc<ReplicaSet>> {
        match self {
            Object::ReplicaSet(set) => Some(set),
            _ => None,
        }
    }
}
