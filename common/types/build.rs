//! Generates the messages that the shared types are made of, without a system protoc.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

const STORED: &str = "#[derive(bincode::Encode, bincode::Decode)]";

fn main() -> Result<(), Box<dyn Error>> {
    generate("graph", &mut prost_build::Config::new())?;
    generate(
        "context",
        prost_build::Config::new()
            .btree_map(["."])
            .enum_attribute(".dagmar.v1.TriggerKind", STORED)
            .message_attribute(".dagmar.v1.InheritedSource", STORED)
            .message_attribute(".dagmar.v1.BuildInput", STORED)
            .extern_path(".dagmar.v1.CodeIdentity", "crate::context::CodeIdentity")
            .extern_path(".dagmar.v1.Digest", "crate::ids::Digest")
            .extern_path(".google.protobuf.Timestamp", "crate::time::WallTime"),
    )
}

/// Compiles `NAME.proto` to `NAME/dagmar.v1.rs` in the output directory.
fn generate(name: &str, config: &mut prost_build::Config) -> Result<(), Box<dyn Error>> {
    // Read at run time, since target directories move between checkouts.
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    let file = root.join(format!("dagmar/v1/{name}.proto"));
    println!("cargo::rerun-if-changed={}", file.display());
    let out = PathBuf::from(env::var("OUT_DIR")?).join(name);
    fs::create_dir_all(&out)?;
    Ok(config
        .out_dir(out)
        .compile_fds(protox::compile([&file], [&root])?)?)
}
