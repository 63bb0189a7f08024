//! HTTP for people and scripts: the page, and every method of the API in JSON.

mod csp;

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use dagmar_proto::json;
use tonic::body::Body;

/// The modules of the page, by the names under which they import each other.
const MODULES: [(&str, &str); 16] = [
    ("preact", include_str!("../../../web/vendor/preact.js")),
    ("preact/hooks", include_str!("../../../web/vendor/hooks.js")),
    ("htm", include_str!("../../../web/vendor/htm.js")),
    ("page/api", include_str!("../../../web/src/api.js")),
    ("page/words", include_str!("../../../web/src/words.js")),
    ("page/parts", include_str!("../../../web/src/parts.js")),
    ("page/runs", include_str!("../../../web/src/runs.js")),
    ("page/timeline", include_str!("../../../web/src/timeline.js")),
    ("page/logs", include_str!("../../../web/src/logs.js")),
    ("page/graph", include_str!("../../../web/src/graph.js")),
    ("page/nights", include_str!("../../../web/src/nights.js")),
    ("page/compare", include_str!("../../../web/src/compare.js")),
    ("page/schedules", include_str!("../../../web/src/schedules.js")),
    ("page/cluster", include_str!("../../../web/src/cluster.js")),
    ("page/run", include_str!("../../../web/src/run.js")),
    ("page/main", include_str!("../../../web/src/main.js")),
];
const STYLE: &str = include_str!("../../../web/src/style.css");
const PAGE: &str = include_str!("../../../web/src/page.html");

/// The paths of the page, which show nothing of any run.
const ROOT: &str = "/";
const STYLE_PATH: &str = "/page/style.css";
const PICTURE_PATH: &str = "/page/picture.css";
/// The description of the API, which is the same in every cluster, too.
const OPENAPI_PATH: &str = "/openapi.json";
const MODULE_PATH: &str = "/page/";

/// The methods that the web UI calls. `dagmar ui` serves no others.
const METHODS: [&str; 21] = [
    "BlobService/GetBlobs",
    "ClusterService/GetStatus",
    "ClusterService/ListMembers",
    "PictureService/GetPicture",
    "PictureService/GetTimeline",
    "RunService/ApproveStep",
    "RunService/CancelRun",
    "RunService/EstimateEnd",
    "RunService/GetCaller",
    "RunService/GetProgress",
    "RunService/GetRun",
    "RunService/ListRuns",
    "RunService/PauseRun",
    "RunService/ReadLogs",
    "RunService/RetryRun",
    "RunService/WatchRun",
    "RunService/Why",
    "ScheduleService/ListSchedules",
    "ScheduleService/RemoveSchedule",
    "WorkerListService/GetQueue",
    "WorkerListService/ListWorkers",
];

/// The page with the table of its modules.
static WHOLE: LazyLock<(String, HeaderValue)> = LazyLock::new(|| {
    let path = |name: &str| format!(".{}", path_of(name)).into();
    let imports: serde_json::Map<_, _> =
        MODULES.iter().map(|(name, _)| ((*name).to_owned(), path(name))).collect();
    let table = serde_json::json!({ "imports": imports }).to_string();
    (PAGE.replace("{modules}", &table), csp::header(&table))
});

static DESCRIPTION: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", json::openapi()));

fn path_of(module: &str) -> String {
    format!("{MODULE_PATH}{}.js", module.trim_start_matches("page/").replace('/', "-"))
}

/// Whether a path belongs to the page. Anybody may read it: it is the same in every cluster.
pub fn is_page(path: &str) -> bool {
    [ROOT, STYLE_PATH, PICTURE_PATH, OPENAPI_PATH].contains(&path)
        || MODULES.iter().any(|(name, _)| path_of(name) == path)
}

/// Whether a path is that of a method which the web UI calls.
pub fn is_ui_method(path: &str) -> bool {
    path.strip_prefix("/dagmar.v1.").is_some_and(|method| METHODS.contains(&method))
}

/// Serves the page beside the methods, and lets these be called in JSON, too.
pub fn serve(methods: Router) -> Router {
    let mut pages = Router::new()
        .route(ROOT, get(async || page()))
        .route(STYLE_PATH, get(async || file("text/css", STYLE)))
        .route(OPENAPI_PATH, get(async || file("application/json", &DESCRIPTION)))
        .route(PICTURE_PATH, get(async || file("text/css", dagmar_diagram::DIAGRAM_CSS)));
    for (name, text) in MODULES {
        pages = pages.route(&path_of(name), get(async move || file("text/javascript", text)));
    }
    methods.layer(from_fn(speak)).merge(pages)
}

async fn speak(request: Request, next: Next) -> Response {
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
    json::answer(request.map(Body::new), call).await.map(axum::body::Body::new)
}

fn page() -> Response {
    let (text, policy) = &*WHOLE;
    let mut response = file("text/html", text).into_response();
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy.clone());
    response
}

/// A file that browsers ask for again each time, since it changes with the program.
fn file(kind: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, format!("{kind}; charset=utf-8")),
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
        let words = MODULES.iter().flat_map(|(_, text)| text.split('"'));
        let mut called: Vec<&str> = words.filter(|word| word.contains("Service/")).collect();
        called.sort_unstable();
        called.dedup();
        assert_eq!(called, METHODS);
    }

    #[test]
    fn the_page_is_small() {
        let modules: usize = MODULES.iter().map(|(_, text)| text.len()).sum();
        let all = modules + STYLE.len() + PAGE.len() + dagmar_diagram::DIAGRAM_CSS.len();
        assert!(all < 300_000, "{all} bytes, before they are compressed");
    }
}
