//! `/livez`, `/healthz`, `/readyz` and `/metrics`.
//!
//! The first two succeed while the process responds, and `/readyz` while its required checks pass.
//! A coordinator adds these routes to its API port; a worker serves them with [`serve`].

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use dagmar_types::error::{Code, Error};
use dagmar_types::time::WallTime;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::clock;
use crate::monitoring::gauges::Gauges;
use crate::monitoring::health::Health;

/// The buckets of histograms, in seconds.
const DURATION_BUCKETS: [f64; 13] = [
    0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0,
];
/// The buckets of histograms whose names end with `_wait_seconds`.
const WAIT_BUCKETS: [f64; 10] = [
    0.01, 0.1, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3_600.0, 14_400.0,
];
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Clients of [`serve`] are anonymous, and must not use up the file descriptors of the daemon.
const CONNECTIONS_MAX: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The counters and histograms of this process. Without one, recording them does nothing.
#[derive(Clone)]
pub struct Recorder {
    handle: PrometheusHandle,
    started_at: WallTime,
}

impl Recorder {
    pub fn install() -> Result<Recorder, Error> {
        let waits = Matcher::Suffix("_wait_seconds".to_owned());
        let installed = PrometheusBuilder::new()
            .set_buckets(&DURATION_BUCKETS)
            .and_then(|builder| builder.set_buckets_for_metric(waits, &WAIT_BUCKETS))
            .and_then(PrometheusBuilder::install_recorder);
        let handle = installed.map_err(|error| {
            Error::wrap(Code::Internal, "cannot install the metrics recorder", error)
        })?;
        Ok(Recorder {
            handle,
            started_at: clock::wall(),
        })
    }

    /// Sorts the samples of histograms into their buckets. Call this periodically, or the samples
    /// accumulate in memory until the next scrape.
    pub fn run_upkeep(&self) {
        self.handle.run_upkeep();
    }
}

struct Endpoints {
    health: Arc<Health>,
    recorder: Recorder,
    collect: Box<dyn Fn(&mut Gauges) + Send + Sync>,
}

/// `collect` adds the daemon's own gauges to a scrape. It may block.
pub fn routes(
    health: Arc<Health>,
    recorder: Recorder,
    collect: impl Fn(&mut Gauges) + Send + Sync + 'static,
) -> Router {
    // Liveness ignores the health checks. A failed probe gets the process restarted, which would
    // fix none of the problems that the checks find.
    let liveness = get(async || "ok\n");
    Router::new()
        .route("/livez", liveness.clone())
        .route("/healthz", liveness)
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .with_state(Arc::new(Endpoints {
            health,
            recorder,
            collect: Box::new(collect),
        }))
}

async fn readiness(State(endpoints): State<Arc<Endpoints>>) -> (StatusCode, String) {
    let report = endpoints.health.report(clock::boot());
    if report.is_ready() {
        return (StatusCode::OK, "ok\n".to_owned());
    }
    let lines = report
        .obstacles()
        .map(|check| format!("{}: {}\n", check.name, check.problem));
    (StatusCode::SERVICE_UNAVAILABLE, lines.collect())
}

async fn metrics(State(endpoints): State<Arc<Endpoints>>) -> Response {
    match tokio::task::spawn_blocking(move || render_metrics(&endpoints)).await {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

fn render_metrics(endpoints: &Endpoints) -> String {
    let Endpoints {
        health,
        recorder,
        collect,
    } = endpoints;
    let mut gauges = Gauges::default();
    gauges.process(health.daemon(), recorder.started_at);
    gauges.health(health.daemon(), &health.report(clock::boot()));
    collect(&mut gauges);
    gauges.into_text() + &recorder.handle.render()
}

/// Serves the routes over plain HTTP, for a daemon that has no other server.
pub async fn serve(listener: TcpListener, routes: Router) {
    let semaphore = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = semaphore.clone().acquire_owned().await {
        // An error such as too many open files would recur at once, so pause before retrying.
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let service = TowerToHyperService::new(routes.clone());
        let connection = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // A caller that has gone away needs no response.
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
            drop(permit);
        });
    }
}
