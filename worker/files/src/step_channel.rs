//! The connection on which a running step calls other tasks or yields items.
//!
//! The step's process writes one numbered request on each line. The channel forwards them to the
//! leader of the cluster, and writes back the leader's answers, which contain the numbered results
//! of calls.
//!
//! The process keeps its requests until the leader has accepted them, and sends its position in
//! both sequences whenever it connects. So a restarted daemon needs no record of what its
//! predecessor has seen.
//!
//! One thread serves each direction. Both are bounded: requests are not read while too many are
//! unaccepted, and the leader is queried only when the last answer has been written.
//!
//! `sdk/python/src/dagmar/runtime/step_channel.py` is the other side.

mod messages;

use std::collections::VecDeque;
use std::io::{BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use dagmar_environment::host::limits::UNACCEPTED_REQUESTS_BYTES_MAX;
use dagmar_environment::host::step_socket;
use dagmar_environment::task::secrets::masked_value;
use dagmar_leases::AgentInput;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{
    AddedWork, ProgressAnswer, ProgressQuery, StartTrial, StepProgress, StepRequests,
};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;
use messages::{ChannelError, RequestReader, Sign, progress_message};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::returned_data::declared_kind;

/// Each connection causes a query to the leader, so a step cannot reconnect faster than this.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Passes a message to the state machine that talks to the leader. It does not block.
pub type AgentLink = Arc<dyn Fn(AgentInput) + Send + Sync>;

/// The point from which a process continues when it connects.
#[derive(Clone, Copy, Deserialize)]
pub struct ChannelPosition {
    /// The number of the first request that it will write.
    next_request: u64,
    next_delivery: u64,
}

pub struct Connection {
    pub(crate) stream: UnixStream,
    pub(crate) position: ChannelPosition,
    pub(crate) agent: AgentLink,
    pub(crate) sign: Box<Sign>,
}

/// The channel of one attempt, across all its connections to this daemon.
pub struct StepChannel {
    fence: Fence,
    /// The directory of the project, or the trial's copy of it.
    pub(crate) project: PathBuf,
    pub(crate) masks: Option<Masks>,
    state: Mutex<ChannelState>,
    changed: Condvar,
}

#[derive(Default)]
struct ChannelState {
    connection: Option<Arc<Connection>>,
    /// The number of the first request that neither the agent nor the log has. None until the
    /// process connects.
    next_request: Option<u64>,
    unaccepted: VecDeque<ForwardedRequests>,
    unaccepted_bytes: usize,
    /// An answer of the leader that has yet to be written.
    answer: Option<ProgressAnswer>,
    /// Whether a secret was masked in a request.
    has_secret: bool,
    is_closed: bool,
}

struct ForwardedRequests {
    /// The number after that of the last request in the batch.
    end: u64,
    bytes: usize,
}

/// The value of `$DAGMAR_ADDED_WORK`. A generator without it returns its whole list at the end.
pub fn added_work_variable(start: &StartTrial) -> Option<&'static str> {
    match start.added_work? {
        AddedWork::Calls {
            has_earlier_calls: false,
        } => Some("calls"),
        AddedWork::Calls {
            has_earlier_calls: true,
        } => Some("more_calls"),
        AddedWork::Items => kind_of_items(start),
    }
}

fn kind_of_items(start: &StartTrial) -> Option<&'static str> {
    let task = &start.task;
    // A plugin may run the step on a host from which the socket is out of reach. A process that
    // runs several steps at once cannot give up its CPUs for one of them.
    if task.environment.executor.is_some() || task.concurrency().is_some() {
        return None;
    }
    let returned = task.returns.first()?;
    Some(match declared_kind(task, &start.kinds, &returned.name) {
        ParameterKind::File => "files",
        ParameterKind::Dir => "dirs",
        _ => "items",
    })
}

