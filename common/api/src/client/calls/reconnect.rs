//! What happens while a coordinator is unreachable: calls are retried with a backoff, and the
//! streams of a run's changes and output resume where they broke off.
//!
//! A reopened stream repeats some messages, which are filtered out here. Changes resume at the last
//! index of the Raft log that was seen. Output starts over, and the bytes that were already
//! delivered are skipped for each attempt.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dagmar_daemon::tasks;
use dagmar_proto::convert::{from_status, is_transport_error};
use dagmar_proto::transport::{Rpc, Streaming};
use dagmar_proto::v1;
use dagmar_run_log::NodeStatus;
use dagmar_run_log::watch::{LogFragment, LogQuery, RunChange, WatchDetail};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{LogIndex, RunId};
use dagmar_types::step_path::format_step_path;
use tonic::Status;

use super::{STREAM_BUFFER_MAX, Server};
use crate::client::{Client, connection};

const BACKOFF_INITIAL: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The total backoff. A coordinator needs seconds to restart, and its host a minute.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);

/// The backoff between attempts to reach a coordinator.
#[derive(Debug)]
pub struct ReconnectBackoff {
    next: Duration,
    remaining: Duration,
}

impl ReconnectBackoff {
    /// No retries for the owner of a local run: once it is gone, it does not come back.
    fn for_server(server: &Server) -> ReconnectBackoff {
        let remaining = match server {
            Server::Coordinator(..) => RECONNECT_TIMEOUT,
            Server::Owner { .. } => Duration::ZERO,
        };
        ReconnectBackoff {
            next: BACKOFF_INITIAL,
            remaining,
        }
    }
}

impl Iterator for ReconnectBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let delay = self.next.min(self.remaining);
        self.remaining -= delay;
        self.next = (delay * 2).min(BACKOFF_MAX);
        (!delay.is_zero()).then_some(delay)
    }
}

/// Consumes a stream, and tracks its position so that a new stream can resume there.
pub trait ResumableStream: Send + 'static {
    type Request: Rpc<Response = Streaming<Self::Message>>;
    type Message: Send + 'static;
    type Item: Send + 'static;
    /// Whether to notify the user of outages. A command may follow both the changes and the output
    /// of a run, and should report each outage once.
    const REPORTS_OUTAGES: bool;

    /// The request that opens the stream at its current position.
    fn request(&mut self) -> Self::Request;

    /// `None` if the message is a duplicate or invalid.
    fn on_message(&mut self, message: Self::Message) -> Option<Self::Item>;

    /// Whether the stream is complete if it ends now.
    fn is_complete(&self) -> bool;

    /// The last item for the reader, if any, after the stream has failed for good.
    fn on_error(&self, error: Error) -> Option<Self::Item>;
}

impl Client {
    /// Retries up to `max_retries` times while the coordinator is unreachable. The request must be
    /// idempotent.
    pub(super) fn call_with_retries<M>(
        &self,
        max_retries: usize,
        mut call: impl FnMut() -> Result<M, Error>,
    ) -> Result<M, Error> {
        let mut delays = ReconnectBackoff::for_server(&self.target.server).take(max_retries);
        loop {
            match call() {
                Err(error) if error.code == Code::Unreachable => match delays.next() {
                    Some(delay) => std::thread::sleep(delay),
                    None => return Err(error),
                },
                response => return response,
            }
            // Reconnect explicitly: a coordinator that is cut off from the others keeps its
            // connections open, so every retry would go to it again.
            self.reconnect_to_leader();
        }
    }

