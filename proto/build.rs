//! Compiles the services with protox, so that no protoc has to be installed.

use std::error::Error;
use std::path::PathBuf;

use protox::prost_reflect::prost_types::field_descriptor_proto::Type;

const FILES: &[&str] = &[
    "dagmar/v1/plan.proto",
    "dagmar/v1/context.proto",
    "dagmar/v1/graph.proto",
    "dagmar/v1/control.proto",
    "dagmar/v1/inspect.proto",
    "dagmar/v1/run.proto",
    "dagmar/v1/diagram.proto",
    "dagmar/v1/step.proto",
    "dagmar/v1/pipeline.proto",
    "dagmar/v1/overview.proto",
    "dagmar/v1/worker.proto",
    "dagmar/v1/pool.proto",
    "dagmar/v1/namespace.proto",
    "dagmar/v1/worker_admin.proto",
    "dagmar/v1/blob.proto",
    "dagmar/v1/access.proto",
    "dagmar/v1/cluster.proto",
    "dagmar/v1/peer.proto",
    "dagmar/v1/web.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo::rerun-if-changed={file}");
    }
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_imports(true).include_source_info(true).open_files(FILES)?;
    // Clients without these files ask the server for them, with their comments.
    let place = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(place, compiler.encode_file_descriptor_set())?;
    let mut descriptors = compiler.file_descriptor_set();
    // prost drops unknown fields, which a submitted context must not have. So the generated request
    // keeps it as bytes, which is the same on the wire, for `convert::submitted_context`.
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for message in messages.filter(|message| message.name() == "SubmitRunRequest") {
        for field in message.field.iter_mut().filter(|field| field.name() == "context") {
            field.set_type(Type::Bytes);
            field.type_name = None;
        }
    }
    let mut builder = tonic_prost_build::configure()
        .bytes(".dagmar.v1.SubmitRunRequest.graph")
        .bytes(".dagmar.v1.SubmitRunRequest.context")
        .bytes(".dagmar.v1.SendRaftMessagesRequest.data");
    // `dagmar-common` has the types of `context.proto`.
    let shared = descriptors.file.iter().filter(|file| file.name() == "dagmar/v1/context.proto");
    for name in shared.flat_map(|file| &file.message_type).map(|message| message.name()) {
        let module = match name {
            "CodeIdentity" => "record",
            "Digest" => "ids",
            _ => "context",
        };
        builder = builder.extern_path(
            format!(".dagmar.v1.{name}"),
            format!("::dagmar_common::{module}::{name}"),
        );
    }
    builder =
        builder.extern_path(".dagmar.v1.TriggerKind", "::dagmar_common::context::TriggerKind");
    builder.compile_fds(descriptors)?;
    Ok(())
}
