//! The HTTP endpoints: the web UI, downloads of artifacts, and every API method as JSON.

mod csp;
mod download;

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use dagmar_proto::json;
pub use download::is_download;
use tonic::body::Body;

/// The web UI's JavaScript modules, by import name.
const MODULES: [(&str, &str); 18] = [
    ("preact", include_str!("../../../web/vendor/preact.js")),
    ("preact/hooks", include_str!("../../../web/vendor/hooks.js")),
    ("htm", include_str!("../../../web/vendor/htm.js")),
    ("ui/api", include_str!("../../../web/src/api.js")),
    ("ui/format", include_str!("../../../web/src/format.js")),
    ("ui/components", include_str!("../../../web/src/components.js")),
    ("ui/artifacts", include_str!("../../../web/src/artifacts.js")),
    ("ui/runs", include_str!("../../../web/src/runs.js")),
    ("ui/timeline", include_str!("../../../web/src/timeline.js")),
    ("ui/logs", include_str!("../../../web/src/logs.js")),
    ("ui/metrics", include_str!("../../../web/src/metrics.js")),
    ("ui/embedded_diagram", include_str!("../../../web/src/embedded_diagram.js")),
    ("ui/history", include_str!("../../../web/src/history.js")),
    ("ui/compare", include_str!("../../../web/src/compare.js")),
    ("ui/pipelines", include_str!("../../../web/src/pipelines.js")),
    ("ui/cluster", include_str!("../../../web/src/cluster.js")),
    ("ui/run", include_str!("../../../web/src/run.js")),
    ("ui/main", include_str!("../../../web/src/main.js")),
];
const STYLE: &str = include_str!("../../../web/src/style.css");
const INDEX_HTML: &str = include_str!("../../../web/src/index.html");

/// Paths of static assets, which reveal nothing about any run.
const ROOT: &str = "/";
const STYLE_PATH: &str = "/ui/style.css";
/// The OpenAPI document, which is also the same in every cluster.
const OPENAPI_PATH: &str = "/openapi.json";
const MODULE_PATH: &str = "/ui/";

/// The methods that the web UI calls. `dagmar ui` serves no others.
const UI_METHODS: [&str; 25] = [
    "BlobService/GetBlobs",
    "ClusterService/GetStatus",
    "ClusterService/ListMembers",
    "DiagramService/GetDiagram",
    "DiagramService/GetTimeline",
    "PipelineService/GetPipeline",
    "PipelineService/ListPipelines",
    "PipelineService/PausePipeline",
    "RunService/ApproveStep",
    "RunService/CancelRun",
    "RunService/DiffRuns",
    "RunService/EstimateEndTime",
    "RunService/ExplainRun",
    "RunService/GetCaller",
    "RunService/GetMetrics",
    "RunService/GetProgress",
    "RunService/GetRun",
    "RunService/ListArtifacts",
    "RunService/ListRuns",
    "RunService/PauseRun",
    "RunService/ReadLogs",
    "RunService/RetryRun",
    "RunService/WatchRun",
    "WorkerAdminService/GetQueue",
    "WorkerAdminService/ListWorkers",
];

/// The HTML page with its import map, and the matching CSP header.
static INDEX: LazyLock<(String, HeaderValue)> = LazyLock::new(|| {
    let path = |name: &str| format!(".{}", path_of(name)).into();
    let imports: serde_json::Map<_, _> =
        MODULES.iter().map(|(name, _)| ((*name).to_owned(), path(name))).collect();
    let import_map = serde_json::json!({ "imports": imports }).to_string();
    (INDEX_HTML.replace("{modules}", &import_map), csp::header(&import_map))
});

static OPENAPI_JSON: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", json::openapi()));

fn path_of(module: &str) -> String {
    format!("{MODULE_PATH}{}.js", module.trim_start_matches("ui/").replace('/', "-"))
}

/// Whether a path is a static asset. These are public, since they are the same in every cluster.
pub fn is_static_asset(path: &str) -> bool {
    [ROOT, STYLE_PATH, OPENAPI_PATH].contains(&path)
        || MODULES.iter().any(|(name, _)| path_of(name) == path)
}

/// Whether the web UI calls the method at this path, or downloads from it.
pub fn is_ui_method(path: &str) -> bool {
    is_download(path)
        || path.strip_prefix("/dagmar.v1.").is_some_and(|method| UI_METHODS.contains(&method))
}

/// Adds the web UI to the methods, and makes them callable as JSON.
pub fn add_routes(methods: Router) -> Router {
    let mut assets = Router::new()
        .route(ROOT, get(async || index_response()))
        .route(STYLE_PATH, get(async || asset_response("text/css", STYLE)))
        .route(OPENAPI_PATH, get(async || asset_response("application/json", &OPENAPI_JSON)));
    for (name, text) in MODULES {
        assets = assets
            .route(&path_of(name), get(async move || asset_response("text/javascript", text)));
    }
    let downloads = download::routes(methods.clone());
    methods.layer(from_fn(json_gateway)).merge(assets).merge(downloads)
}

async fn json_gateway(request: Request, next: Next) -> Response {
    if !json::is_call(&request) {
        return next.run(request).await;
    }
    let call = tower::service_fn(move |request: axum::http::Request<Body>| {
        let next = next.clone();
        async move {
            let request = request.map(axum::body::Body::new);
            Ok::<_, std::convert::Infallible>(next.run(request).await)
        }
    });
    json::transcode(request.map(Body::new), call).await.map(axum::body::Body::new)
}

fn index_response() -> Response {
    let (text, policy) = &*INDEX;
    let mut response = asset_response("text/html", text).into_response();
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy.clone());
    response
}

/// A file that browsers must revalidate, since it changes with the binary.
fn asset_response(content_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, format!("{content_type}; charset=utf-8")),
        (header::CACHE_CONTROL, "no-cache".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (header::REFERRER_POLICY, "no-referrer".to_owned()),
    ];
    (headers, text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_methods_are_those_that_the_web_ui_calls() {
        let literals = MODULES.iter().flat_map(|(_, text)| text.split('"'));
        let mut called: Vec<&str> =
            literals.filter(|literal| literal.contains("Service/")).collect();
        called.sort_unstable();
        called.dedup();
        assert_eq!(called, UI_METHODS);
    }

    #[test]
    fn the_web_ui_is_small() {
        let modules: usize = MODULES.iter().map(|(_, text)| text.len()).sum();
        let total = modules + STYLE.len() + INDEX_HTML.len();
        assert!(total < 300_000, "{total} bytes, before they are compressed");
    }
}
