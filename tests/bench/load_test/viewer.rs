//! A simulated user who keeps one page of the web UI open.
//!
//! Each viewer has its own API token and TLS connection, and sends the JSON requests of that page as
//! often as a browser does. The originals are in `web/src/views` and `web/src/api/live-run.ts`.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_api::client::connection::{self, ApiToken, Connection, Credentials};
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use serde_json::{Value as Json, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::{self, Request, StatusCode, header};
use tonic::codegen::{Body as _, Bytes, Service as _};

use super::admin::with_retries;
use super::context::TestContext;
use super::workload::fraction;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The page of a run reloads after each change, within these bounds.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Without a limit, a request that is never answered would be missing from the report.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const RUNNING: &str = "RUN_STATUS_RUNNING";

#[derive(Clone, Copy)]
enum Page {
    Home,
    Runs,
    Cluster,
    Run,
}

const PAGES: [Page; 4] = [Page::Home, Page::Runs, Page::Cluster, Page::Run];

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Invalid(#[from] http::Error),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
    #[error("the response was cut off")]
    CutOff,
    #[error("no response within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("HTTP {status}: {body}")]
    Refused { status: StatusCode, body: String },
}

pub struct Viewer {
    test: Arc<TestContext>,
    number: usize,
    connection: Connection,
}

impl Viewer {
    pub async fn sign_in(
        test: Arc<TestContext>,
        number: usize,
        authority: String,
    ) -> Result<Viewer, Error> {
        let name = format!("viewer-{number}");
        let mut request = test.scope.token_request(v1::Role::Viewer, &name);
        request.api_token = true;
        let created = test.admin.create_token(request).await?;
        let token = ApiToken::parse(&created.token)
            .ok_or_else(|| Error::new(Code::Newer, "cannot read the cluster's API token"))?;

        let credentials = Credentials::PinnedToken { token, authority };
        let addresses = test.own_address_list();
        let connection = with_retries(|| connection::connect(&addresses, &credentials)).await?;
        let connection = connection.in_namespace(test.scope.namespace_for(number / PAGES.len()));
        Ok(Viewer {
            test,
            number,
            connection,
        })
    }

    /// Keeps the page open until this future is dropped.
    pub async fn view(self) {
        // People do not all open their pages at the same moment.
        let share = self.number as f64 / f64::from(self.test.settings.viewers);
        sleep(POLL_INTERVAL.mul_f64(share)).await;
        loop {
            match PAGES[self.number % PAGES.len()] {
                Page::Home => self.load_home().await,
                Page::Runs => self.load_runs().await,
                Page::Cluster => self.load_cluster().await,
                Page::Run => self.follow_a_run().await,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn load_home(&self) {
        tokio::join!(
            self.call("OverviewService/ListAttentionItems", json!({})),
            self.call(
                "OverviewService/ListPipelineOverviews",
                json!({"pageSize": 25})
            ),
        );
    }

    async fn load_runs(&self) {
        let request = json!({"pageSize": 50, "includeParameters": true});
        self.call("RunService/ListRuns", request).await;
    }

    async fn load_cluster(&self) {
        tokio::join!(
            self.call("ClusterService/GetStatus", json!({})),
            self.call("ClusterService/ListMembers", json!({})),
            self.call("NamespaceService/ListNamespaces", json!({})),
            self.call("PoolService/ListPools", json!({})),
            self.call("WorkerAdminService/GetQueue", json!({"pageSize": 20})),
            self.call("WorkerAdminService/ListWorkers", json!({"pageSize": 50})),
        );
    }

    /// Opens the page of an open run, and stays until the run has ended.
    async fn follow_a_run(&self) {
        let Some(run) = self.choose_run().await else {
            return;
        };
        let changed = Notify::new();
        tokio::select! {
            () = self.reload_until_end(&run, &changed) => {}
            () = self.watch(&run, &changed) => {}
            () = self.poll_run_header(&run) => {}
        }
    }

    async fn choose_run(&self) -> Option<String> {
        let request = json!({"pageSize": 50, "statuses": [RUNNING]});
        let page = self.read("RunService/ListRuns", request).await?;
        let runs = page["runs"].as_array()?;
        let run = runs.get((fraction(self.number) * runs.len() as f64) as usize)?;
        run["runId"].as_str().map(str::to_owned)
    }

    async fn reload_until_end(&self, run: &str, changed: &Notify) {
        loop {
            let started_at = Instant::now();
            let (progress, _, _) = tokio::join!(
                self.read(
                    "RunService/GetProgress",
                    json!({"runId": run, "maxSteps": 1})
                ),
                self.call("DiagramService/GetDiagram", json!({"runId": run})),
                self.call("RunService/ExplainRun", json!({"runId": run})),
            );
            if progress.is_none_or(|progress| progress["summary"]["status"] != RUNNING) {
                return;
            }
            // The web UI reloads less often if the responses are slow.
            sleep(REFRESH_INTERVAL_MIN.max(3 * started_at.elapsed())).await;
            let _ = timeout(REFRESH_INTERVAL_MAX, changed.notified()).await;
        }
    }

    async fn watch(&self, run: &str, changed: &Notify) {
        let method = "RunService/WatchRun";
        loop {
            let request = json!({"runId": run, "allChanges": true});
            if let Some(mut changes) = self.measure(method, self.post(method, request)).await {
                while let Ok(Some(_)) = next_chunk(&mut changes).await {
                    changed.notify_one();
                }
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn poll_run_header(&self, run: &str) {
        loop {
            tokio::join!(
                self.call("RunService/EstimateEndTime", json!({"runId": run})),
                self.call("OverviewService/ListAttentionItems", json!({})),
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read(&self, method: &'static str, request: Json) -> Option<Json> {
        serde_json::from_slice(&self.call(method, request).await?).ok()
    }

    async fn call(&self, method: &'static str, request: Json) -> Option<Vec<u8>> {
        let exchange = async { read_to_end(self.post(method, request).await?).await };
        self.measure(method, exchange).await
    }

    /// Records the duration of a request, or its error.
    async fn measure<T>(
        &self,
        method: &'static str,
        exchange: impl Future<Output = Result<T, RequestError>>,
    ) -> Option<T> {
        let started_at = Instant::now();
        let result = timeout(REQUEST_TIMEOUT, exchange).await;
        let result = result.unwrap_or(Err(RequestError::Timeout));
        let mut observations = self.test.observe();
        match &result {
            Ok(_) => observations.request_succeeded(method, started_at.elapsed()),
            Err(error) => observations.request_failed(method, error.to_string()),
        }
        result.ok()
    }

    async fn post(&self, method: &str, request: Json) -> Result<Body, RequestError> {
        let request = Request::post(format!("/dagmar.v1.{method}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::new(request.to_string()))?;
        let mut connection = self.connection.clone();
        poll_fn(|context| connection.poll_ready(context)).await?;
        let response = connection.call(request).await?;

        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let body = read_to_end(response.into_body()).await?;
        let body = String::from_utf8_lossy(&body).into_owned();
        Err(RequestError::Refused { status, body })
    }
}

async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>, RequestError> {
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    let frame = frame.transpose().map_err(|_| RequestError::CutOff)?;
    Ok(frame.and_then(|frame| frame.into_data().ok()))
}

async fn read_to_end(mut body: Body) -> Result<Vec<u8>, RequestError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}
