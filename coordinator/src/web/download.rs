//! `GET /artifacts/RUN/PATH?step=STEP`: one file, with ranges and conditional requests (RFC 9110).
//!
//! The handler is a client of the gRPC methods next to it. So it works wherever they do: on a
//! follower, in a directory, and behind the proxy of `dagmar ui`.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use dagmar_api::artifacts::{path_from_wire, path_to_wire, stored_content};
use dagmar_common::error::{Code, Error};
use dagmar_proto::convert::from_status;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::{json, v1};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_stream::StreamExt as _;

const PREFIX: &str = "/artifacts/";

/// Anybody who can submit a run controls the content, so a browser must never interpret it.
const FIXED_HEADERS: [(header::HeaderName, &str); 5] = [
    (header::CONTENT_TYPE, "application/octet-stream"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"),
    // A later step or a retry can put other content at the same path.
    (header::CACHE_CONTROL, "private, no-cache"),
    (header::ACCEPT_RANGES, "bytes"),
];

pub fn is_download(path: &str) -> bool {
    path.starts_with(PREFIX)
}

pub(super) fn routes(methods: Router) -> Router {
    Router::new().route(&format!("{PREFIX}{{*path}}"), get(handle)).with_state(methods)
}

async fn handle(State(methods): State<Router>, request: Request) -> Response {
    let response = respond(RunServiceClient::new(methods), request.into_parts().0).await;
    response.unwrap_or_else(|error| json::error_response(&error).map(Body::new))
}

async fn respond(mut runs: RunServiceClient<Router>, request: Parts) -> Result<Response, Error> {
    let selector = Some(parse_selector(&request.uri));
    let lookup = call(&request, v1::GetArtifactRequest { selector: selector.clone() });
    let found = runs.get_artifact(lookup).await.map_err(|status| from_status(&status))?;
    let artifact = found.into_inner().artifact.unwrap_or_default();
    let content = stored_content(&artifact)?;
    let (tag, size) = (format!("\"{}\"", content.hash), content.size);
    let name = path_from_wire(&artifact.path, &artifact.raw_path).file_name().unwrap_or_default();
    let headers = [(header::ETAG, tag.clone()), (header::CONTENT_DISPOSITION, disposition(name))];

    let (status, range, content_range) = match select(&request.headers, &tag, size) {
        Selected::Whole => (StatusCode::OK, 0..size, None),
        Selected::Part(range) => {
            let text = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            (StatusCode::PARTIAL_CONTENT, range, Some([(header::CONTENT_RANGE, text)]))
        }
        Selected::NotModified => {
            return Ok((StatusCode::NOT_MODIFIED, FIXED_HEADERS, headers).into_response());
        }
        Selected::Unsatisfiable => {
            let range = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, range).into_response());
        }
    };
    let length = range.end - range.start;
    let mut body = Body::empty();
    if request.method == Method::GET {
        let read = v1::ReadArtifactRequest { selector, offset: range.start, length: Some(length) };
        let chunks = runs.read_artifact(call(&request, read)).await;
        let mut chunks = chunks.map_err(|status| from_status(&status))?.into_inner();
        let first = chunks.message().await.map_err(|it| from_status(&it))?.unwrap_or_default();
        if first.artifact.as_ref().is_none_or(|read| read.sha256 != artifact.sha256) {
            let message = format!("a step has just replaced `{}`", artifact.path);
            return Err(Error::new(Code::Busy, message).with_help("repeat the request"));
        }
        let chunks = tokio_stream::once(Ok(first)).chain(chunks);
        body = Body::from_stream(chunks.map(|chunk| chunk.map(|chunk| chunk.data)));
    }
    let length = [(header::CONTENT_LENGTH, length.to_string())];
    Ok((status, FIXED_HEADERS, headers, content_range, length, body).into_response())
}

/// A call on behalf of the request's caller.
fn call<M>(request: &Parts, message: M) -> tonic::Request<M> {
    let mut call = tonic::Request::new(message);
    *call.extensions_mut() = request.extensions.clone();
    call
}

