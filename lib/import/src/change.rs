//! The differences between an imported object and its original.

use std::fmt;

/// A difference between an imported object and its original that the user should know about.
///
/// `Display` prints a phrase that is written to follow the object's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The object gets the import hold.
    Held,
    /// The object loses its deletion timestamp.
    DeletionCancelled,
    /// An unfinished Job loses its running pods and its start time.
    JobResumes,
    /// An unfinished Job without `completions` loses its successful pods too.
    WorkQueueRestarts,
    /// A StatefulSet's PVC retention policy would delete the volumes that both clusters now refer to.
    SharedVolumesAtRisk,
    /// A StatefulSet's pod is imported without its node.
    PodKeepsRevision,
    /// A pod loses its ephemeral containers.
    EphemeralContainersRemoved,
    /// A pod has the sidecar that the source has injected.
    SourceSidecar,
    /// The target issues a new token for a service account token Secret.
    NewToken,
    /// The reclaim policy of a PersistentVolume becomes `Retain`.
    VolumeRetained,
    /// An unbound PersistentVolumeClaim without a class gets the default one.
    DefaultStorageClass,
    /// The deletion policy of a VolumeSnapshotContent becomes `Retain`.
    SnapshotRetained,
    /// A StorageClass of local-path-provisioner is served by Trireme's provisioner.
    BuiltInProvisioner,
    /// Trireme's provisioner uses a part of local-path-provisioner's configuration.
    ProvisionerDirectories,
    /// Trireme's DNS server uses a part of CoreDNS's custom configuration.
    BuiltInDns,
    /// A Service loses its load balancer's address and finalizer.
    NewLoadBalancer,
    /// A Service's allowed clients move from an annotation to its spec.
    SourceRangesMoved,
    /// A Service names a pool of nodes of k3s's ServiceLB.
    NodePoolIgnored,
    /// A LoadBalancer Service has a port of the built-in ingress gateway.
    GatewayPortsTaken,
    /// A Secret has the S3 settings of k3s's snapshots.
    BackupSettingsIgnored,
    /// The source may still use an address pool.
    SharedAddressPool,
    /// The target allocates new cluster IPs for a Service.
    NewClusterIp,
    /// The target allocates a new health check node port for a Service.
    NewHealthCheckNodePort,
    /// The target allocates a new node port for one port of a Service.
    NewNodePort,
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Change::Held => "held until --start",
            Change::DeletionCancelled => "its pending deletion is cancelled, because it would take effect at once in the target",
            Change::JobResumes => "keeps its completions, but its running pods and its deadline start again; import it again if it progresses in the source",
            Change::WorkQueueRestarts => "starts all of its workers again, because one counted success would complete it",
            Change::SharedVolumesAtRisk => "stopping it in the source can delete its data; first set its volumes to Retain there",
            Change::PodKeepsRevision => "is scheduled again with its revision, which its StatefulSet would not use for a new pod",
            Change::EphemeralContainersRemoved => "loses its ephemeral containers, which a new pod cannot have",
            Change::SourceSidecar => "has the source's Istio sidecar; create it again to get the target's",
            Change::NewToken => "gets a new token, because the target has its own signing key",
            Change::VolumeRetained => "its reclaim policy is now Retain, because the source may still use the data",
            Change::DefaultStorageClass => "gets the target's default StorageClass, unless a volume binds it first; set its storageClassName to prevent that",
            Change::SnapshotRetained => "its deletion policy is now Retain, because the source may still use the snapshot",
            Change::BuiltInProvisioner => "Trireme's provisioner serves it unless local-path-provisioner is installed, and honours no parameter but nodePath",
            Change::ProvisionerDirectories => "Trireme's provisioner creates volumes in its directories, but runs none of its scripts; note that uninstalling k3s deletes /var/lib/rancher/k3s",
            Change::BuiltInDns => "cluster DNS follows its forward and hosts plugins",
            Change::NewLoadBalancer => "loses the address and the finalizer of the source's load balancer",
            Change::SourceRangesMoved => "gets the source ranges of its annotation in spec.loadBalancerSourceRanges, because only that field is enforced",
            Change::NodePoolIgnored => "its label lbpool has no effect, so every node exposes it unless it gets an address from an IPAddressPool",
            Change::GatewayPortsTaken => "ports 80 and 443 of the nodes belong to the built-in gateway, so disable ingress-gateway or create an IPAddressPool",
            Change::BackupSettingsIgnored => "does not configure backups; give the servers --s3-bucket and its related flags",
            Change::SharedAddressPool => "start it only when the source no longer announces its addresses",
            Change::NewClusterIp => "gets a new address, because its own is taken or outside the Service CIDR",
            Change::NewHealthCheckNodePort => "gets a new health check node port, because its own is taken or outside the range",
            Change::NewNodePort => "gets a new node port, because its own is taken or outside the range",
        })
    }
}
