//! Wire types of Trireme: `trireme.v1` for clients and node agents, `trireme.raft` between servers; and of the protocols that
//! nodes speak with plugins and storage drivers.
//!
//! Generated from the `.proto` files beside this crate, by protox, so that no protoc is needed.

#![forbid(unsafe_code)]

/// The public API in gRPC form.
pub mod v1 {
    #![allow(clippy::all)]
    tonic::include_proto!("trireme.v1");
}

/// Between servers.
pub mod raft {
    #![allow(clippy::all)]
    tonic::include_proto!("trireme.raft");
}

/// The Container Storage Interface, as far as a node speaks it.
pub mod csi {
    #![allow(clippy::all)]
    tonic::include_proto!("csi.v1");
}

/// How drivers make themselves known to their node: the kubelet's `pluginregistration`.
pub mod registration {
    #![allow(clippy::all)]
    tonic::include_proto!("pluginregistration");
}

/// Between a node and the plugins that give it devices: the kubelet's `v1beta1`.
pub mod deviceplugin {
    #![allow(clippy::all)]
    tonic::include_proto!("v1beta1");
}

/// Between a node and the drivers of devices that pods claim: dynamic resource allocation.
pub mod dra {
    #![allow(clippy::all)]

    /// The messages, and the service.
    pub mod v1 {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
    }

    /// The service of older drivers.
    pub mod v1beta1 {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1beta1");
    }
}

/// Every message and service of Trireme's own, as a `FileDescriptorSet`, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