impl StepChannel {
    pub fn new(fence: Fence, project: PathBuf, masks: Option<Masks>) -> Self {
        StepChannel {
            fence,
            project,
            masks,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub fn was_opened(&self) -> bool {
        lock(&self.state).next_request.is_some()
    }

    /// None if the value contains none of the step's secrets.
    pub fn masked(&self, value: &Value) -> Option<Value> {
        masked_value(self.masks.as_ref()?, value)
    }

    /// Takes an answer of the leader. It does not block.
    pub fn deliver(&self, answer: ProgressAnswer) {
        let mut state = lock(&self.state);
        let accepted = answer.progress.accepted;
        while let Some(&ForwardedRequests { end, bytes }) = state.unaccepted.front()
            && end <= accepted
        {
            state.unaccepted.pop_front();
            state.unaccepted_bytes -= bytes;
        }
        // An earlier daemon may have passed on more than the process knew to be accepted.
        state.next_request = state.next_request.max(Some(accepted));
        state.answer = Some(answer);
        self.changed.notify_all();
    }

    /// Ends the threads of an attempt that has ended.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.disconnect();
        self.changed.notify_all();
    }

    /// Serves a connection until it ends, or until a newer one replaces it.
    pub fn serve(&self, connection: Connection) {
        if self.was_opened() {
            thread::sleep(RECONNECT_DELAY);
        }
        let connection = Arc::new(connection);
        let served = self
            .attach(&connection)
            .and_then(|()| self.exchange(&connection));
        if let Err(error) = served
            && !matches!(error, ChannelError::Disconnected)
        {
            // This fails only if the process has left.
            let _ = connection.send(&json!({ "error": error.to_string() }));
        }
    }

    /// Makes this the current connection, and disconnects the previous one.
    fn attach(&self, connection: &Arc<Connection>) -> Result<(), ChannelError> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(ChannelError::Disconnected);
        }
        let first = connection.position.next_request;
        if first > *state.next_request.get_or_insert(first) {
            return Err(ChannelError::MissingRequests);
        }
        state.disconnect();
        state.connection = Some(connection.clone());
        self.changed.notify_all();
        Ok(())
    }

    fn exchange(&self, connection: &Connection) -> Result<(), ChannelError> {
        connection.send(&json!({ "ready": true }))?;
        thread::scope(|scope| {
            let writer = thread::Builder::new()
                .name("progress".to_owned())
                .spawn_scoped(scope, || self.write_progress(connection));
            let result = match writer {
                Ok(_) => self.read_requests(connection),
                // The host is short of threads. The process will connect again.
                Err(_) => Err(ChannelError::Disconnected),
            };

            // This ends the writer, but leaves the socket open for the error message.
            let mut state = lock(&self.state);
            if state.is_current(connection) {
                state.connection = None;
                self.changed.notify_all();
            }
            result
        })
    }

    fn read_requests(&self, connection: &Connection) -> Result<(), ChannelError> {
        let mut reader =
            RequestReader::new(BufReader::new(&connection.stream), self.masks.as_ref());
        let mut first = connection.position.next_request;
        loop {
            let requests = StepRequests {
                fence: self.fence,
                first,
                requests: reader.read_batch()?,
            };
            first = requests.end();

            let mut state = self.wait_until(connection, ChannelState::has_room)?;
            state.has_secret |= reader.has_masked();
            // The lock is held, so that the requests of a newer connection cannot overtake these.
            if let Some(requests) = state.register_new(requests) {
                (connection.agent)(AgentInput::Requests(requests));
            }
        }
    }

    fn write_progress(&self, connection: &Connection) -> Result<(), ChannelError> {
        let mut query = ProgressQuery::first(self.fence, connection.position.next_delivery);
        loop {
            let progress = self.ask_leader(connection, query)?;
            let has_secret = lock(&self.state).has_secret;
            connection.send(&progress_message(&progress, has_secret, &*connection.sign))?;
            query = ProgressQuery::after(&progress);
        }
    }

    fn ask_leader(
        &self,
        connection: &Connection,
        query: ProgressQuery,
    ) -> Result<StepProgress, ChannelError> {
        let state = lock(&self.state);
        if state.is_current(connection) {
            // The lock is held, so that this cannot replace the query of a newer connection.
            (connection.agent)(AgentInput::QueryProgress(query));
        }
        drop(state);

        loop {
            let mut state = self.wait_until(connection, |state| state.answer.is_some())?;
            if let Some(answer) = state.answer.take()
                && answer.query == query
            {
                return Ok(answer.progress);
            }
        }
    }

    /// Fails as soon as the connection is no longer the current one.
    fn wait_until(
        &self,
        connection: &Connection,
        is_ready: fn(&ChannelState) -> bool,
    ) -> Result<MutexGuard<'_, ChannelState>, ChannelError> {
        let mut state = lock(&self.state);
        while state.is_current(connection) {
            if is_ready(&state) {
                return Ok(state);
            }
            state = self
                .changed
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
        Err(ChannelError::Disconnected)
    }
}

impl ChannelState {
    fn is_current(&self, connection: &Connection) -> bool {
        self.connection
            .as_deref()
            .is_some_and(|current| std::ptr::eq(current, connection))
    }

    fn has_room(&self) -> bool {
        self.unaccepted_bytes < UNACCEPTED_REQUESTS_BYTES_MAX
    }

    fn disconnect(&mut self) {
        if let Some(connection) = self.connection.take() {
            // This wakes the threads that are blocked on the socket. It fails if that is closed.
            let _ = connection.stream.shutdown(Shutdown::Both);
        }
    }

    /// Returns the requests that no earlier connection has passed on, and counts them as unaccepted.
    fn register_new(&mut self, mut requests: StepRequests) -> Option<StepRequests> {
        let next_request = self.next_request?;
        let end = requests.end();
        if end <= next_request {
            return None;
        }
        let repeated = next_request - requests.first;
        requests.requests.drain(..repeated as usize);
        requests.first = next_request;

        let bytes = requests.bytes();
        self.unaccepted.push_back(ForwardedRequests { end, bytes });
        self.unaccepted_bytes += bytes;
        self.next_request = Some(end);
        Some(requests)
    }
}

impl Connection {
    fn send(&self, message: &Json) -> Result<(), ChannelError> {
        step_socket::frame(message)
            .and_then(|frame| (&self.stream).write_all(&frame))
            .or(Err(ChannelError::Disconnected))
    }
}
