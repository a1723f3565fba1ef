//! Build script: generates the protobuf types without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = protox::compile(["cri.proto"], ["."])?;
    tonic_prost_build::configure()
        .btree_map(".")
        .compile_fds(descriptors)?;
    println!("cargo:rerun-if-changed=cri.proto");
    Ok(())
}
