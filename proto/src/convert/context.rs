//! Strict decoding of the run context that a client submits.
//!
//! The context holds the settings of a run that are not in its pipeline, such as where its
//! results are sent.

use dagmar_types::context::{InvalidContext, RunContext};
use dagmar_types::limits::RUN_CONTEXT_BYTES_MAX;
use prost_reflect::{Kind, MessageDescriptor};

use crate::wire::take_field;

const RUN_CONTEXT_TYPE: &str = "dagmar.v1.RunContext";

/// Decodes and validates `SubmitRunRequest.context`. Unlike other messages it may have no unknown
/// fields, since the run would silently ignore a part of its configuration.
pub fn submitted_context(bytes: &[u8]) -> Result<RunContext, InvalidContext> {
    if bytes.len() > RUN_CONTEXT_BYTES_MAX {
        return Err(InvalidContext::TooLarge(bytes.len()));
    }
    let context = RunContext::from_bytes(bytes)?;
    let descriptor = crate::DECODED_DESCRIPTORS
        .as_ref()
        .and_then(|descriptors| descriptors.get_message_by_name(RUN_CONTEXT_TYPE));
    if let Some(descriptor) = descriptor {
        reject_unknown_fields(&descriptor, bytes)?;
    }
    context.validate()?;
    Ok(context)
}

/// The message must have been decoded before, because a malformed field silently ends this check.
fn reject_unknown_fields(
    message: &MessageDescriptor,
    mut rest: &[u8],
) -> Result<(), InvalidContext> {
    while let Some(field) = take_field(&mut rest) {
        let Some(descriptor) = message.get_field(field.number) else {
            return Err(InvalidContext::UnknownField {
                message: message.name().to_owned(),
                number: field.number,
            });
        };
        if let Kind::Message(inner) = descriptor.kind() {
            reject_unknown_fields(&inner, field.content)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dagmar_types::context::CodeIdentity;
    use dagmar_types::ids::Digest;
    use dagmar_types::time::WallTime;
    use prost_reflect::DynamicMessage;

    use super::*;

    #[test]
    fn hand_written_encodings_match_the_schema() {
        let identity = CodeIdentity {
            since: WallTime(1_500_000),
            url: "url".to_owned(),
            message: "message".to_owned(),
            snapshot: Some(Digest([0; 32])),
            is_change: true,
            ..CodeIdentity::from_worker("git", "commit")
        };
        let context = RunContext {
            code_snapshot: Some(Digest([0; 32])),
            code_identities: vec![identity],
            ..RunContext::default()
        };
        assert_eq!(submitted_context(&context.to_bytes()).unwrap(), context);

        let descriptor = crate::DECODED_DESCRIPTORS
            .as_ref()
            .unwrap()
            .get_message_by_name(RUN_CONTEXT_TYPE)
            .unwrap();
        let message = DynamicMessage::decode(descriptor, context.to_bytes()).unwrap();
        let expected = serde_json::json!({
            "codeSnapshot": {"sha256": format!("{}=", "A".repeat(43))},
            "codeIdentities": [{
                "since": "1970-01-01T00:00:01.500Z", "identifier": "commit", "kind": "git",
                "dependable": true, "url": "url", "message": "message", "isChange": true,
                "snapshot": {"sha256": format!("{}=", "A".repeat(43))},
            }],
        });
        assert_eq!(serde_json::to_value(&message).unwrap(), expected);
    }

    #[test]
    fn unknown_fields_are_rejected_at_any_depth() {
        let error_for = |bytes: &[u8]| submitted_context(bytes).unwrap_err().to_string();
        assert_eq!(
            error_for(b"\x98\x06\x01"),
            "RunContext has no field number 99"
        );
        assert_eq!(
            error_for(b"\x0a\x02\x48\x01"),
            "Submitter has no field number 9"
        );
    }
}
