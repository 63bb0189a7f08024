//! The middleware that counts and times the calls of clients and workers.

use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use dagmar_proto::rules::MethodRule;
use metrics::{counter, describe_counter, describe_histogram, histogram};
use tonic::{Code, Status};

const CALLS: &str = "dagmar_rpc_requests_total";
const STREAMED_BYTES: &str = "dagmar_blob_streamed_bytes_total";
const DURATION: &str = "dagmar_rpc_duration_seconds";

fn register_metrics() {
    metrics::describe_counter!(
        STREAMED_BYTES,
        "Bytes of files that passed through this coordinator"
    );
    count_streamed("upload", 0);
    count_streamed("download", 0);
    describe_counter!(CALLS, "Number of API calls, by method and gRPC status");
    describe_histogram!(DURATION, "Duration of API calls that are not streams");
}

/// Call this after the recorder of metrics has been installed.
pub fn measure(methods: Router) -> Router {
    register_metrics();
    methods.layer(from_fn(middleware))
}

async fn middleware(request: Request, next: Next) -> Response {
    // Skip unknown paths, which would create unbounded labels, and the constant calls of peers.
    let rule = MethodRule::find(request.uri().path());
    let method = rule.and_then(|rule| rule.path.strip_prefix("/dagmar.v1."));
    let Some(method) = method.filter(|method| !method.starts_with("PeerService/")) else {
        return next.run(request).await;
    };

    let started_at = rule.filter(|rule| !rule.is_stream).map(|_| Instant::now());
    // If the client gives up, this future is dropped, and the code stays `Cancelled`.
    let mut call = Call {
        method,
        started_at,
        code: Code::Cancelled,
    };
    let response = next.run(request).await;

    // A call that fails before its first message has its status in the headers.
    let status = response.headers().get(Status::GRPC_STATUS);
    call.finish(status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes())));
    response
}

/// A call is recorded when this is dropped, so it counts even if its client has given up.
struct Call {
    method: &'static str,
    /// None for a stream.
    started_at: Option<Instant>,
    code: Code,
}

impl Call {
    fn finish(&mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        counter!(CALLS, "method" => self.method, "code" => format!("{:?}", self.code)).increment(1);
        if let Some(started_at) = self.started_at {
            histogram!(DURATION, "method" => self.method).record(started_at.elapsed());
        }
    }
}

/// Counts content that a caller has not transferred to or from the shared store by itself.
pub(crate) fn count_streamed(direction: &'static str, bytes: usize) {
    metrics::counter!(STREAMED_BYTES, "direction" => direction).increment(bytes as u64);
}
