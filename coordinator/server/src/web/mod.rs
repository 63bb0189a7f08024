//! The HTTP endpoints: the web UI, downloads of artifacts, and every API method as JSON.
//!
//! A JSON call is transcoded to gRPC and served by the same handlers. The coordinator daemon and
//! the local server of `dagmar ui` both use these routes.

mod assets;
mod download;
mod service;

pub use assets::is_static_asset;
use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use dagmar_access::auth::signed_url::UrlSigner;
use dagmar_proto::json;
use dagmar_proto::transport::{RpcClient, add_servers};
use dagmar_proto::v1::web_service_server::WebService;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::NAMESPACE_HEADER;
pub use download::is_download;
pub use service::UiSource;
use service::WebGrpc;
use tonic::body::Body;

use crate::grpc::memory::{admit_json, admit_messages};

const METHOD_PREFIX: &str = "/dagmar.v1.";
const LOGIN_SERVICE: &str = "LoginService/";

/// The methods that the web UI calls, sorted. `dagmar ui` serves no others.
const UI_METHODS: &[&str] = &[
    "BlobService/GetBlobs",
    "ClusterService/GetStatus",
    "ClusterService/ListMembers",
    "DiagramService/GetDiagram",
    "DiagramService/GetTimeline",
    "LoginService/GetLoginOptions",
    "LoginService/Login",
    "LoginService/Logout",
    "LoginService/StartBrowserLogin",
    "NamespaceService/ListNamespaces",
    "OverviewService/ListAttentionItems",
    "OverviewService/ListPipelineOverviews",
    "PipelineService/Adopt",
    "PipelineService/CreateBackfill",
    "PipelineService/DiffPipelineVersions",
    "PipelineService/GetPipeline",
    "PipelineService/ListPipelines",
    "PipelineService/ListReleases",
    "PipelineService/PausePipeline",
    "PipelineService/RollBackPipeline",
    "PipelineService/RollBackRelease",
    "PipelineService/StartPipeline",
    "PipelineService/UpdateBackfill",
    "PoolService/ListPools",
    "RunService/ApproveStep",
    "RunService/CancelRun",
    "RunService/DeliverRuns",
    "RunService/DiffRuns",
    "RunService/EstimateEndTime",
    "RunService/ExplainRun",
    "RunService/GetArtifact",
    "RunService/GetLineage",
    "RunService/GetMetrics",
    "RunService/GetProgress",
    "RunService/GetResultStatus",
    "RunService/GetRun",
    "RunService/InvalidateRun",
    "RunService/ListAliases",
    "RunService/ListArtifacts",
    "RunService/ListDeliveries",
    "RunService/ListRuns",
    "RunService/PauseRun",
    "RunService/ReadLogs",
    "RunService/ResumeRun",
    "RunService/RetryRun",
    "RunService/SetAlias",
    "RunService/WatchRun",
    "StepService/GetStep",
    "StepService/ListFailures",
    "StepService/ListItems",
    "StepService/ListRunningSteps",
    "WebService/CreateArtifactUrl",
    "WebService/GetSession",
    "WorkerAdminService/DrainWorker",
    "WorkerAdminService/GetQueue",
    "WorkerAdminService/ListWorkers",
];

/// Whether `dagmar ui` serves this path. The session that it uses belongs to the CLI, so a browser
/// cannot sign in or out through it.
pub fn is_ui_method(path: &str) -> bool {
    is_download(path)
        || path.strip_prefix(METHOD_PREFIX).is_some_and(|method| {
            UI_METHODS.contains(&method) && !method.starts_with(LOGIN_SERVICE)
        })
}

/// Adds the web UI to the methods, makes them callable as JSON, and bounds their requests.
pub fn add_routes(methods: Router, source: UiSource, signer: UrlSigner) -> Router {
    let downloads = download::routes(methods.clone(), signer.clone());
    let server = WebService::into_server(WebGrpc {
        methods: methods.clone(),
        source,
        signer,
    });
    // The last layer runs first, so a JSON call is transcoded before its messages are admitted.
    add_servers(methods.into(), vec![server])
        .into_axum_router()
        .layer(from_fn(admit_messages))
        .layer(from_fn(json_gateway))
        .merge(assets::routes())
        .merge(downloads)
}

async fn json_gateway(request: Request, next: Next) -> Response {
    if is_from_sandbox(request.headers()) {
        let error = Error::new(Code::Forbidden, "a sandboxed page cannot call the API")
            .with_detail("the request has the header `Origin: null`");
        return json::error_response(&error).map(axum::body::Body::new);
    }

    if !json::is_call(&request) {
        return next.run(request).await;
    }
    let request = match admit_json(request).await {
        Ok(request) => request,
        Err(error) => return json::error_response(&error).map(axum::body::Body::new),
    };

    // A transcoded call has new headers, but `dagmar ui` and GetSession need this one.
    let namespace = request.headers().get(NAMESPACE_HEADER).cloned();
    let call = tower::service_fn(move |mut request: axum::http::Request<Body>| {
        if let Some(namespace) = &namespace {
            request
                .headers_mut()
                .insert(NAMESPACE_HEADER, namespace.clone());
        }
        let next = next.clone();
        async move {
            let request = request.map(axum::body::Body::new);
            Ok::<_, std::convert::Infallible>(next.run(request).await)
        }
    });
    json::transcode(request.map(Body::new), RpcClient::new(call))
        .await
        .map(axum::body::Body::new)
}

/// Whether the request comes from a sandboxed page, such as an HTML artifact.
///
/// A browser presents its client certificate on behalf of any page, also of a displayed artifact.
/// The artifact's CSP and the CORS preflight already stop such calls; this does not rely on them.
fn is_from_sandbox(headers: &HeaderMap) -> bool {
    // A sandboxed page sends `Origin: null`. In some browsers the web UI does too, because of its
    // referrer policy, but its requests are marked as `same-origin`.
    headers
        .get(header::ORIGIN)
        .is_some_and(|origin| origin == "null")
        && headers
            .get("sec-fetch-site")
            .is_none_or(|site| site != "same-origin")
}

#[cfg(test)]
mod tests {

    use dagmar_types::collections::SortedSet;

    use super::*;

    #[test]
    fn the_listed_methods_are_those_that_the_web_ui_calls() {
        let is_name = |text: &str| !text.is_empty() && text.chars().all(char::is_alphabetic);
        let is_method = |literal: &&str| {
            let names = literal.split_once("Service/");
            names.is_some_and(|(service, method)| is_name(service) && is_name(method))
        };
        let scripts = assets::BUNDLE
            .iter()
            .filter(|(name, _)| name.ends_with(".js"));
        let scripts = scripts.map(|(_, script)| std::str::from_utf8(script).unwrap());
        let literals = scripts.flat_map(|script| script.split(['"', '\'', '`']));
        let called: SortedSet<&str> = literals.filter(is_method).collect();
        assert_eq!(Vec::from_iter(called), UI_METHODS);
    }
}
