//! Compiles the schema of the member's services into the descriptors that gRPC reflection serves.

use std::path::PathBuf;

use anyhow::{Context, Result};

const SCHEMA_DIR: &str = "../proto/schema";

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed={SCHEMA_DIR}");
    let files = ["bootstrap", "control", "node", "replication"];
    let descriptors = protox::Compiler::new([SCHEMA_DIR])?
        .include_source_info(true)
        .include_imports(true)
        .open_files(files.map(|file| format!("towline/v1/{file}.proto")))?
        .encode_file_descriptor_set();
    let out = PathBuf::from(std::env::var_os("OUT_DIR").context("OUT_DIR is not set")?);
    Ok(std::fs::write(out.join("descriptors.bin"), descriptors)?)
}
