//! The watchdog of a call: ends the call when its client stalls or its caller loses access.
//!
//! The server does not poll a response whose client has stopped reading, so no timer inside the
//! body could fire. So the bodies of the request and the response are kept in a shared [`Call`], and
//! a separate task checks the call periodically. To end the call, that task drops both bodies.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use dagmar_daemon::budgets::abandonment::WaitingCaller;
use dagmar_daemon::tasks;
use dagmar_proto::convert::to_status;
use dagmar_types::error::Error;
use http_body::{Frame, SizeHint};
use tokio::time::Instant;
use tonic::Status;

use super::handlers::is_grpc;
use super::quotas::Permit;

pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For the lasting streams of workers, of which there are thousands. A revoked worker loses its
/// whole connection sooner than this.
pub const WORKER_STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Responses leave in chunks of this size, so that a slow client shows progress in a large message.
const CHUNK_BYTES: usize = 64 << 10;

/// Counts the calls of one connection.
#[derive(Clone, Debug, Default)]
pub struct OpenCalls(Arc<Counters>);

/// Each call holds a clone of one of these `Arc`s, so their reference counts are numbers of calls.
#[derive(Debug, Default)]
struct Counters {
    live: Arc<()>,
    aborted: Arc<()>,
}

impl OpenCalls {
    /// Whether calls are open, and watchdogs have ended all of them. Only closing the connection
    /// frees the data that their client does not read.
    pub fn are_abandoned(&self) -> bool {
        // `Counters` itself holds one reference to each, so a count of 1 means no calls.
        Arc::strong_count(&self.0.live) == 1 && Arc::strong_count(&self.0.aborted) > 1
    }
}

pub struct Watchdog {
    pub(crate) check_interval: Duration,
    /// The longest wait for a client to send or to read. The time in which a response stream has
    /// nothing to send does not count.
    pub(crate) stall_timeout: Duration,
    /// Whether the client may send nothing for longer than that.
    pub(crate) may_idle: bool,
    /// Fails once the caller may no longer make this call.
    pub(crate) check_access: Box<dyn Fn() -> Result<(), Error> + Send>,
    pub(crate) connection: OpenCalls,
}

/// Lives as long as the call's handler runs or any of its data is in memory.
struct Call {
    request: Mutex<BodyState>,
    response: Mutex<BodyState>,
    /// The reason why the watchdog has ended the call.
    abort_status: OnceLock<Status>,
    /// A clone of [`Counters::live`], or of [`Counters::aborted`] after an abort.
    counter: Mutex<Arc<()>>,
    _permit: Option<Arc<Permit>>,
}

/// One direction of a call.
#[derive(Default)]
struct BodyState {
    body: Body,
    /// The part of a frame that has not been passed on yet.
    pending: Bytes,
    /// Set while waiting for the client.
    waiting_since: Option<Instant>,
    waker: Option<Waker>,
}

impl Watchdog {
    /// Serves a call. `permit` is released when nothing is left of the call.
    pub async fn serve(self, mut request: Request, permit: Option<Permit>, next: Next) -> Response {
        let permit = permit.map(Arc::new);
        request.extensions_mut().insert(permit.clone());
        let may_idle = self.may_idle;
        let is_grpc = is_grpc(&request);
        let call = Arc::new(Call {
            request: Mutex::default(),
            response: Mutex::default(),
            abort_status: OnceLock::new(),
            counter: Mutex::new(self.connection.0.live.clone()),
            _permit: permit,
        });
        let request = request.map(|body| {
            lock(&call.request).body = body;
            Body::new(RequestBody {
                call: call.clone(),
                may_idle,
            })
        });
        tasks::spawn(self.watch(Arc::downgrade(&call)));

        // If the client cancels, this future is dropped, but blocking work of the handler continues.
        // In a task of its own, the handler keeps the call and its permit until that work ends.
        let caller = WaitingCaller::default();
        let response = caller.scope(next.run(request));
        let handler = tokio::spawn(async move {
            response.await.map(|body| {
                let waiting_since = Some(Instant::now());
                *lock(&call.response) = BodyState {
                    body,
                    waiting_since,
                    ..BodyState::default()
                };
                Body::new(ResponseBody {
                    call,
                    is_grpc,
                    is_finished: false,
                })
            })
        });
        handler
            .await
            .unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    }

    async fn watch(self, call: Weak<Call>) {
        loop {
            tokio::time::sleep(self.check_interval).await;
            let Some(call) = call.upgrade() else { return };
            if call.abort_status.get().is_none() {
                let Some(status) = self.reason_to_end(&call) else {
                    continue;
                };
                call.abort_status.get_or_init(|| status);
                *lock(&call.counter) = self.connection.0.aborted.clone();
            }
            // Repeat this at every check after the abort: a running handler may still respond.
            clear(&call.request);
            clear(&call.response);
        }
    }

