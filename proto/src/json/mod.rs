//! JSON over HTTP for every method: transcodes requests to gRPC calls, and responses back.
//!
//! For example, a POST of `{}` to `/dagmar.v1.RunService/ListRuns` is parsed with the method's
//! descriptor and passed to the gRPC service in this process. No method has a JSON handler of its
//! own.

mod openapi;
mod value;

use bytes::Bytes;
use dagmar_types::error::{Code, Error, sanitize};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, StreamBody};
pub use openapi::comment;
use prost_reflect::{DynamicMessage, MethodDescriptor, SerializeOptions};
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;
pub(crate) use value::parse_message;

use crate::DECODED_DESCRIPTORS;
use crate::convert::{from_status, to_status};
use crate::transport::{self, RpcClient};

const JSON: &str = "application/json";
const GRPC: &str = "application/grpc";
/// The content type of streamed responses, with one message per line.
const NDJSON: &str = "application/x-ndjson";
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The OpenAPI document, for client generators.
pub fn openapi() -> serde_json::Value {
    DECODED_DESCRIPTORS
        .as_ref()
        .map(openapi::describe)
        .unwrap_or_default()
}

/// Whether a request is a JSON call: any POST that is not gRPC.
pub fn is_call<B>(request: &Request<B>) -> bool {
    request.method() == Method::POST && !has_content_type(request.headers(), GRPC)
}

fn has_content_type(headers: &HeaderMap, content_type: &str) -> bool {
    let actual = headers.get(CONTENT_TYPE);
    actual.is_some_and(|actual| actual.as_bytes().starts_with(content_type.as_bytes()))
}

/// Makes the call that a request describes, and responds in JSON. The service sees the request's
/// extensions, but none of its headers. The caller must limit the size of the body, and its
/// [footprint](crate::footprint::transcoding_footprint).
pub async fn transcode(request: Request<Body>, client: RpcClient) -> Response<Body> {
    call(request, client)
        .await
        .unwrap_or_else(|status| error_response(&from_status(&status)))
}

pub fn error_response(error: &Error) -> Response<Body> {
    let status = match to_status(error).code() {
        tonic::Code::InvalidArgument => StatusCode::BAD_REQUEST,
        tonic::Code::PermissionDenied => StatusCode::FORBIDDEN,
        tonic::Code::NotFound | tonic::Code::Unimplemented => StatusCode::NOT_FOUND,
        tonic::Code::AlreadyExists | tonic::Code::FailedPrecondition => StatusCode::CONFLICT,
        tonic::Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        tonic::Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };

    let mut response = respond(
        JSON,
        Body::new(Full::from(format!("{}\n", error.to_json()))),
    );
    *response.status_mut() = status;
    response
}

fn respond(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

async fn call(request: Request<Body>, client: RpcClient) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    let method = find_method(path).ok_or_else(|| {
        to_status(&Error::new(
            Code::Newer,
            format!("unknown method {}", sanitize(path)),
        ))
    })?;

    let message = read_message(&method, &head.headers, body)
        .await
        .map_err(|error| to_status(&error))?;
    let mut request = tonic::Request::new(message);
    *request.extensions_mut() = head.extensions;

    let path_and_query = head
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| http::uri::PathAndQuery::from_static("/"));
    // A unary response is a stream of one message on the wire, so this serves both kinds.
    let response = client
        .max_decoding_message_size(RESPONSE_BYTES_MAX)
        .call_streaming(path_and_query, transport::client::encode_one(request))
        .await?;
    let output = method.output();
    let mut messages = response.into_inner().map(move |bytes| {
        DynamicMessage::decode(output.clone(), bytes?).map_err(transport::decode_error)
    });
    if method.is_server_streaming() {
        let lines = messages.map(|message| {
            let line = match message {
                Ok(message) => json_line(&message),
                // The HTTP status has been sent by now, so the error goes into the body.
                Err(status) => error_line(&status),
            };
            Ok::<_, Status>(http_body::Frame::data(Bytes::from(line)))
        });
        return Ok(respond(NDJSON, Body::new(StreamBody::new(lines))));
    }

    match messages.try_next().await? {
        Some(message) => Ok(respond(JSON, Body::new(Full::from(json_line(&message))))),
        None => Err(Status::internal("the method returned no response")),
    }
}

/// Reads the JSON body of a call as the request message of its method.
async fn read_message(
    method: &MethodDescriptor,
    headers: &HeaderMap,
    body: Body,
) -> Result<DynamicMessage, Error> {
    let usage_error = |message: String| Error::new(Code::Usage, message);
    // Prevents CSRF: browsers send other content types cross-origin without a preflight.
    if !has_content_type(headers, JSON) {
        let error = usage_error(format!("the content type must be {JSON}"));
        return Err(error.with_help(format!("curl -H 'content-type: {JSON}'")));
    }

    let body = body
        .collect()
        .await
        .map_err(|error| usage_error(format!("cannot read the request: {error}")))?;
    parse_message(method.input(), &body.to_bytes()).map_err(|error| {
        usage_error(format!(
            "the request is not a valid {} in JSON: {error}",
            method.input().name()
        ))
    })
}

/// Finds the method at a path such as `/dagmar.v1.RunService/ListRuns`.
pub(crate) fn find_method(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = DECODED_DESCRIPTORS.as_ref()?.get_service_by_name(service)?;
    // Client-streaming methods are left out, because browsers and scripts cannot send a stream.
    service
        .methods()
        .find(|method| method.name() == name && !method.is_client_streaming())
}

/// One line of JSON. The standard mapping writes 64-bit integers as strings. Here they stay
/// numbers, because ours are small enough for JavaScript.
fn json_line(message: &DynamicMessage) -> Vec<u8> {
    let options = SerializeOptions::new().stringify_64_bit_integers(false);
    let mut line = Vec::new();
    let written =
        message.serialize_with_options(&mut serde_json::Serializer::new(&mut line), &options);
    if let Err(error) = written {
        line = error_line(&Status::internal(error.to_string()));
    } else {
        line.push(b'\n');
    }
    line
}

/// The last line of a stream that fails.
fn error_line(status: &Status) -> Vec<u8> {
    let error = from_status(status).to_json();
    format!("{}\n", serde_json::json!({ "error": error })).into_bytes()
}

#[cfg(test)]
mod tests;
