//! `GET /artifacts/RUN/PATH?step=STEP`: one file, with ranges and conditional requests (RFC 9110).
//! Signed URLs are served in the same way.
//!
//! The handler is a client of the gRPC methods in the same router. It works wherever they do: on a
//! follower, in a directory, and behind the proxy of `dagmar ui`.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use dagmar_access::auth::signed_url::{self, ArtifactGrant, UrlSigner};
use dagmar_api::artifacts::{path_from_wire, path_to_wire, stored_content};
use dagmar_daemon::clock;
use dagmar_proto::convert::from_status;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::{json, v1};
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::{NAMESPACE_HEADER, Namespace};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_stream::StreamExt as _;

const PREFIX: &str = "/artifacts/";

const FIXED_HEADERS: [(header::HeaderName, &str); 4] = [
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    // A later step or a retry can put other content at the same path.
    (header::CACHE_CONTROL, "private, no-cache"),
    (header::ACCEPT_RANGES, "bytes"),
];

/// Anybody who can submit a run controls the content, so by default a browser only saves it.
const ATTACHMENT_POLICY: &str = "sandbox; default-src 'none'";
/// Lets self-contained reports run, in an origin of their own and without the network. The sandbox
/// is part of the response, so it also applies outside of the web UI's frame.
const INLINE_POLICY: &str = "sandbox allow-scripts; default-src 'none'; \
    script-src 'unsafe-inline' 'unsafe-eval' data: blob:; style-src 'unsafe-inline' data: blob:; \
    img-src data: blob:; font-src data: blob:; media-src data: blob:; worker-src data: blob:; \
    form-action 'none'; base-uri 'none'; frame-ancestors 'self'";

pub fn is_download(path: &str) -> bool {
    path.starts_with(PREFIX)
}

pub(super) fn routes(methods: Router, signer: UrlSigner) -> Router {
    let routes = Router::new()
        .route(&format!("{PREFIX}{{*path}}"), get(handle))
        .route(&format!("{}{{*path}}", signed_url::PREFIX), get(handle));
    routes.with_state((methods, signer))
}

async fn handle(
    State((methods, signer)): State<(Router, UrlSigner)>,
    request: Request,
) -> Response {
    let (request, _) = request.into_parts();
    let response = respond(RunServiceClient::new(methods), signer, request).await;
    response.unwrap_or_else(|error| json::error_response(&error).map(Body::new))
}

/// The file that a URL asks for.
struct Download {
    selector: Option<v1::ArtifactSelector>,
    /// The content for which the URL was signed, if it is a signed one.
    signed_hash: Option<String>,
    inline: bool,
}

impl Download {
    fn from_uri(uri: &Uri, signer: &UrlSigner) -> Result<Download, Error> {
        // A path outside `/artifacts/` has come through the other route, that of signed URLs.
        if is_download(uri.path()) {
            return Ok(Download {
                selector: Some(parse_selector(uri)),
                signed_hash: None,
                inline: false,
            });
        }

        let ArtifactGrant {
            selector,
            sha256,
            inline,
            ..
        } = signer.verify(uri, clock::wall())?;
        Ok(Download {
            selector,
            signed_hash: Some(sha256),
            inline,
        })
    }
}