    /// Forwards a stream from a dedicated thread. If the server is permanently gone, the channel
    /// closes early, and readers notice that the last message is missing.
    pub(super) fn follow<F: ResumableStream>(
        &self,
        mut follower: F,
    ) -> Result<Receiver<F::Item>, Error> {
        let stream = match self.call(follower.request()) {
            // A coordinator may die right after it has accepted the run.
            Err(error) if error.code == Code::Unreachable => self.reopen(&mut follower, error)?,
            opened => opened?,
        };

        if let Server::Coordinator(addresses, credentials) = &self.target.server {
            // Learn the other coordinators now, so that the stream can fail over to them.
            let addresses = addresses.clone();
            let credentials = credentials.clone();
            let connection = self.connection();
            tasks::spawn_on(self.runtime.handle(), async move {
                connection::discover_members(&addresses, &credentials, connection).await;
            });
        }

        let (sender, receiver) = bounded(STREAM_BUFFER_MAX);
        let client = self.clone();
        let spawned = std::thread::Builder::new()
            .name("follow".to_owned())
            .spawn(move || client.forward_with_reconnects(&mut follower, stream, &sender));
        match spawned {
            Ok(_) => Ok(receiver),
            Err(error) => Err(Error::new(
                Code::Internal,
                format!("cannot start a thread: {error}"),
            )),
        }
    }

    /// Waits for a coordinator and reopens the stream. The owner of a local run does not come back,
    /// so its `error` is returned.
    fn reopen<F: ResumableStream>(
        &self,
        follower: &mut F,
        error: Error,
    ) -> Result<Streaming<F::Message>, Error> {
        let Server::Coordinator(addresses, _) = &self.target.server else {
            return Err(error);
        };
        let is_single_node = addresses.all().len() == 1;
        self.report_outage::<F>(if is_single_node {
            "the coordinator is unreachable; the run continues, waiting to reconnect"
        } else {
            "a coordinator is unreachable; the run continues on the others"
        });
        // Only `RECONNECT_TIMEOUT` limits these retries.
        let stream = self.call_with_retries(usize::MAX, || self.call(follower.request()))?;
        if is_single_node {
            self.report_outage::<F>("reconnected to the coordinator");
        }
        Ok(stream)
    }

    fn report_outage<F: ResumableStream>(&self, message: &str) {
        if F::REPORTS_OUTAGES {
            self.notices.info(message);
        }
    }

    fn forward_with_reconnects<F: ResumableStream>(
        &self,
        follower: &mut F,
        mut stream: Streaming<F::Message>,
        sender: &Sender<F::Item>,
    ) {
        loop {
            let reopened = match self.forward_until_end(follower, &mut stream, sender) {
                StreamEnd::Complete | StreamEnd::ReaderGone => return,
                StreamEnd::Disconnected(error) => self.reopen(follower, error),
                StreamEnd::Failed(error) => Err(error),
            };
            match reopened {
                Ok(next) => stream = next,
                Err(error) => {
                    if let Some(item) = follower.on_error(error) {
                        // The reader may have gone away.
                        let _ = sender.send(item);
                    }
                    return;
                }
            }
        }
    }

    fn forward_until_end<F: ResumableStream>(
        &self,
        follower: &mut F,
        stream: &mut Streaming<F::Message>,
        sender: &Sender<F::Item>,
    ) -> StreamEnd {
        loop {
            let message = match tasks::block_on(&self.runtime, stream.message()) {
                Ok(Some(message)) => message,
                Ok(None) if follower.is_complete() => return StreamEnd::Complete,
                Ok(None) => {
                    let error = Error::new(Code::Unreachable, "the stream ended early");
                    return StreamEnd::Disconnected(error);
                }
                Err(status) if is_disconnection(&status) => {
                    return StreamEnd::Disconnected(self.target.to_error(&status));
                }
                Err(status) => return StreamEnd::Failed(self.target.to_error(&status)),
            };
            if let Some(item) = follower.on_message(message)
                && sender.send(item).is_err()
            {
                return StreamEnd::ReaderGone;
            }
        }
    }
}

/// Why one gRPC stream is no longer forwarded.
enum StreamEnd {
    Complete,
    ReaderGone,
    Disconnected(Error),
    Failed(Error),
}

/// Whether the server has gone. A coordinator that shuts down gracefully reports `Interrupted`.
fn is_disconnection(status: &Status) -> bool {
    is_transport_error(status) || from_status(status).code == Code::Interrupted
}

