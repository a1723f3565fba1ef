//! Build script: generates the protobuf and gRPC types without `protoc`.

use prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "trireme/v1/resources.proto",
        "trireme/v1/cluster.proto",
        "trireme/v1/credentials.proto",
        "trireme/v1/heartbeats.proto",
        "trireme/v1/members.proto",
        "trireme/v1/mesh.proto",
        "trireme/v1/network_feed.proto",
        "trireme/v2/objects.proto",
        "trireme/raft/keys.proto",
        "trireme/raft/maintenance.proto",
        "trireme/raft/membership.proto",
        "trireme/raft/raft.proto",
    ];
    let descriptors = protox::compile(files, ["."])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .codec_path("crate::codec::SmallBufferCodec")
        .bytes(".")
        .btree_map(".trireme.v1.NetworkFeedRequest")
        .compile_fds(descriptors)?;

    // The server encodes Kubernetes' messages without generated types, so only reflection needs them.
    let mut kubernetes = std::fs::read_dir("trireme/k8s")?
        .map(|it| Ok(it?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    kubernetes.sort();
    std::fs::write(
        out.join("kubernetes.bin"),
        protox::Compiler::new(["."])?
            .open_files(kubernetes)?
            .encode_file_descriptor_set(),
    )?;

    // Compile the CSI and kubelet plugin APIs separately from Trireme's own `.proto` files, so that gRPC reflection on
    // Trireme's API lists only Trireme's services.
    let plugins = [
        "csi/node.proto",
        "kubelet/deviceplugin.proto",
        "kubelet/dra.proto",
        "kubelet/dra_health.proto",
        "kubelet/dra_v1beta1.proto",
        "kubelet/pod_resources.proto",
        "kubelet/registration.proto",
    ];
    let plugins = protox::compile(plugins, ["."])?;
    tonic_prost_build::configure()
        .btree_map(".csi.v1")
        .compile_fds(plugins)?;
    for folder in ["trireme", "csi", "kubelet"] {
        println!("cargo:rerun-if-changed={folder}");
    }
    Ok(())
}
