//! The JSON messages of the step channel, on which a running step calls tasks or yields items.
//!
//! [`RequestReader`] parses the lines that the step writes, which are untrusted.
//! [`progress_message`] encodes the leader's answer for the step.
//!
//! Values are sent as strings that contain their JSON, so that their texts stay exactly as they
//! are.

use std::io::{BufRead, BufReader, Read};

use dagmar_environment::task::secrets::masked_value;
use dagmar_supervisor::masks::Masks;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use dagmar_types::lease::{
    Call, CallDelivery, CallFailure, CallKey, CallOutcome, NamedValue, StepProgress, StepRequest,
};
use dagmar_types::limits::{STEP_REQUEST_BYTES_MAX, STEP_REQUESTS_BATCH_BYTES};
use dagmar_types::markers::markers_in;
use dagmar_types::step_path::format_step_path;
use dagmar_types::value::Value;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use thiserror::Error;

/// Returns the signature with which the step can fetch the data in a value.
pub type Sign = dyn Fn(&str) -> Digest + Send + Sync;

#[derive(Debug, Error)]
pub enum ChannelError {
    #[error("the connection has ended")]
    Disconnected,
    #[error("earlier requests are missing")]
    MissingRequests,
    #[error(
        "a call exceeds the limit of {} MiB; pass the result of one `map` instead of the results \
         of many calls",
        STEP_REQUEST_BYTES_MAX >> 20
    )]
    TooLong,
    #[error("a request is not valid: {0}")]
    InvalidJson(#[from] serde_json::Error),
    #[error("a request has a key that is not a SHA-256 hash")]
    InvalidKey,
    #[error("a value names a file that has not been stored")]
    UnstoredData,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum RequestLine {
    Define {
        definition: String,
        document: String,
    },
    Call(CallLine),
    Cancel(String),
    Raised {
        unwinding_call: Option<String>,
    },
    Yield(String),
    EndOfItems,
    Wait,
    Resume,
    CleanUp,
}

#[derive(Deserialize)]
struct CallLine {
    key: String,
    definition: String,
    arguments: SortedMap<String, String>,
    producers: Vec<String>,
    has_explicit_key: bool,
    repeats: Option<String>,
    ends_seen: u64,
    is_unwinding: bool,
}

/// Reads and checks requests, and masks the secrets in their values.
pub struct RequestReader<'a, R> {
    source: BufReader<R>,
    masks: Option<&'a Masks>,
    has_masked: bool,
}

impl<'a, R: Read> RequestReader<'a, R> {
    pub fn new(source: BufReader<R>, masks: Option<&'a Masks>) -> Self {
        RequestReader {
            source,
            masks,
            has_masked: false,
        }
    }

    pub fn has_masked(&self) -> bool {
        self.has_masked
    }

    /// Waits for a request, and adds those that have arrived with it.
    pub fn read_batch(&mut self) -> Result<Vec<StepRequest>, ChannelError> {
        let mut requests = Vec::new();
        let mut bytes = 0;
        loop {
            let line = self.read_line()?;
            let request = self.convert(line)?;
            // A value can grow when it is brought into its canonical form.
            if request.bytes() > STEP_REQUEST_BYTES_MAX {
                return Err(ChannelError::TooLong);
            }
            bytes += request.bytes();
            requests.push(request);

            let has_more = self.source.buffer().contains(&b'\n');
            if !has_more || bytes >= STEP_REQUESTS_BATCH_BYTES {
                return Ok(requests);
            }
        }
    }

    fn read_line(&mut self) -> Result<RequestLine, ChannelError> {
        let mut line = Vec::new();
        let mut limited = (&mut self.source).take(STEP_REQUEST_BYTES_MAX as u64);
        limited
            .read_until(b'\n', &mut line)
            .or(Err(ChannelError::Disconnected))?;
        if line.ends_with(b"\n") {
            Ok(serde_json::from_slice(&line)?)
        } else if line.len() == STEP_REQUEST_BYTES_MAX {
            Err(ChannelError::TooLong)
        } else {
            Err(ChannelError::Disconnected)
        }
    }

    fn convert(&mut self, line: RequestLine) -> Result<StepRequest, ChannelError> {
        Ok(match line {
            RequestLine::Define {
                definition,
                document,
            } => StepRequest::Define {
                definition: parse_digest(&definition)?,
                document: self.parse_value(&document)?,
            },
            RequestLine::Call(call) => StepRequest::Call(self.convert_call(call)?),
            RequestLine::Cancel(key) => StepRequest::Cancel(CallKey(parse_digest(&key)?)),
            RequestLine::Raised { unwinding_call } => {
                let key = unwinding_call.as_deref().map(parse_digest).transpose()?;
                StepRequest::Raised {
                    unwinding_call: key.map(CallKey),
                }
            }
            RequestLine::Yield(item) => StepRequest::Yield(self.parse_value(&item)?),
            RequestLine::EndOfItems => StepRequest::EndOfItems,
            RequestLine::Wait => StepRequest::Wait,
            RequestLine::Resume => StepRequest::Resume,
            RequestLine::CleanUp => StepRequest::CleanUp {
                has_timed_out: false,
            },
        })
    }