fn parse_selector(uri: &Uri) -> v1::ArtifactSelector {
    let rest = uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let (run, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path: Vec<u8> = percent_decode_str(path).collect();
    let (path, raw_path) = path_to_wire(Path::new(OsStr::from_bytes(&path)));
    let mut parameters = uri.query().unwrap_or_default().split('&');
    let step = parameters.find_map(|it| it.strip_prefix("step=")).unwrap_or_default();
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let step = decode(&step.replace('+', " "));
    v1::ArtifactSelector { run_id: decode(run), step, path, raw_path }
}

/// The name in ASCII for simple clients, and in UTF-8 (RFC 6266).
fn disposition(name: &OsStr) -> String {
    let name = name.to_string_lossy();
    let is_safe = |it: char| it.is_ascii_alphanumeric() || " .-_+=,()[]".contains(it);
    let ascii = name.replace(|it| !is_safe(it), "_");
    if ascii == name {
        return format!("attachment; filename=\"{ascii}\"");
    }
    let encoded = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{encoded}")
}

#[derive(Debug, PartialEq, Eq)]
enum Selected {
    Whole,
    Part(Range<u64>),
    NotModified,
    Unsatisfiable,
}

fn select(headers: &HeaderMap, tag: &str, size: u64) -> Selected {
    let lists = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|it| it.to_str().ok());
    let mut known = lists.flat_map(|list| list.split(',')).map(str::trim);
    if known.any(|known| known == "*" || known.trim_start_matches("W/") == tag) {
        return Selected::NotModified;
    }
    let is_current = headers.get(header::IF_RANGE).is_none_or(|known| known == tag);
    let range = headers.get(header::RANGE).filter(|_| is_current);
    match range.and_then(|range| parse_range(range.to_str().ok()?, size)) {
        None => Selected::Whole,
        Some(range) if range.is_empty() => Selected::Unsatisfiable,
        Some(range) => Selected::Part(range),
    }
}

/// The part of a single range that is inside the file. A server may ignore any other header.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let (first, last) = header.strip_prefix("bytes=")?.trim().split_once('-')?;
    if first.is_empty() {
        return Some(size.saturating_sub(last.parse().ok()?)..size);
    }
    let first: u64 = first.parse().ok()?;
    let last = if last.is_empty() { u64::MAX } else { last.parse().ok()? };
    (first <= last).then(|| first..last.saturating_add(1).min(size))
}

#[cfg(test)]
mod tests {
    use super::Selected::{NotModified, Part, Unsatisfiable, Whole};
    use super::*;

    #[test]
    fn ranges_and_conditions_select_a_part_of_ten_bytes() {
        let check = |headers: &[(&str, &str)]| {
            let parse = |(name, value): &(&str, &str)| {
                (name.parse::<header::HeaderName>().unwrap(), value.parse().unwrap())
            };
            select(&headers.iter().map(parse).collect(), "\"a\"", 10)
        };
        for (range, expected) in [
            ("bytes=2-4", Part(2..5)),
            ("bytes=2-", Part(2..10)),
            ("bytes=9-99", Part(9..10)),
            ("bytes=-3", Part(7..10)),
            ("bytes=-99", Part(0..10)),
            ("bytes=10-", Unsatisfiable),
            ("bytes=-0", Unsatisfiable),
            ("bytes=4-2", Whole),
            ("bytes=0-1,4-5", Whole),
            ("lines=0-1", Whole),
        ] {
            assert_eq!(check(&[("range", range)]), expected, "{range}");
        }
        assert_eq!(check(&[("range", "bytes=2-"), ("if-range", "\"a\"")]), Part(2..10));
        assert_eq!(check(&[("range", "bytes=2-"), ("if-range", "W/\"a\"")]), Whole);
        assert_eq!(check(&[("if-none-match", "\"b\", W/\"a\"")]), NotModified);
        assert_eq!(check(&[("if-none-match", "\"b\"")]), Whole);
    }

    #[test]
    fn a_name_cannot_break_out_of_its_header() {
        let expected = "attachment; filename=\"____\"; filename*=UTF-8''%C3%A9%22%0D%0A";
        assert_eq!(disposition(OsStr::new("é\"\r\n")), expected);
    }
}
