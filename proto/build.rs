//! Compiles the services with protox, so that no protoc has to be installed.

mod service_generator;

use std::error::Error;
use std::path::PathBuf;

use prost_build::Config;
use protox::prost_reflect::prost::Message as _;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::prost_types::field_descriptor_proto::Type;
use protox::prost_reflect::{
    DescriptorPool, DynamicMessage, MethodDescriptor, ReflectMessage as _,
};
use service_generator::ServiceGenerator;

const FILES: &[&str] = &[
    "dagmar/v1/rule.proto",
    "dagmar/v1/plan.proto",
    "dagmar/v1/context.proto",
    "dagmar/v1/graph.proto",
    "dagmar/v1/control.proto",
    "dagmar/v1/inspect.proto",
    "dagmar/v1/result.proto",
    "dagmar/v1/run.proto",
    "dagmar/v1/diagram.proto",
    "dagmar/v1/step.proto",
    "dagmar/v1/release.proto",
    "dagmar/v1/pipeline.proto",
    "dagmar/v1/overview.proto",
    "dagmar/v1/worker.proto",
    "dagmar/v1/pool.proto",
    "dagmar/v1/namespace.proto",
    "dagmar/v1/worker_admin.proto",
    "dagmar/v1/blob.proto",
    "dagmar/v1/access.proto",
    "dagmar/v1/cluster.proto",
    "dagmar/v1/audit.proto",
    "dagmar/v1/peer.proto",
    "dagmar/v1/web.proto",
    "dagmar/v1/login.proto",
];

/// The CLI prints these as JSON, field for field.
const PRINTED_MESSAGES: &[&str] = &[
    "AdoptResponse",
    "BackfillFailures",
    "Difference",
    "FileVersion",
    "GetMaintenanceResponse",
    "OpenRun",
    "PartitionCounts",
    "ReleasedPipeline",
    "ReproductionCaveat",
    "RunLink",
    "UncomparedLog",
];

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo::rerun-if-changed={file}");
    }
    let mut compiler = protox::Compiler::new(["."])?;
    compiler
        .include_imports(true)
        .include_source_info(true)
        .open_files(FILES)?;

    // Clients without these files ask the server for them, with their comments.
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), encode_descriptors(&compiler)?)?;
    std::fs::write(
        out.join("rules.rs"),
        rule_table(&compiler.descriptor_pool())?,
    )?;

    let mut descriptors = compiler.file_descriptor_set();
    keep_submitted_context_as_bytes(&mut descriptors);
    let mut config = Config::new();
    config.service_generator(Box::new(ServiceGenerator)).bytes([
        ".dagmar.v1.SubmitRunRequest.graph",
        ".dagmar.v1.SubmitRunRequest.context",
        ".dagmar.v1.SendRaftMessagesRequest.data",
    ]);
    // Most steps have none, and should not pay for its size.
    for message in ["NodeRecord", "Outcome", "TimelineRow"] {
        config.boxed(format!(".dagmar.v1.{message}.metadata"));
    }
    for message in PRINTED_MESSAGES {
        config.message_attribute(
            format!(".dagmar.v1.{message}"),
            "#[derive(serde::Serialize)]",
        );
    }
    use_shared_types(&mut config, &descriptors);
    config.compile_fds(descriptors)?;
    Ok(())
}

/// Leaves out the source locations that have no comment. They are most of the set, which a
/// coordinator decodes whenever it starts.
fn encode_descriptors(compiler: &protox::Compiler) -> Result<Vec<u8>, Box<dyn Error>> {
    // A dynamic message, because `FileDescriptorSet` would drop our options.
    let set_type = FileDescriptorSet::default().descriptor();
    let mut set = DynamicMessage::decode(set_type, &*compiler.encode_file_descriptor_set())?;
    let files = set
        .get_field_by_name_mut("file")
        .and_then(|files| files.as_list_mut())
        .ok_or("the set has no files")?;
    for file in files {
        let locations = file
            .as_message_mut()
            .and_then(|file| file.get_field_by_name_mut("source_code_info"))
            .and_then(|info| info.as_message_mut()?.get_field_by_name_mut("location"))
            .and_then(|locations| locations.as_list_mut())
            .ok_or("a file has no source locations")?;
        locations.retain(|location| location.as_message().is_some_and(has_comment));
    }
    Ok(set.encode_to_vec())
}

