//! What the audit log records about a request: the fields with the option `audit`.
//!
//! The `.proto` files mark those fields, and they are read here by reflection. So a new method
//! needs no code to be audited, and an unmarked field of a request stays out of the log.

use std::sync::LazyLock;

use bytes::Bytes;
use dagmar_run_log::display::shorten;
use dagmar_types::collections::SortedMap;
use prost_reflect::{
    DynamicMessage, ExtensionDescriptor, FieldDescriptor, MessageDescriptor, ReflectMessage as _,
    Value,
};

use crate::wire::take_field;
use crate::{DECODED_DESCRIPTORS, json};

/// The flag for compression and the length, which precede a gRPC message.
const FRAME_HEADER_BYTES: usize = 5;
const VALUE_CHARS_MAX: usize = 256;

static AUDIT_OPTION: LazyLock<Option<ExtensionDescriptor>> = LazyLock::new(|| {
    DECODED_DESCRIPTORS
        .as_ref()?
        .get_extension_by_name("dagmar.v1.audit")
});

/// Values by field name.
pub type AuditDetails = SortedMap<String, String>;

/// The type of a request that has audited fields.
pub struct AuditedRequest(MessageDescriptor);

impl AuditedRequest {
    pub fn of_method(path: &str) -> Option<AuditedRequest> {
        let request = json::find_method(path)?.input();
        has_audited_fields(&request).then_some(AuditedRequest(request))
    }

    /// None if the body is malformed.
    pub fn read_grpc(self, body: &Bytes) -> Option<AuditDetails> {
        let ([_is_compressed, length @ ..], after_header) =
            body.split_first_chunk::<FRAME_HEADER_BYTES>()?;
        let mut rest = after_header.get(..u32::from_be_bytes(*length) as usize)?;

        // Decode only audited fields: a dynamic message is several times larger than a typed one.
        let mut audited = Vec::new();
        while !rest.is_empty() {
            let field = take_field(&mut rest)?;
            if let Some(descriptor) = self.0.get_field(field.number)
                && is_audited(&descriptor)
            {
                audited.extend_from_slice(field.encoded);
            }
        }
        Some(details(&DynamicMessage::decode(self.0, &audited[..]).ok()?))
    }

    pub fn read_json(self, body: &[u8]) -> Option<AuditDetails> {
        Some(details(&json::parse_message(self.0, body).ok()?))
    }
}

fn is_audited(field: &FieldDescriptor) -> bool {
    AUDIT_OPTION
        .as_ref()
        .is_some_and(|option| field.options().has_extension(option))
}

fn has_audited_fields(message: &MessageDescriptor) -> bool {
    message.fields().any(|field| is_audited(&field))
}

/// The audited fields of a message. A nested message that has audited fields of its own contributes
/// only those, as `outer.inner`. Any other nested message is recorded whole.
fn details(message: &DynamicMessage) -> AuditDetails {
    let mut found = AuditDetails::new();
    for (field, value) in message.fields().filter(|(field, _)| is_audited(field)) {
        let name = field.name();
        if let Some(inner) = value.as_message()
            && has_audited_fields(&inner.descriptor())
        {
            for (key, detail) in details(inner) {
                found.insert(format!("{name}.{key}"), detail);
            }
        } else {
            found.insert(name.into(), shorten(text(&field, value), VALUE_CHARS_MAX));
        }
    }
    found
}

/// Formats a value. The caller shortens the text, so only the start of a long list is formatted.
fn text(field: &FieldDescriptor, value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Bytes(bytes) => bytes
            .iter()
            .take(VALUE_CHARS_MAX)
            .map(|byte| format!("{byte:02x}"))
            .collect(),
        Value::List(items) => items
            .iter()
            .take(VALUE_CHARS_MAX)
            .map(|element| text(field, element))
            .collect::<Vec<_>>()
            .join(","),
        Value::EnumNumber(number) => {
            let variant = field
                .kind()
                .as_enum()
                .and_then(|kind| kind.get_value(*number));
            variant.map_or_else(|| number.to_string(), |variant| variant.name().to_owned())
        }
        // Messages such as timestamps are strings in JSON, and are recorded without the quotes.
        Value::Message(message) => serde_json::to_string(message)
            .unwrap_or_default()
            .trim_matches('"')
            .to_owned(),
        scalar => scalar.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::v1;

    #[test]
    fn only_marked_fields_are_recorded() {
        let mark = v1::AdoptSteps {
            steps: vec!["load".into(), "check".into()],
            outputs: [("password".into(), "hunter2".into())].into(),
            reason: "private".into(),
        };
        let request = v1::RetryRunRequest {
            run_id: "etl-7".into(),
            latest: true,
            adopt: Some(mark),
            ..<_>::default()
        };
        let length = (request.encoded_len() as u32).to_be_bytes();
        let body = Bytes::from([&[0], &length[..], &request.encode_to_vec()].concat());
        let method = || AuditedRequest::of_method("/dagmar.v1.RunService/RetryRun").unwrap();
        assert_eq!(
            format!("{:?}", method().read_grpc(&body).unwrap()),
            r#"{"adopt.steps": "load,check", "latest": "true", "run_id": "etl-7"}"#
        );
        assert_eq!(method().read_grpc(&body.slice(..9)), None);
        assert_eq!(
            method().read_json(br#"{"runId": "etl-8"}"#).unwrap()["run_id"],
            "etl-8"
        );
        assert!(AuditedRequest::of_method("/dagmar.v1.AccessService/Join").is_none());
    }
}
