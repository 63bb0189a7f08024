//! Static files: the web UI's bundle from `web/dist`, and the OpenAPI document.

use std::io::Read as _;
use std::sync::{LazyLock, OnceLock};

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use dagmar_proto::json;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use flate2::Compression;
use flate2::read::GzEncoder;

use super::download::is_unmodified;

/// The names and contents of the bundle's files, from `build.rs`.
pub(super) const BUNDLE: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/web_bundle.rs"));
const INDEX: &str = "index.html";
/// The names in this directory contain a hash of their content.
const HASHED_DIR: &str = "assets/";
const OPENAPI_PATH: &str = "/openapi.json";

/// The web UI's content security policy. It allows frames to show artifacts, which have their own
/// policy, and WebAssembly to decompress Parquet files.
const POLICY: &str = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; style-src 'self'; \
    font-src 'self'; img-src 'self' data: blob:; frame-src 'self'; connect-src 'self'; \
    worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The bundle's files, by the path of their URL.
static FILES: LazyLock<SortedMap<String, Asset>> = LazyLock::new(|| {
    let path = |name: &str| format!("/{}", if name == INDEX { "" } else { name });
    let files = BUNDLE.iter();
    files
        .map(|&(name, bytes)| (path(name), Asset::new(name, Bytes::from_static(bytes))))
        .collect()
});

static OPENAPI: LazyLock<Asset> =
    LazyLock::new(|| Asset::new(OPENAPI_PATH, format!("{:#}\n", json::openapi()).into()));

/// Whether a path is a static asset. These are public, since they are the same in every cluster.
pub fn is_static_asset(path: &str) -> bool {
    path == OPENAPI_PATH || FILES.contains_key(path)
}

pub(super) fn routes() -> Router {
    let openapi = get(async |request: HeaderMap| OPENAPI.respond(&request));
    let mut routes = Router::new().route(OPENAPI_PATH, openapi);
    for (path, asset) in LazyLock::force(&FILES) {
        routes = routes.route(
            path,
            get(async move |request: HeaderMap| asset.respond(&request)),
        );
    }
    routes
}

struct Asset {
    name: &'static str,
    content: Bytes,
    tag: OnceLock<String>,
    gzipped: OnceLock<Option<Bytes>>,
}

impl Asset {
    fn new(name: &'static str, content: Bytes) -> Asset {
        Asset {
            name,
            content,
            tag: OnceLock::new(),
            gzipped: OnceLock::new(),
        }
    }

    /// None if compression does not make the file smaller.
    fn gzipped(&self) -> Option<Bytes> {
        let compress = || {
            let mut gzipped = Vec::new();
            GzEncoder::new(&self.content[..], Compression::default())
                .read_to_end(&mut gzipped)
                .ok()?;
            (gzipped.len() < self.content.len()).then(|| Bytes::from(gzipped))
        };
        self.gzipped.get_or_init(compress).clone()
    }

    fn respond(&self, request: &HeaderMap) -> Response {
        let tag = self
            .tag
            .get_or_init(|| format!("\"{}\"", Digest::of(&self.content)));

        // The ETag is weak because the plain and the gzipped body share it.
        let weak_tag = format!("W/{tag}");
        let caching = if self.name.starts_with(HASHED_DIR) {
            "public, max-age=31536000, immutable"
        } else {
            "no-cache"
        };

        let headers = [
            (header::CONTENT_TYPE, content_type(self.name)),
            (header::CACHE_CONTROL, caching),
            (header::ETAG, weak_tag.as_str()),
            (header::VARY, "accept-encoding"),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        if is_unmodified(request, tag) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }

        if accepts_gzip(request)
            && let Some(body) = self.gzipped()
        {
            return (headers, [(header::CONTENT_ENCODING, "gzip")], body).into_response();
        }
        (headers, self.content.clone()).into_response()
    }
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "md" | "txt" => "text/plain; charset=utf-8",
        "json" => "application/json",
        "wasm" => "application/wasm",
        "woff2" => "font/woff2",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => "application/octet-stream",
    }
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let lists = request
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|header| header.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight
            .trim()
            .strip_prefix("q=")
            .and_then(|number| number.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_none_or(|weight| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_load_is_small() {
        let index = std::str::from_utf8(&FILES["/"].content).unwrap();
        let is_loaded = |asset: &&Asset| {
            let is_code = asset.name.ends_with(".js") || asset.name.ends_with(".css");
            let is_named = is_code && index.contains(asset.name);
            asset.name == INDEX || asset.name.ends_with(".woff2") || is_named
        };
        let size = |asset: &Asset| {
            asset
                .gzipped()
                .map_or(asset.content.len(), |gzipped| gzipped.len())
        };
        let loaded = FILES.values().filter(is_loaded);
        let sizes: SortedMap<_, _> = loaded.map(|asset| (asset.name, size(asset))).collect();
        assert!(sizes.values().sum::<usize>() <= 200_000, "{sizes:#?}");
    }

    #[test]
    fn every_file_has_a_content_type() {
        for (name, _) in BUNDLE {
            assert_ne!(content_type(name), "application/octet-stream", "{name}");
        }
    }

    #[test]
    fn assets_are_compressed_and_cached() {
        let get = |asset: &Asset, name: header::HeaderName, value: &str| {
            asset.respond(&HeaderMap::from_iter([(name, value.parse().unwrap())]))
        };
        let script = Asset::new("assets/main-1a2b.js", "0;".repeat(500).into());
        for (accepted, is_gzipped) in [("br, gzip", true), ("gzip;q=0", false), ("br", false)] {
            let response = get(&script, header::ACCEPT_ENCODING, accepted);
            let headers = response.headers();
            assert_eq!(
                headers.contains_key(header::CONTENT_ENCODING),
                is_gzipped,
                "{accepted}"
            );
            assert!(
                headers[header::CACHE_CONTROL]
                    .to_str()
                    .unwrap()
                    .contains("immutable")
            );
        }

        let index = get(&FILES["/"], header::IF_NONE_MATCH, "\"old\"");
        assert_eq!(index.status(), StatusCode::OK);
        assert_eq!(index.headers()[header::CACHE_CONTROL], "no-cache");

        let tag = index.headers()[header::ETAG].to_str().unwrap();
        assert_eq!(
            get(&FILES["/"], header::IF_NONE_MATCH, tag).status(),
            StatusCode::NOT_MODIFIED
        );
    }
}
