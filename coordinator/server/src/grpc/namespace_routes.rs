//! Routes each call to the gRPC services of the namespace for which it was authorized.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use dagmar_proto::convert::to_status;
use dagmar_proto::transport::add_servers;
use dagmar_proto::v1;
use dagmar_types::namespace::Namespace;
use tonic::service::Routes;
use tower::ServiceExt as _;
use tracing::Instrument as _;
use tracing::field::Empty;

use super::pipelines::PipelineGrpc;
use crate::grpc::blobs::BlobGrpc;
use crate::grpc::handlers::blocking;
use crate::grpc::memory::enter_allowance;
use crate::grpc::overview::OverviewGrpc;
use crate::grpc::pools::PoolGrpc;
use crate::grpc::runs::RunGrpc;
use crate::namespaces::{NamespaceRegistry, NamespaceServices};

/// The services in [`namespace_router`].
const SERVICE_NAMES: [&str; 7] = [
    v1::run_service_server::SERVICE_NAME,
    v1::diagram_service_server::SERVICE_NAME,
    v1::step_service_server::SERVICE_NAME,
    v1::overview_service_server::SERVICE_NAME,
    v1::pipeline_service_server::SERVICE_NAME,
    v1::pool_service_server::SERVICE_NAME,
    v1::blob_service_server::SERVICE_NAME,
];

/// The routes of the services that each namespace has.
pub(crate) fn routes(registry: &Arc<NamespaceRegistry>) -> Routes {
    let mut router = Routes::default().into_axum_router();
    for service in SERVICE_NAMES {
        router = router.route(
            &format!("/{service}/{{*method}}"),
            any(route).with_state(registry.clone()),
        );
    }
    router.into()
}

async fn route(
    State(registry): State<Arc<NamespaceRegistry>>,
    Extension(namespace): Extension<Namespace>,
    request: Request,
) -> Response {
    // A handler fills in the run and the step when it parses them.
    let span = tracing::error_span!("call", %namespace, run = Empty, step = Empty);
    let services = match registry.find(&namespace) {
        Some(services) => Ok(services),
        None => {
            blocking(&registry, move |registry| {
                registry.open_if_exists(&namespace)
            })
            .await
        }
    };
    match services {
        Ok(services) => {
            let router = services
                .routes
                .get_or_init(|| namespace_router(&services))
                .clone();
            let response = router.oneshot(request).instrument(span).await;
            response.into_response()
        }
        Err(error) => to_status(&error).into_http(),
    }
}

fn namespace_router(services: &NamespaceServices) -> Router {
    let NamespaceServices {
        backend,
        pipelines,
        runs,
        live,
        blobs,
        ..
    } = services;
    let servers = vec![
        RunGrpc::cluster_server(runs.clone(), blobs.clone()),
        RunGrpc::diagram_server(runs.clone()),
        RunGrpc::step_server(runs.clone()),
        OverviewGrpc::server(backend.clone(), Some(pipelines.clone())),
        PipelineGrpc::server(pipelines.clone()),
        PoolGrpc::server(Arc::new(live.clone())),
        BlobGrpc::server(blobs.clone(), Some(live.scoped())),
    ];
    add_servers(Routes::default(), servers)
        .prepare()
        .into_axum_router()
        .layer(from_fn(enter_allowance))
}
