//! Conversion of errors to gRPC statuses: a standard code, our message, and the complete error in
//! the details.

use dagmar_types::error::{Code, Error};
use prost::Message;
use tonic::Status;

use super::MalformedMessage;
use crate::v1;

const ERROR_URL: &str = "type.googleapis.com/dagmar.v1.Error";

/// The location and the details in a status message. Many clients accept only 8 KiB of trailers,
/// which have the message twice and the complete error besides.
const EXPLANATION_BYTES_MAX: usize = 400;

/// `google.rpc.Status`, in which clients of every language find error details.
#[derive(Clone, PartialEq, Message)]
struct RichStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

impl From<&Error> for v1::Error {
    fn from(error: &Error) -> Self {
        v1::Error {
            code: error.code.number().into(),
            reason: error.code.reason().to_owned(),
            message: error.message.clone(),
            location: error.location.clone(),
            details: error.details.clone(),
            help: error.help.clone(),
        }
    }
}

/// For a request. A client has its own error for a malformed response.
impl From<MalformedMessage> for Error {
    fn from(malformed: MalformedMessage) -> Error {
        let error = Error::new(Code::Usage, malformed.to_string());
        match malformed.0 {
            "request_id" => error
                .with_detail("the request id is an idempotency key of 16 random bytes")
                .with_help("head -c 16 /dev/urandom | base64    generates a `requestId` for JSON"),
            _ => error,
        }
    }
}

pub fn to_status(error: &Error) -> Status {
    let code = grpc_code(error.code);
    let detail = prost_types::Any {
        type_url: ERROR_URL.to_owned(),
        value: v1::Error::from(error).encode_to_vec(),
    };
    let message = status_message(error);
    let rich = RichStatus {
        code: code as i32,
        message: message.clone(),
        details: vec![detail],
    };
    Status::with_details(code, message, rich.encode_to_vec().into())
}

/// Most clients show only this text, so it includes the location and the causes.
fn status_message(error: &Error) -> String {
    let mut explanation = String::new();
    if !error.location.is_empty() {
        explanation += &format!(" ({})", error.location);
    }
    if !error.details.is_empty() {
        explanation += &format!(": {}", error.details.join("; "));
    }
    if explanation.len() > EXPLANATION_BYTES_MAX {
        explanation.truncate(explanation.floor_char_boundary(EXPLANATION_BYTES_MAX));
        explanation.push('…');
    }
    format!("{}{explanation}", error.message)
}

/// Whether the connection broke. An error from the server always has details.
pub fn is_transport_error(status: &Status) -> bool {
    use tonic::Code::{Cancelled, Internal, Unavailable, Unknown};
    let has_transport_code = matches!(status.code(), Cancelled | Internal | Unavailable | Unknown);
    has_transport_code && status.details().is_empty()
}

/// Extracts the error from a status, or builds one from its code and message.
pub fn from_status(status: &Status) -> Error {
    if let Some(message) = embedded_error(status) {
        return message.into();
    }
    // The status is not ours: it comes from the transport, a proxy or tonic itself.
    let code = match status.code() {
        _ if is_transport_error(status) => Code::Unreachable,
        tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => Code::Forbidden,
        tonic::Code::NotFound => Code::NotFound,
        tonic::Code::Unimplemented => Code::Newer,
        tonic::Code::InvalidArgument => Code::Usage,
        _ => Code::Internal,
    };
    Error::new(code, status.message())
}

fn embedded_error(status: &Status) -> Option<v1::Error> {
    let rich = RichStatus::decode(status.details()).ok()?;
    let detail = rich
        .details
        .into_iter()
        .find(|detail| detail.type_url == ERROR_URL)?;
    v1::Error::decode(&*detail.value).ok()
}

impl From<v1::Error> for Error {
    fn from(message: v1::Error) -> Self {
        let code = u16::try_from(message.code).ok().and_then(Code::from_number);
        Error {
            // A newer server may send a code that this build does not know.
            code: code.unwrap_or(Code::Internal),
            message: message.message,
            location: message.location,
            details: message.details,
            help: message.help,
            source: Default::default(),
        }
    }
}

fn grpc_code(code: Code) -> tonic::Code {
    match code {
        Code::NoPipelineFile
        | Code::Usage
        | Code::BadPipeline
        | Code::BadGraph
        | Code::BadProject
        | Code::BadRunId
        | Code::Ambiguous => tonic::Code::InvalidArgument,
        Code::RunIdTaken | Code::RequestReused => tonic::Code::AlreadyExists,
        Code::RunEnded
        | Code::Interrupted
        | Code::StillRunning
        | Code::NothingToRetry
        | Code::FilesMissing
        | Code::Invalidated
        | Code::Older => tonic::Code::FailedPrecondition,
        Code::Busy | Code::NamespaceFull => tonic::Code::ResourceExhausted,
        Code::Forbidden => tonic::Code::PermissionDenied,
        Code::Unreachable | Code::StoreUnavailable => tonic::Code::Unavailable,
        Code::NotFound => tonic::Code::NotFound,
        Code::Damaged | Code::Storage => tonic::Code::DataLoss,
        Code::Newer => tonic::Code::Unimplemented,
        Code::Internal => tonic::Code::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_round_trips() {
        for code in Code::ALL {
            let error = Error::new(code, "no run \"etl-20\"")
                .at("etl-20")
                .with_detail("looked in .dagmar")
                .with_help("dagmar ls");
            assert_eq!(from_status(&to_status(&error)), error);
        }
    }

    #[test]
    fn the_status_message_has_the_start_of_the_reasons() {
        let error = Error::new(Code::BadGraph, "the graph is invalid").with_detail("a cycle");
        assert_eq!(to_status(&error).message(), "the graph is invalid: a cycle");

        let long = error.at("p.yaml:1:2").with_detail("é".repeat(1_000));
        let expected = format!(
            "the graph is invalid (p.yaml:1:2): a cycle; {}…",
            "é".repeat(188)
        );
        assert_eq!(to_status(&long).message(), expected);
    }

    #[test]
    fn a_foreign_status_converts_to_an_error() {
        let error = from_status(&Status::unavailable("gone"));
        assert_eq!(error, Error::new(Code::Unreachable, "gone"));
        // What tonic reports when a server dies during a call.
        let error = from_status(&Status::unknown("transport error"));
        assert_eq!(error.code, Code::Unreachable);
    }
}
