//! Generates the trait of the fake control plane, in which every RPC has a default.

#[cfg(feature = "rpc")]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    const SCHEMA_DIR: &str = "../../proto/schema";
    println!("cargo::rerun-if-changed={SCHEMA_DIR}");
    let mut descriptors = protox::compile(["towline/v1/control.proto"], [SCHEMA_DIR])?;
    for file in &mut descriptors.file {
        file.service.retain(|service| service.name() == "ControlPlane");
    }
    tonic_prost_build::configure()
        .build_client(false)
        .generate_default_stubs(true)
        .extern_path(".towline.v1", "::towline_proto::v1")
        .compile_fds(descriptors)?;
    Ok(())
}

#[cfg(not(feature = "rpc"))]
fn main() {}
