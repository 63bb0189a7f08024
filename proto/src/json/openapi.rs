//! The OpenAPI document, generated from the protobuf definitions and their comments.

use dagmar_types::collections::SortedMap;
use prost_reflect::{
    DescriptorPool, EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    MethodDescriptor,
};
use serde_json::{Map, Value, json};

const VERSION: &str = "3.1.0";

/// Describes every method that [`super::transcode`] can call, and the download of artifacts.
pub fn describe(descriptors: &DescriptorPool) -> Value {
    let mut schemas = Schemas::default();
    let mut paths = Map::new();
    for service in descriptors.services() {
        if !service.package_name().starts_with("dagmar.") {
            continue;
        }
        for method in service.methods() {
            if method.is_client_streaming() {
                continue;
            }
            let path = format!("/{}/{}", service.full_name(), method.name());
            paths.insert(path, json!({ "post": operation(&mut schemas, &method) }));
        }
    }

    paths.insert(
        "/artifacts/{runId}/{path}".to_owned(),
        json!({ "get": download_operation() }),
    );
    json!({
        "openapi": VERSION,
        "info": { "title": "Dagmar", "version": env!("CARGO_PKG_VERSION") },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas.by_name,
        },
    })
}

fn operation(schemas: &mut Schemas, method: &MethodDescriptor) -> Value {
    let service = method.parent_service();
    let (content_type, note) = if method.is_server_streaming() {
        (
            "application/x-ndjson",
            "A stream of messages, one per line.",
        )
    } else {
        ("application/json", "The response.")
    };

    let request = schemas.reference(&method.input());
    let response = schemas.reference(&method.output());
    json!({
        "operationId": format!("{}_{}", service.name(), method.name()),
        "tags": [service.name()],
        "description": comment(&method.parent_file(), method.path()),
        "requestBody": { "content": { "application/json": { "schema": request } } },
        "responses": {
            "200": { "description": note, "content": { content_type: { "schema": response } } },
            "default": {
                "description": "An error, with its code, message and suggested next steps.",
                "content": { "application/json": { "schema": error_schema() } },
            },
        },
    })
}

fn download_operation() -> Value {
    let parameter = |name: &str, location: &str, description: &str| {
        json!({
            "name": name, "in": location, "required": location == "path",
            "description": description, "schema": { "type": "string" },
        })
    };

    let content = json!({ "application/octet-stream": {} });
    json!({
        "operationId": "DownloadArtifact",
        "tags": ["RunService"],
        "description": "Downloads one file of a run. `HEAD` returns only the headers.",
        "parameters": [
            parameter("runId", "path", "The ID of the run."),
            parameter("path", "path", "The path of the file, as ListArtifacts returns it."),
            parameter("step", "query", "The path of a step; by default the whole run."),
            parameter("Range", "header", "One range of bytes."),
            parameter("If-Range", "header", "Ignores `Range` unless the file has this ETag."),
            parameter("If-None-Match", "header", "The ETags of copies that the client has."),
        ],
        "responses": {
            "200": { "description": "The file. Its ETag is its SHA-256.", "content": content },
            "206": { "description": "The requested range.", "content": content },
            "304": { "description": "The file matches `If-None-Match`." },
            "416": { "description": "The range starts after the end of the file." },
            "default": { "description": "An error." },
        },
    })
}

fn error_schema() -> Value {
    let text = json!({ "type": "string" });
    let texts = json!({ "type": "array", "items": { "type": "string" } });
    json!({
        "type": "object",
        "properties": {
            "code": text, "reason": text, "message": text, "location": text,
            "details": texts, "help": texts,
        },
    })
}

#[derive(Default)]
struct Schemas {
    by_name: SortedMap<String, Value>,
}

impl Schemas {
    /// A reference to a message's schema, which is added on first use.
    fn reference(&mut self, message: &MessageDescriptor) -> Value {
        let name = message.full_name();
        match name {
            "google.protobuf.Timestamp" => {
                return json!({ "type": "string", "format": "date-time" });
            }
            "google.protobuf.Duration" => return json!({ "type": "string", "examples": ["1.5s"] }),
            _ => {}
        }

        if !self.by_name.contains_key(name) {
            // The placeholder ends the recursion for a message that contains itself.
            self.by_name.insert(name.to_owned(), Value::Null);
            let mut properties = Map::new();
            for field in message.fields() {
                properties.insert(field.json_name().to_owned(), self.field(message, &field));
            }
            let schema = json!({
                "type": "object",
                "description": comment(&message.parent_file(), message.path()),
                "properties": properties,
            });
            self.by_name.insert(name.to_owned(), schema);
        }
        reference_to(name)
    }

    fn enum_reference(&mut self, kind: &EnumDescriptor) -> Value {
        self.by_name
            .entry(kind.full_name().to_owned())
            .or_insert_with(|| {
                let names: Vec<String> =
                    kind.values().map(|value| value.name().to_owned()).collect();
                let description = comment(&kind.parent_file(), kind.path());
                json!({ "type": "string", "description": description, "enum": names })
            });
        reference_to(kind.full_name())
    }

    fn field(&mut self, message: &MessageDescriptor, field: &FieldDescriptor) -> Value {
        let mut schema = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let values = self.field(&entry, &entry.map_entry_value_field());
                json!({ "type": "object", "additionalProperties": values })
            }
            Kind::Message(inner) => self.reference(&inner),
            Kind::Enum(inner) => self.enum_reference(&inner),
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
            Kind::Double | Kind::Float => json!({ "type": "number" }),
            _ => json!({ "type": "integer" }),
        };

        if field.is_list() {
            schema = json!({ "type": "array", "items": schema });
        }
        let text = comment(&message.parent_file(), field.path());
        if !text.is_empty()
            && let Some(schema) = schema.as_object_mut()
        {
            schema.insert("description".to_owned(), text.into());
        }
        schema
    }
}

fn reference_to(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// The leading comment of a definition. `path` is its `SourceCodeInfo` location path.
pub fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let source = file.file_descriptor_proto().source_code_info.as_ref();
    let location = source.and_then(|source| {
        source
            .location
            .iter()
            .find(|candidate| candidate.path == path)
    });
    let text = location
        .map(|location| location.leading_comments())
        .unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