/// Follows the changes of a run.
pub struct ChangeStream {
    run: RunId,
    detail: WatchDetail,
    /// The highest log index of a delivered change; `None` means changes from now on.
    last_index: Option<LogIndex>,
    /// The changes already delivered for that index.
    delivered: Vec<ChangeKey>,
    has_ended: bool,
}

/// Tells apart the changes that one log entry causes.
#[derive(PartialEq)]
struct ChangeKey {
    path: Arc<str>,
    status: NodeStatus,
    attempt: u32,
}

impl ChangeStream {
    /// Follows from the start of the run, or from now on.
    pub fn new(run: &RunId, detail: WatchDetail, from_start: bool) -> ChangeStream {
        let last_index = from_start.then_some(LogIndex(0));
        ChangeStream {
            run: run.clone(),
            detail,
            last_index,
            delivered: Vec::new(),
            has_ended: false,
        }
    }
}

impl ResumableStream for ChangeStream {
    type Request = v1::WatchRunRequest;
    type Message = v1::WatchRunResponse;
    type Item = RunChange;
    const REPORTS_OUTAGES: bool = true;

    fn request(&mut self) -> Self::Request {
        v1::WatchRunRequest {
            run_id: self.run.as_str().to_owned(),
            all_changes: self.detail == WatchDetail::AllChanges,
            // Despite its name, `after_index` is inclusive: one log entry can cause several changes,
            // and only some may have arrived. `on_message` drops those that have.
            after_index: self.last_index.map(|last| last.0),
        }
    }

    fn on_message(&mut self, message: v1::WatchRunResponse) -> Option<RunChange> {
        let change = RunChange::try_from(message).ok()?;
        self.has_ended |= matches!(change, RunChange::Ended { .. });
        if let RunChange::Step(step) = &change {
            let key = ChangeKey {
                path: step.path.clone(),
                status: step.status,
                attempt: step.attempt,
            };
            if self.last_index == Some(step.index) && self.delivered.contains(&key) {
                return None;
            }
            if self.last_index.is_none_or(|last| last < step.index) {
                self.last_index = Some(step.index);
                self.delivered.clear();
            }
            self.delivered.push(key);
        }
        Some(change)
    }

    fn is_complete(&self) -> bool {
        self.has_ended
    }

    fn on_error(&self, _: Error) -> Option<RunChange> {
        None
    }
}

/// Follows a run's output. Each new stream replays it from the start.
pub struct OutputStream {
    run: RunId,
    query: LogQuery,
    delivered: SortedMap<AttemptKey, DeliveredOutput>,
    /// What the current stream has yet to repeat of the output already delivered.
    to_skip: SortedMap<AttemptKey, DeliveredOutput>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AttemptKey {
    path: Arc<str>,
    attempt: u32,
}

/// The delivered output of one attempt: bytes, and end markers. There can be several markers,
/// since a lost attempt and its replacement have the same number.
#[derive(Clone, Copy, Debug, Default)]
struct DeliveredOutput {
    bytes: usize,
    ends: u32,
}

impl OutputStream {
    pub fn new(run: &RunId, query: LogQuery) -> OutputStream {
        let delivered = SortedMap::new();
        let to_skip = SortedMap::new();
        OutputStream {
            run: run.clone(),
            query,
            delivered,
            to_skip,
        }
    }

    /// The part of a fragment that is new.
    fn deduplicate(&mut self, mut fragment: LogFragment) -> Option<LogFragment> {
        let attempt = AttemptKey {
            path: fragment.path.clone(),
            attempt: fragment.attempt,
        };
        let to_skip = self.to_skip.entry(attempt.clone()).or_default();
        let repeated = to_skip.bytes.min(fragment.bytes.len());
        to_skip.bytes -= repeated;
        fragment.bytes.drain(..repeated);
        // Any gap before this fragment was reported when its start was first delivered.
        if repeated > 0 {
            fragment.omitted_bytes = 0;
        }
        if fragment.end.is_some() && to_skip.ends > 0 {
            to_skip.ends -= 1;
            fragment.end = None;
        }

        let delivered = self.delivered.entry(attempt).or_default();
        delivered.bytes += fragment.bytes.len();
        delivered.ends += u32::from(fragment.end.is_some());
        (!fragment.bytes.is_empty() || fragment.end.is_some()).then_some(fragment)
    }
}

impl ResumableStream for OutputStream {
    type Request = v1::ReadLogsRequest;
    type Message = v1::ReadLogsResponse;
    type Item = Result<LogFragment, Error>;
    const REPORTS_OUTAGES: bool = false;