async fn respond(
    mut runs: RunServiceClient,
    signer: UrlSigner,
    request: Parts,
) -> Result<Response, Error> {
    let download = Download::from_uri(&request.uri, &signer)?;
    let lookup = v1::GetArtifactRequest {
        selector: download.selector.clone(),
    };
    let found = runs
        .get_artifact(on_behalf_of(&request.extensions, lookup))
        .await
        .map_err(|status| from_status(&status))?;
    let artifact = found.into_inner().artifact.unwrap_or_default();
    let content = stored_content(&artifact)?;
    if download
        .signed_hash
        .is_some_and(|hash| hash != artifact.sha256)
    {
        let message = format!("`{}` has changed since this URL was created", artifact.path);
        return Err(
            Error::new(Code::NotFound, message).with_help("open the file in the web UI again")
        );
    }

    let tag = format!("\"{}\"", content.hash);
    let size = content.size;
    let headers = content_headers(file_name(&artifact), &tag, download.inline);
    let (status, range, content_range) = match select(&request.headers, &tag, size) {
        Selected::Whole => (StatusCode::OK, 0..size, None),
        Selected::Part(range) => {
            let text = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            let content_range = [(header::CONTENT_RANGE, text)];
            (StatusCode::PARTIAL_CONTENT, range, Some(content_range))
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
    let body = if request.method == Method::GET {
        let read = v1::ReadArtifactRequest {
            selector: download.selector,
            offset: range.start,
            length: Some(length),
        };
        read_body(
            &mut runs,
            on_behalf_of(&request.extensions, read),
            &artifact,
        )
        .await?
    } else {
        Body::empty()
    };
    let length = [(header::CONTENT_LENGTH, length.to_string())];
    Ok((status, FIXED_HEADERS, headers, content_range, length, body).into_response())
}

fn content_headers(name: &OsStr, tag: &str, inline: bool) -> [(header::HeaderName, String); 4] {
    let (kind, content_type, policy) = match inline_type(name) {
        Some(content_type) if inline => ("inline", content_type, INLINE_POLICY),
        _ => ("attachment", "application/octet-stream", ATTACHMENT_POLICY),
    };
    let disposition = format!("{kind}; {}", name_parameters(name));
    [
        (header::ETAG, tag.to_owned()),
        (header::CONTENT_TYPE, content_type.to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_SECURITY_POLICY, policy.to_owned()),
    ]
}

/// Streams the content, unless it is no longer that of `artifact`.
async fn read_body(
    runs: &mut RunServiceClient,
    read: tonic::Request<v1::ReadArtifactRequest>,
    artifact: &v1::Artifact,
) -> Result<Body, Error> {
    let response = runs.read_artifact(read).await;
    let mut chunks = response
        .map_err(|status| from_status(&status))?
        .into_inner();
    let first = chunks
        .message()
        .await
        .map_err(|status| from_status(&status))?
        .unwrap_or_default();
    // The headers come from an earlier lookup, and would not describe a replaced file.
    if first
        .artifact
        .as_ref()
        .is_none_or(|read| read.sha256 != artifact.sha256)
    {
        let message = format!("a step has just replaced `{}`", artifact.path);
        return Err(Error::new(Code::Busy, message).with_help("repeat the request"));
    }

    let chunks = tokio_stream::once(Ok(first)).chain(chunks);
    let data = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
    Ok(Body::from_stream(data))
}

pub(super) fn file_name(artifact: &v1::Artifact) -> &OsStr {
    path_from_wire(&artifact.path, &artifact.raw_path)
        .file_name()
        .unwrap_or_default()
}

/// The content type of a file that a browser may display.
fn inline_type(name: &OsStr) -> Option<&'static str> {
    let extension = Path::new(name).extension()?.to_str()?.to_ascii_lowercase();
    let content_type = match extension.as_str() {
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "avif" => "image/avif",
        "svg" => "image/svg+xml",
        "html" | "htm" => "text/html; charset=utf-8",
        _ => return None,
    };
    Some(content_type)
}

/// Builds a gRPC request with the extensions of an incoming request, which hold its authenticated
/// caller and its namespace.
pub(super) fn on_behalf_of<M>(extensions: &Extensions, message: M) -> tonic::Request<M> {
    let mut call = tonic::Request::new(message);
    *call.extensions_mut() = extensions.clone();
    // Behind `dagmar ui`, the call goes over the network, where only headers travel.
    if let Some(name) = extensions
        .get::<Namespace>()
        .and_then(|namespace| namespace.as_str().parse().ok())
    {
        call.metadata_mut().insert(NAMESPACE_HEADER, name);
    }
    call
}

fn parse_selector(uri: &Uri) -> v1::ArtifactSelector {
    let rest = uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let (run, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path: Vec<u8> = percent_decode_str(path).collect();
    let (path, raw_path) = path_to_wire(Path::new(OsStr::from_bytes(&path)));
    let mut parameters = uri.query().unwrap_or_default().split('&');
    let step = parameters
        .find_map(|parameter| parameter.strip_prefix("step="))
        .unwrap_or_default();
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let step = decode(&step.replace('+', " "));
    v1::ArtifactSelector {
        run_id: decode(run),
        step,
        path,
        raw_path,
    }
}

/// The name in ASCII for simple clients, and in UTF-8 (RFC 6266).
fn name_parameters(name: &OsStr) -> String {
    let name = name.to_string_lossy();
    let is_safe =
        |character: char| character.is_ascii_alphanumeric() || " .-_+=,()[]".contains(character);
    let ascii = name.replace(|character| !is_safe(character), "_");
    if ascii == name {
        return format!("filename=\"{ascii}\"");
    }
    let encoded = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    format!("filename=\"{ascii}\"; filename*=UTF-8''{encoded}")
}

#[derive(Debug, PartialEq, Eq)]
enum Selected {
    Whole,
    Part(Range<u64>),
    NotModified,
    Unsatisfiable,
}

/// Whether the client already has the content with this ETag.
pub(super) fn is_unmodified(headers: &HeaderMap, tag: &str) -> bool {
    let lists = headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|header| header.to_str().ok());
    let mut known = lists.flat_map(|list| list.split(',')).map(str::trim);
    known.any(|known| known == "*" || known.trim_start_matches("W/") == tag)
}

fn select(headers: &HeaderMap, tag: &str, size: u64) -> Selected {
    if is_unmodified(headers, tag) {
        return Selected::NotModified;
    }
    let is_current = headers
        .get(header::IF_RANGE)
        .is_none_or(|known| known == tag);
    // The client is resuming a download of other content, which a part of this would corrupt.
    if !is_current {
        return Selected::Whole;
    }

    let range = headers.get(header::RANGE);
    match range.and_then(|range| parse_range(range.to_str().ok()?, size)) {
        None => Selected::Whole,
        Some(range) if range.is_empty() => Selected::Unsatisfiable,
        Some(range) => Selected::Part(range),
    }
}

/// Parses a `Range` header, and clips the range to the file, which may leave it empty. None for a
/// header that is invalid or has several ranges: the RFC lets a server ignore those.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let (first, last) = header.strip_prefix("bytes=")?.trim().split_once('-')?;
    // `bytes=-500` means the last 500 bytes.
    if first.is_empty() {
        return Some(size.saturating_sub(last.parse().ok()?)..size);
    }
    let first: u64 = first.parse().ok()?;
    let last = if last.is_empty() {
        u64::MAX
    } else {
        last.parse().ok()?
    };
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
                (
                    name.parse::<header::HeaderName>().unwrap(),
                    value.parse().unwrap(),
                )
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

        assert_eq!(
            check(&[("range", "bytes=2-"), ("if-range", "\"a\"")]),
            Part(2..10)
        );
        assert_eq!(
            check(&[("range", "bytes=2-"), ("if-range", "W/\"a\"")]),
            Whole
        );
        assert_eq!(check(&[("if-none-match", "\"b\", W/\"a\"")]), NotModified);
        assert_eq!(check(&[("if-none-match", "\"b\"")]), Whole);
    }

    #[test]
    fn a_name_cannot_break_out_of_its_header() {
        let expected = "filename=\"____\"; filename*=UTF-8''%C3%A9%22%0D%0A";
        assert_eq!(name_parameters(OsStr::new("é\"\r\n")), expected);
    }
}
