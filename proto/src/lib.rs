//! Protobuf and gRPC types of Trireme: `trireme.v1` for clients and node agents, `trireme.raft` between servers, and
//! the kubelet plugin APIs (CSI, device plugins, DRA).
//!
//! They are generated from this crate's `.proto` files with protox, so `protoc` is not needed.

#![forbid(unsafe_code)]

mod codec;

/// The public gRPC API.
pub mod v1 {
    #![allow(clippy::all)]
    tonic::include_proto!("trireme.v1");
}

/// The API with typed objects and transactions.
pub mod v2 {
    #![allow(clippy::all)]
    tonic::include_proto!("trireme.v2");
}

/// The Raft protocol between servers.
pub mod raft {
    #![allow(clippy::all)]
    tonic::include_proto!("trireme.raft");
}

/// The node side of the Container Storage Interface (CSI).
pub mod csi {
    #![allow(clippy::all)]
    tonic::include_proto!("csi.v1");
}

/// The kubelet's plugin registration API (`pluginregistration`).
pub mod registration {
    #![allow(clippy::all)]
    tonic::include_proto!("pluginregistration");
}

/// The kubelet's device plugin API (`v1beta1`).
pub mod deviceplugin {
    #![allow(clippy::all)]
    tonic::include_proto!("v1beta1");
}

/// The kubelet's Dynamic Resource Allocation (DRA) plugin API.
pub mod dra {
    #![allow(clippy::all)]

    /// The `v1` messages and service.
    pub mod v1 {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
    }

    /// Version `v1beta1` of the kubelet's DRA plugin gRPC service, which older DRA drivers implement.
    pub mod v1beta1 {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1beta1");
    }

    /// The optional device health service of DRA drivers (`v1alpha1`).
    pub mod health {
        tonic::include_proto!("v1alpha1");
    }
}

/// The kubelet's pod-resources API (`v1`).
pub mod pod_resources {
    #![allow(clippy::all)]
    tonic::include_proto!("v1");
}

/// All of Trireme's own messages and services as a `FileDescriptorSet`, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// With this gRPC metadata key, a watch of all Nodes may skip the writes that do not concern other nodes, such as
/// periodic status updates. Older servers ignore it.
pub const NODE_TOPOLOGY_HEADER: &str = "trireme-node-topology";

/// With this gRPC metadata key, watch events and the response to a patch may omit `metadata.managedFields`. Older
/// servers ignore it.
pub const OMIT_MANAGED_FIELDS_HEADER: &str = "trireme-omit-managed-fields";

/// The encoded descriptors of Kubernetes' messages, for gRPC reflection.
pub const KUBERNETES_DESCRIPTOR_SET: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/kubernetes.bin"));