    fn reason_to_end(&self, call: &Call) -> Option<Status> {
        if let Err(error) = (self.check_access)() {
            return Some(to_status(&error));
        }
        let has_stalled = |state: &Mutex<BodyState>| {
            lock(state)
                .waiting_since
                .is_some_and(|since| since.elapsed() > self.stall_timeout)
        };

        // `UNAVAILABLE` looks like a broken connection, so a client that follows a run reconnects.
        (has_stalled(&call.request) || has_stalled(&call.response)).then(|| {
            let timeout = self.stall_timeout;
            Status::unavailable(format!("the client sent and read nothing for {timeout:?}"))
        })
    }
}

/// Drops a body with all that produces it, and wakes its reader.
fn clear(state: &Mutex<BodyState>) {
    let state = std::mem::take(&mut *lock(state));
    if let Some(waker) = state.waker {
        waker.wake();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

type Polled = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

struct RequestBody {
    call: Arc<Call>,
    /// Whether the client may be idle indefinitely.
    may_idle: bool,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let mut state = lock(&self.call.request);
        if let Some(status) = self.call.abort_status.get() {
            return Poll::Ready(Some(Err(axum::Error::new(status.clone()))));
        }
        state.waker = Some(context.waker().clone());
        let polled = Pin::new(&mut state.body).poll_frame(context);
        if polled.is_ready() {
            state.waiting_since = None;
        } else if !self.may_idle {
            state.waiting_since.get_or_insert_with(Instant::now);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        // An abort leaves an empty body behind, which must not pass for the end of the request.
        lock(&self.call.request).body.is_end_stream() && self.call.abort_status.get().is_none()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        clear(&self.call.request);
    }
}

struct ResponseBody {
    call: Arc<Call>,
    is_grpc: bool,
    is_finished: bool,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        if this.is_finished {
            return Poll::Ready(None);
        }
        let mut state = lock(&this.call.response);
        if let Some(status) = this.call.abort_status.get() {
            this.is_finished = true;
            return Poll::Ready(Some(last_frame(status, this.is_grpc)));
        }

        // Waiting for the handler is not the client's fault, so the stall timer stops meanwhile.
        if state.pending.is_empty() {
            state.waiting_since = None;
            state.waker = Some(context.waker().clone());
            let frame = ready!(Pin::new(&mut state.body).poll_frame(context));
            state.waiting_since = Some(Instant::now());
            match frame.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => state.pending = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }

        state.waiting_since = Some(Instant::now());
        let length = state.pending.len().min(CHUNK_BYTES);
        let chunk = keep_with(state.pending.split_to(length), this.call.clone());
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        let state = lock(&self.call.response);
        let is_complete = state.pending.is_empty() && state.body.is_end_stream();
        self.is_finished || (is_complete && self.call.abort_status.get().is_none())
    }

    fn size_hint(&self) -> SizeHint {
        let state = lock(&self.call.response);
        match state.body.size_hint().exact() {
            Some(bytes) if self.call.abort_status.get().is_none() => {
                SizeHint::with_exact(bytes + state.pending.len() as u64)
            }
            _ => SizeHint::new(),
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        clear(&self.call.response);
        // The last chunks may still wait for the client.
        lock(&self.call.response).waiting_since = Some(Instant::now());
    }
}

/// Keeps `guard` alive for as long as the data, which can outlive its body in a send buffer.
pub(super) fn keep_with(data: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<G> {
        data: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    Bytes::from_owner(Guarded {
        data,
        _guard: guard,
    })
}

/// The end of a response that was cut off: a status for gRPC, and else a broken transfer.
pub(super) fn last_frame(status: &Status, is_grpc: bool) -> Result<Frame<Bytes>, axum::Error> {
    let mut trailers = HeaderMap::new();
    if is_grpc && status.add_header(&mut trailers).is_ok() {
        return Ok(Frame::trailers(trailers));
    }
    Err(axum::Error::new(status.clone()))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::middleware::from_fn;
    use dagmar_daemon::budgets::abandonment::wait_until_abandoned;
    use tokio::sync::mpsc;
    use tower::ServiceExt;

    use super::*;

    #[tokio::test]
    async fn a_handler_learns_that_its_caller_has_gone_away() {
        let (sender, mut events) = mpsc::unbounded_channel();
        let handler = move || async move {
            sender.send("started").unwrap();
            wait_until_abandoned().await;
            sender.send("abandoned").unwrap();
        };
        let watch = |request: Request, next: Next| {
            let watchdog = Watchdog {
                check_interval: CHECK_INTERVAL,
                stall_timeout: Duration::MAX,
                may_idle: false,
                check_access: Box::new(|| Ok(())),
                connection: OpenCalls::default(),
            };
            watchdog.serve(request, None, next)
        };
        let server = Router::new().fallback(handler).layer(from_fn(watch));
        let call = tokio::spawn(server.oneshot(Request::new(Body::empty())));
        assert_eq!(events.recv().await, Some("started"));

        call.abort();
        assert_eq!(events.recv().await, Some("abandoned"));
    }
}