    fn convert_call(&mut self, call: CallLine) -> Result<Call, ChannelError> {
        let mut arguments = Vec::new();
        for (name, json) in call.arguments {
            arguments.push(NamedValue {
                name: name.into(),
                value: self.parse_value(&json)?,
            });
        }
        let producers = call
            .producers
            .iter()
            .map(|key| parse_digest(key).map(CallKey));
        let repeats = call.repeats.as_deref().map(parse_digest).transpose()?;
        Ok(Call {
            key: CallKey(parse_digest(&call.key)?),
            definition: parse_digest(&call.definition)?,
            arguments,
            producers: producers.collect::<Result<_, _>>()?,
            has_explicit_key: call.has_explicit_key,
            repeats: repeats.map(CallKey),
            ends_seen: call.ends_seen,
            is_unwinding: call.is_unwinding,
        })
    }

    fn parse_value(&mut self, json: &str) -> Result<Value, ChannelError> {
        let value = Value::parse(json)?;
        // The step that receives such a value would take it for a path on its own host.
        if !markers_in(&value).is_empty() {
            return Err(ChannelError::UnstoredData);
        }
        let masked = self.masks.and_then(|masks| masked_value(masks, &value));
        self.has_masked |= masked.is_some();
        Ok(masked.unwrap_or(value))
    }
}

fn parse_digest(text: &str) -> Result<Digest, ChannelError> {
    Digest::from_hex(text).ok_or(ChannelError::InvalidKey)
}

pub fn progress_message(progress: &StepProgress, has_secret: bool, sign: &Sign) -> Json {
    let deliveries: Vec<Json> = progress
        .deliveries
        .iter()
        .map(|delivery| delivery_message(delivery, sign))
        .collect();
    json!({
        "accepted": progress.accepted,
        "yield_limit": progress.yield_limit,
        "may_clean_up": progress.may_clean_up,
        "deliveries": deliveries,
        "next_delivery": progress.next_delivery,
        "delivery_end": progress.delivery_end,
        "has_secret": has_secret,
    })
}

fn delivery_message(delivery: &CallDelivery, sign: &Sign) -> Json {
    let mut message = match &delivery.outcome {
        CallOutcome::Succeeded(values) => success_message(values, sign),
        CallOutcome::Failed(failure) => failure_message("failed", failure),
        CallOutcome::Unknown(failure) => failure_message("unknown", failure),
        CallOutcome::Cancelled => json!({ "status": "cancelled" }),
        CallOutcome::Expected => json!({ "status": "expected" }),
    };
    message["number"] = json!(delivery.number);
    message["key"] = json!(delivery.key.0.to_string());
    message
}

fn success_message(values: &[NamedValue], sign: &Sign) -> Json {
    let mut signed = Vec::new();
    for NamedValue { name, value } in values {
        let text = value.raw_json();
        signed.push(json!({ "name": &**name, "text": text, "signature": sign(text).to_string() }));
    }
    json!({ "status": "succeeded", "values": signed })
}

fn failure_message(status: &str, failure: &CallFailure) -> Json {
    json!({
        "status": status,
        "step": format_step_path(&failure.step),
        "reason": &*failure.reason,
        "last_lines": &*failure.last_lines,
        "exception": failure.exception.as_deref().unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<StepRequest>, ChannelError> {
        RequestReader::new(BufReader::new(text.as_bytes()), None).read_batch()
    }

    #[test]
    fn a_batch_does_not_wait_for_an_incomplete_line() {
        let requests = read("{\"yield\": \"[1,2]\"}\n\"wait\"\n\"res").unwrap();
        let item = StepRequest::Yield(Value::from_raw_json("[1, 2]"));
        assert_eq!(requests, [item, StepRequest::Wait]);
    }

    #[test]
    fn endless_lines_and_paths_of_the_host_are_refused() {
        let endless = "x".repeat(STEP_REQUEST_BYTES_MAX + 1);
        assert!(matches!(read(&endless), Err(ChannelError::TooLong)));

        let path = json!({ "yield": r#"{"dagmar_path":"/etc/passwd"}"# });
        assert!(matches!(
            read(&format!("{path}\n")),
            Err(ChannelError::UnstoredData)
        ));
    }
}