    fn request(&mut self) -> Self::Request {
        self.to_skip = self.delivered.clone();
        v1::ReadLogsRequest {
            run_id: self.run.as_str().to_owned(),
            path: format_step_path(self.query.path.as_deref().unwrap_or_default()),
            attempt: self.query.attempt.unwrap_or(0),
            follow: self.query.follow,
            stop_at_step_end: self.query.stop_at_step_end,
            offset: self.query.offset,
            include_metrics: self.query.include_metrics,
        }
    }

    fn on_message(&mut self, message: v1::ReadLogsResponse) -> Option<Result<LogFragment, Error>> {
        self.deduplicate(LogFragment::from(message)).map(Ok)
    }

    /// Only a complete stream ends without an error.
    fn is_complete(&self) -> bool {
        true
    }

    fn on_error(&self, error: Error) -> Option<Result<LogFragment, Error>> {
        Some(Err(error))
    }
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::watch::LogEnd;
    use dagmar_types::log_text::LogStream;

    use super::*;

    #[test]
    fn an_unreachable_coordinator_is_retried_for_two_minutes() {
        let delays = ReconnectBackoff {
            next: BACKOFF_INITIAL,
            remaining: RECONNECT_TIMEOUT,
        };
        let delays: Vec<Duration> = delays.collect();
        assert_eq!(delays[..2], [BACKOFF_INITIAL, BACKOFF_INITIAL * 2]);
        assert_eq!(delays.iter().sum::<Duration>(), RECONNECT_TIMEOUT);
    }

    #[test]
    fn replayed_output_is_delivered_once() {
        let mut output = OutputStream::new(&RunId::new("r"), LogQuery::default());
        let deliver = |output: &mut OutputStream, text: &str, is_last: bool| {
            let end = is_last.then(LogEnd::default);
            let path = "one".into();
            let bytes = text.as_bytes().to_vec();
            let stream = LogStream::Stdout;
            let fragment = LogFragment {
                path,
                attempt: 1,
                stream,
                at: None,
                omitted_bytes: 0,
                bytes,
                end,
            };
            let item = output.deduplicate(fragment);
            item.map(|delivered| {
                (
                    String::from_utf8(delivered.bytes).unwrap_or_default(),
                    delivered.end.is_some(),
                )
            })
        };

        assert_eq!(
            deliver(&mut output, "ab", false),
            Some(("ab".to_owned(), false))
        );

        output.to_skip = output.delivered.clone();
        assert_eq!(deliver(&mut output, "a", false), None);
        assert_eq!(
            deliver(&mut output, "bc", true),
            Some(("c".to_owned(), true))
        );

        output.to_skip = output.delivered.clone();
        assert_eq!(deliver(&mut output, "abc", true), None);
    }

    #[test]
    fn replayed_changes_are_delivered_once() {
        let mut changes = ChangeStream::new(&RunId::new("r"), WatchDetail::Steps, true);
        let step = |path: &str, index: u64| v1::WatchRunResponse {
            change: Some(v1::watch_run_response::Change::Step(v1::StepChange {
                time: Some(<_>::default()),
                path: path.to_owned(),
                status: v1::NodeStatus::Succeeded.into(),
                index,
                ..v1::StepChange::default()
            })),
        };

        assert!(changes.on_message(step("a", 4)).is_some());
        assert!(
            changes.on_message(step("a", 4)).is_none(),
            "already delivered"
        );
        assert!(
            changes.on_message(step("b", 4)).is_some(),
            "a new change of the same entry"
        );
        assert!(changes.on_message(step("a", 5)).is_some());
    }
}
