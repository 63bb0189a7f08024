//! Generates the reference page of the public gRPC API from the protobuf descriptors, which have
//! the comments of the `.proto` files.

use dagmar_proto::json::comment;
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_types::collections::SortedMap;
use dagmar_types::role::Role;
use prost_reflect::{
    DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
};

use super::markdown::{Page, code_list, join, link, sentence};

const PACKAGE: &str = "dagmar.v1";

const INTRODUCTION: &str = "\
The gRPC API of a coordinator, in the package `dagmar.v1`. The `.proto` files are in `proto/dagmar/v1`, and the server
supports reflection. For examples, see [API clients](../guides/api-clients.md).

- **Authentication.** Send a client certificate, or an API token as `authorization: Bearer TOKEN`.
- **Roles (RBAC).** Each method lists the least privileged role that may call it. Each of `viewer`, `submitter`,
  `operator` and `admin` includes the roles before it. Unless stated otherwise, the role is needed in the namespace of
  the header `dagmar-namespace`, or else in `default`. See [access control](../operations/access.md).
- **JSON over HTTP.** Send a `POST` request with `content-type: application/json` to the route of a method. Messages use
  the standard protobuf JSON mapping, with field names in `lowerCamelCase`. A streamed response has one message per line.
- **Errors.** A failed gRPC call has an [Error](#error) in its status details. See the [error reference](errors.md).

Methods that only workers and other coordinators call are internal, and not listed.";

pub fn page() -> Page {
    let descriptors = DescriptorPool::decode(dagmar_proto::DESCRIPTORS).expect("valid descriptors");
    let mut page = Page::new("API reference", "the files in proto/dagmar/v1");
    page.paragraph(INTRODUCTION);
    let mut types = Types::default();
    types.add(Kind::Message(
        descriptors
            .get_message_by_name("dagmar.v1.Error")
            .expect("Error exists"),
    ));
    for service in descriptors.services() {
        // A method that not even an admin may call is internal to workers and coordinators.
        let methods: Vec<_> = service
            .methods()
            .filter(|method| access(method).allows(Role::Admin))
            .collect();
        if methods.is_empty() {
            continue;
        }

        page.heading(2, service.name());
        page.paragraph(&sentence(&comment(&service.parent_file(), service.path())));
        for method in methods {
            method_section(&mut page, &method);
            types.add(Kind::Message(method.input()));
            types.add(Kind::Message(method.output()));
        }
    }

    page.heading(2, "Messages");
    for message in types.messages.values() {
        message_section(&mut page, message);
    }
    page.heading(2, "Enums");
    for enumeration in types.enums.values() {
        enum_section(&mut page, enumeration);
    }
    page
}

/// The types of the package that the listed methods use, by name.
#[derive(Default)]
struct Types {
    messages: SortedMap<String, MessageDescriptor>,
    enums: SortedMap<String, EnumDescriptor>,
}

impl Types {
    fn add(&mut self, kind: Kind) {
        match kind {
            Kind::Message(message) if message.is_map_entry() => {
                self.add(message.map_entry_value_field().kind());
            }
            Kind::Message(message) if message.package_name() == PACKAGE => {
                let is_new = self
                    .messages
                    .insert(message.name().into(), message.clone())
                    .is_none();
                // Visit each message once, since messages can refer to each other.
                if is_new {
                    for field in message.fields() {
                        self.add(field.kind());
                    }
                }
            }
            Kind::Enum(enumeration) => {
                self.enums.insert(enumeration.name().into(), enumeration);
            }
            _ => {}
        }
    }
}

fn route(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn access(method: &MethodDescriptor) -> &'static MethodRule {
    MethodRule::find(&route(method)).expect("every method has an access rule")
}

fn method_section(page: &mut Page, method: &MethodDescriptor) {
    page.heading(3, method.name());
    page.paragraph(&sentence(&comment(&method.parent_file(), method.path())));
    let message = |message: MessageDescriptor, is_stream: bool| {
        format!(
            "{}{}",
            if is_stream { "stream of " } else { "" },
            link(message.name())
        )
    };

    let request = message(method.input(), method.is_client_streaming());
    let response = message(method.output(), method.is_server_streaming());
    let scope = match access(method).scope {
        Scope::Any => " in any namespace",
        Scope::EveryNamespace => " in every namespace",
        Scope::Cluster => " in the whole cluster",
        Scope::Namespace | Scope::Public | Scope::Unspecified => "",
    };

    let role = access(method)
        .role
        .map_or("none".to_owned(), |role| format!("`{role}`{scope}"));
    let json = if method.is_client_streaming() {
        "not available".to_owned()
    } else {
        format!("`POST {}`", route(method))
    };

    page.paragraph(&format!(
        "- Request: {request}\n- Response: {response}\n- Role: {role}\n- JSON: {json}"
    ));
}

fn message_section(page: &mut Page, message: &MessageDescriptor) {
    let file = message.parent_file();
    page.heading(3, message.name());
    page.paragraph(&sentence(&comment(&file, message.path())));
    if message.fields().next().is_none() {
        page.paragraph("No fields.");
    }

    let rows = message.fields().map(|field| {
        let mut sentences = vec![sentence(&comment(&file, field.path()))];
        if !is_optional(&field)
            && let Some(oneof) = field.containing_oneof()
        {
            sentences.push(format!("Part of the oneof `{}`.", oneof.name()));
        }
        let description = join(sentences);
        [code_list([field.name()]), field_type(&field), description]
    });
    page.table(["Field", "Type", "Description"], rows);
}

fn enum_section(page: &mut Page, enumeration: &EnumDescriptor) {
    let file = enumeration.parent_file();
    page.heading(3, enumeration.name());
    page.paragraph(&sentence(&comment(&file, enumeration.path())));
    let rows = enumeration.values().map(|value| {
        let description = sentence(&comment(&file, value.path()));
        [
            code_list([value.name()]),
            value.number().to_string(),
            description,
        ]
    });
    page.table(["Value", "Number", "Description"], rows);
}

fn is_optional(field: &FieldDescriptor) -> bool {
    field.field_descriptor_proto().proto3_optional()
}

fn field_type(field: &FieldDescriptor) -> String {
    let name = match field.kind() {
        Kind::Message(entry) if entry.is_map_entry() => {
            let key = entry.map_entry_key_field();
            let value = entry.map_entry_value_field();
            return format!("map of {} to {}", field_type(&key), field_type(&value));
        }
        Kind::Message(message) if message.package_name() == PACKAGE => link(message.name()),
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(enumeration) => link(enumeration.name()),
        _ => {
            let scalar = field.field_descriptor_proto().r#type().as_str_name();
            scalar.trim_start_matches("TYPE_").to_lowercase()
        }
    };
    if field.is_list() {
        format!("repeated {name}")
    } else if is_optional(field) {
        format!("optional {name}")
    } else {
        name
    }
}