fn has_comment(location: &DynamicMessage) -> bool {
    [
        "leading_comments",
        "trailing_comments",
        "leading_detached_comments",
    ]
    .iter()
    .any(|field| location.has_field_by_name(field))
}

/// prost drops unknown fields, which a submitted context must not have. So the generated request
/// keeps it as bytes, which is the same on the wire, for `convert::submitted_context`.
fn keep_submitted_context_as_bytes(descriptors: &mut FileDescriptorSet) {
    let messages = descriptors
        .file
        .iter_mut()
        .flat_map(|file| &mut file.message_type);
    for message in messages.filter(|message| message.name() == "SubmitRunRequest") {
        for field in message
            .field
            .iter_mut()
            .filter(|field| field.name() == "context")
        {
            field.set_type(Type::Bytes);
            field.type_name = None;
        }
    }
}

/// Makes the generated code use the types that `dagmar-types` has for `context.proto`, instead of
/// generating them a second time.
fn use_shared_types(config: &mut Config, descriptors: &FileDescriptorSet) {
    let shared = descriptors
        .file
        .iter()
        .filter(|file| file.name() == "dagmar/v1/context.proto");
    for name in shared
        .flat_map(|file| &file.message_type)
        .map(|message| message.name())
    {
        let module = match name {
            "Digest" => "ids",
            _ => "context",
        };
        config.extern_path(
            format!(".dagmar.v1.{name}"),
            format!("::dagmar_types::{module}::{name}"),
        );
    }

    for name in ["TriggerKind", "InheritedSourceKind"] {
        config.extern_path(
            format!(".dagmar.v1.{name}"),
            format!("::dagmar_types::context::{name}"),
        );
    }
}

/// The source of `rules::METHODS`. Fails for a method that does not say who may call it.
fn rule_table(descriptors: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let option = descriptors
        .get_extension_by_name("dagmar.v1.rule")
        .ok_or("rule.proto is missing")?;
    let mut rows = Vec::new();
    for service in descriptors.services() {
        for method in service.methods() {
            let rule = method.options().get_extension(&option).into_owned();
            let row = rule.as_message().and_then(|rule| rule_row(&method, rule));
            rows.push(row.ok_or_else(|| {
                format!(
                    "{} needs `option (rule)` with a scope; see rule.proto",
                    method.full_name()
                )
            })?);
        }
    }
    // Each row starts with its path, by which `MethodRule::find` does a binary search.
    rows.sort();
    Ok(format!("&[{}]", rows.join(",\n")))
}

/// The Rust expression for the `MethodRule` of a method. None if the rule has no scope.
fn rule_row(method: &MethodDescriptor, rule: &DynamicMessage) -> Option<String> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let scope = variant(rule, "scope")?;
    let role = variant(rule, "role").map_or("None".into(), |role| format!("Some(Role::{role})"));
    let is_stream = method.is_client_streaming() || method.is_server_streaming();
    // For each boolean field of the rule, `MethodRule` has a field of the same name.
    let mut flags = String::new();
    for field in rule.descriptor().fields() {
        if let Some(is_set) = rule.get_field(&field).as_bool() {
            flags += &format!(", {}: {is_set}", field.name());
        }
    }
    Some(format!(
        "MethodRule {{ path: {path:?}, scope: Scope::{scope}, role: {role}, \
         is_stream: {is_stream}{flags} }}"
    ))
}

/// The value of an enum field as Rust names it, such as `Admin` for `ROLE_ADMIN`.
fn variant(rule: &DynamicMessage, field_name: &str) -> Option<String> {
    let field = rule
        .descriptor()
        .get_field_by_name(field_name)
        .filter(|descriptor| rule.has_field(descriptor))?;
    let value = field
        .kind()
        .as_enum()?
        .get_value(rule.get_field(&field).as_enum_number()?)?;
    let words = value.name().split('_').skip(1);
    Some(
        words
            .map(|word| word[..1].to_owned() + &word[1..].to_lowercase())
            .collect(),
    )
}
