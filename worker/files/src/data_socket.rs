//! The socket on which running steps ask for data in their scope.
//!
//! A connection carries one request: a line of JSON with the attempt's token. Each reply is a frame
//! of [`step_socket`], possibly with an open file attached. The client acknowledges each file with
//! one byte. The last reply has `end`, `error` or `busy`. Open files reach steps that cannot see the
//! store: those of another user, and those in containers.
//!
//! A step that adds work to its run uses this socket too: it opens a [`StepChannel`] on it, and
//! stores and fetches values as the `values` module describes.
//!
//! [`StepChannel`]: super::step_channel::StepChannel

mod values;

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use dagmar_environment::host::error_text::single_line;
use dagmar_environment::host::limits::{
    ATTEMPT_CHANNELS_MAX, ATTEMPT_DATA_REQUESTS_MAX, DATA_REQUESTS_MAX,
};
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::step_socket::{self, AttemptPermits, Refusal, StepSocket};
use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::tree::{self, ContentReader};
use dagmar_storage::{BlobSource, regular_file};
use dagmar_supervisor::descriptors::send_files;
use dagmar_supervisor::sync::lock;
use dagmar_types::artifact::{PathPattern, is_literal};
use dagmar_types::data::DataRef;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::large_value;
use rustix::net::SendFlags;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::attempts::{Attempt, OBJECTS_SUBDIR};
use super::jobs::spawn_stage_thread;
use super::outages::is_outage;
use super::step_channel::{ChannelPosition, Connection};
use super::workspaces::{Workspaces, is_staging_failure, is_transient};

/// How long the arguments of a function wait for the store before their trial is returned.
const ARGUMENT_WAIT_MAX: Duration = Duration::from_secs(10);
/// For how long a request is tried again after another temporary error, and how often.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct DataSocket {
    path: PathBuf,
    key: SigningKey,
    _socket: StepSocket,
}

/// The secret from which tokens are derived. It is stored, so that they survive a restart.
#[derive(Clone, Copy)]
struct SigningKey([u8; 32]);

#[derive(Deserialize)]
struct Request {
    token: String,
    /// Opens the channel of the step. Such a request has no subject.
    channel: Option<ChannelPosition>,
    /// The length of the value that follows, for the subjects that have one.
    #[serde(default)]
    value_bytes: usize,
    #[serde(flatten)]
    subject: Option<Subject>,
}

/// The connections that are being served. Channels stay open, so they have their own budget.
#[derive(Default)]
struct Budgets {
    requests: AttemptPermits,
    channels: AttemptPermits,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Subject {
    /// The data that a parameter refers to.
    Parameter(String),
    /// The same, before the step's function is called.
    Argument(String),
    /// The artifacts that match a pattern.
    Artifacts(String),
    /// Stores the files and objects in a value. The text names the value in errors.
    StoreData(String),
    /// Stores the text of a large value, named in the same way.
    StoreText(String),
    /// The large values in the result of a call. The text is the signature of that result.
    ResultTexts(String),
    /// The same, followed by the files and objects in the result.
    ResultData(String),
    /// The step is writing a large object to the file with this name. There is no reply.
    GrowingObject(String),
}

impl DataSocket {
    /// Listens in a subdirectory of its own. A container mounts that, and so finds the socket of
    /// the next daemon, too.
    pub fn open(root: &Path, workspaces: Weak<Workspaces>) -> io::Result<DataSocket> {
        let path = root.join("worker/socket");
        let parent = path.parent().unwrap_or(root);
        fs::create_dir_all(parent)?;
        let key = SigningKey::load_or_create(&root.join("key"))?;
        let socket = StepSocket::bind(&path)?;

        // The socket has the group of the task user, if there is one.
        let mode = if run_as::current().is_some() {
            0o660
        } else {
            0o600
        };
        fs::set_permissions(&path, Permissions::from_mode(mode))?;

        let budgets = Budgets::default();
        socket.serve("data", move |stream, line| {
            admit(&workspaces, key, &budgets, stream, line)
        })?;
        Ok(DataSocket {
            path,
            key,
            _socket: socket,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn token(&self, fence: Fence) -> String {
        self.key.token(fence)
    }

    pub fn authenticate(&self, token: &str) -> Option<Fence> {
        self.key.authenticate(token)
    }
}

impl SigningKey {
    fn load_or_create(path: &Path) -> io::Result<SigningKey> {
        let stored = regular_file::open(path).and_then(|file| regular_file::read(file, 32));
        if let Some(key) = stored.ok().and_then(|bytes| bytes.try_into().ok()) {
            return Ok(SigningKey(key));
        }
        let mut key = [0; 32];
        let file = AtomicFile::create_private(path)?;
        getrandom::fill(&mut key)?;
        file.as_file().write_all(&key)?;
        file.commit(Durability::None)?;
        Ok(SigningKey(key))
    }

    fn token(self, fence: Fence) -> String {
        format!(
            "{fence}-{:.32}",
            Digest::of(&[&self.0[..], &fence.0.to_be_bytes()].concat())
        )
    }

    /// Proves that this worker has delivered a value to an attempt. The worker thus need not
    /// remember which data the attempt may fetch, and a restart changes nothing.
    fn sign(self, fence: Fence, json: &str) -> Digest {
        let value = Digest::of(json.as_bytes());
        Digest::of(&[&self.0[..], &fence.0.to_be_bytes(), &value.0].concat())
    }

    fn authenticate(self, token: &str) -> Option<Fence> {
        let (number, _) = token.split_once('-')?;
        let fence = Fence(number.parse().ok()?);
        // Comparing hashes reveals nothing about the token through timing.
        (Digest::of(token.as_bytes()) == Digest::of(self.token(fence).as_bytes())).then_some(fence)
    }
}

/// Starts the thread that serves a request, if the budgets of its attempt and its tenant allow it.
fn admit(
    workspaces: &Weak<Workspaces>,
    key: SigningKey,
    budgets: &Budgets,
    stream: &UnixStream,
    line: &[u8],
) -> Result<(), Refusal> {
    let workspaces = workspaces.upgrade().ok_or(Refusal::Busy)?;
    let request: Request = serde_json::from_slice(line).or(Err(Refusal::UnknownStep))?;
    let fence = key
        .authenticate(&request.token)
        .ok_or(Refusal::UnknownStep)?;
    let attempt = workspaces.attempts.get(fence).ok_or(Refusal::UnknownStep)?;

    if let Some(position) = request.channel {
        return admit_channel(
            &workspaces,
            key,
            &budgets.channels,
            attempt,
            position,
            stream,
        );
    }
    let subject = request.subject.ok_or(Refusal::UnknownStep)?;

    let permit = budgets.requests.take(fence, |holders| {
        let own = holders.iter().filter(|holder| **holder == fence).count();
        holders.len() < DATA_REQUESTS_MAX && own < ATTEMPT_DATA_REQUESTS_MAX
    })?;
    let stream = stream.try_clone().or(Err(Refusal::Busy))?;
    let work = move || {
        let _span = trial_span(&attempt.start.name).entered();
        let session = Session {
            workspaces: &workspaces,
            attempt,
            stream: &stream,
            key,
            value_bytes: request.value_bytes,
        };
        // If a connection ends early, its client makes another.
        if serve(session, subject).is_ok() {
            // Unread replies take memory in the kernel, so the request counts until its client
            // hangs up or sends something.
            let _ = (&stream).read_exact(&mut [0]);
        }
        drop(permit);
    };

    spawn_stage_thread("data", work)
        .map(drop)
        .or(Err(Refusal::Busy))
}

/// Starts the thread that serves the channel of an attempt.
fn admit_channel(
    workspaces: &Workspaces,
    key: SigningKey,
    permits: &AttemptPermits,
    attempt: Arc<Attempt>,
    position: ChannelPosition,
    stream: &UnixStream,
) -> Result<(), Refusal> {
    if attempt.channel().is_none() {
        return Err(Refusal::AddsNoWork);
    }
    let fence = attempt.start.fence;
    let permit = permits.take(fence, |holders| {
        let own = holders.iter().filter(|holder| **holder == fence).count();
        own < ATTEMPT_CHANNELS_MAX
    })?;
    let connection = Connection {
        stream: stream.try_clone().or(Err(Refusal::Busy))?,
        position,
        agent: workspaces.attempts.agent().ok_or(Refusal::Busy)?.clone(),
        sign: Box::new(move |json| key.sign(fence, json)),
    };

    let work = move || {
        let _span = trial_span(&attempt.start.name).entered();
        if let Some(channel) = attempt.channel() {
            channel.serve(connection);
        }
        drop(permit);
    };
    spawn_stage_thread("requests", work)
        .map(drop)
        .or(Err(Refusal::Busy))
}

fn serve(session: Session<'_>, subject: Subject) -> io::Result<()> {
    let Session {
        workspaces, stream, ..
    } = session;
    let served = match &subject {
        Subject::Parameter(name) | Subject::Argument(name) => session.send_parameter(name),
        Subject::Artifacts(pattern) => session.send_artifacts(pattern),
        Subject::StoreData(name) => session.store_data(name),
        Subject::StoreText(name) => session.store_text(name),
        Subject::ResultTexts(signature) => session.send_result_texts(signature),
        Subject::ResultData(signature) => session.send_result_data(signature),
        Subject::GrowingObject(name) => return session.follow_object(name),
    };

    let is_upload = workspaces.remote.is_some()
        && matches!(subject, Subject::StoreData(_) | Subject::StoreText(_));
    let trial = &session.attempt.start.name;
    match served {
        Ok(()) => {
            workspaces.store_waits.note_fetched(trial);
            reply(stream, &json!({ "end": true }), None)
        }
        Err(Failure::Connection(error)) => Err(error),
        Err(Failure::Data(error)) if is_upload && is_transient(&error) => {
            workspaces
                .store_waits
                .pause_after_failed_upload(trial, &error);
            reply(stream, &json!({ "busy": true }), None)
        }
        Err(Failure::Data(error)) if session.must_wait(&subject, &error) => {
            // The client asks again, so a long wait holds neither a thread nor memory here.
            workspaces
                .store_waits
                .pause_after_failed_fetch(trial, &error);
            reply(stream, &json!({ "busy": true }), None)
        }
        Err(Failure::Data(error)) => {
            // The function has not been called yet and the host is at fault, so the trial will be
            // returned instead of failed. See `Stages::observe`.
            if matches!(subject, Subject::Argument(_)) && is_staging_failure(&error) {
                session
                    .attempt
                    .staging_failure
                    .get_or_init(|| error.clone());
            }
            reply(stream, &json!({ "error": single_line(&error) }), None)
        }
    }
}

/// Whether a pattern of `catalog.get` has already fetched what a step requests.
fn covers(declared: &str, requested: &str) -> bool {
    if declared == requested {
        return true;
    }
    is_literal(requested)
        && PathPattern::new(declared).is_ok_and(|pattern| pattern.matches(requested))
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Data(#[from] Error),
}

struct Session<'a> {
    workspaces: &'a Workspaces,
    attempt: Arc<Attempt>,
    stream: &'a UnixStream,
    key: SigningKey,
    /// See [`Request::value_bytes`].
    value_bytes: usize,
}

impl Session<'_> {
    /// Whether the step should repeat a request that failed. A function that is running waits for
    /// as long as an outage lasts. One that has not been called is returned after a while, so that
    /// the wait does not use up its `timeout`.
    fn must_wait(&self, subject: &Subject, error: &Error) -> bool {
        if !self.workspaces.must_await_store(error) {
            return false;
        }
        let Subject::Argument(_) = subject else {
            return true;
        };
        let since = self.attempt.awaits_store_since.get_or_init(Instant::now);
        since.elapsed() < ARGUMENT_WAIT_MAX
    }

    /// Sends each reference in a parameter: with a path, or with the open blob of an object.
    fn send_parameter(&self, name: &str) -> Result<(), Failure> {
        let workspaces = self.workspaces;
        let attempt = &self.attempt;
        let Some(value) = attempt.start.scope.get(name) else {
            return Ok(());
        };
        if attempt.start.task.is_traced() {
            lock(&attempt.requests).parameters.insert(name.to_owned());
        }

        self.retry(|| workspaces.prefetch(&large_value::references_in(value)))?;
        for list in workspaces.value_reader(&attempt.start).data_lists(value) {
            self.send_references(&list?.references)?;
        }

        // The arguments of a resident process must outlive this attempt. The process asks for them
        // before those of the call, so all inputs that the attempt holds so far belong to the
        // process.
        let start = &attempt.start;
        if let Some(resident) = attempt.resident()
            && start
                .task
                .arguments_loaded_once(|name| start.scope.get(name))
                .contains_key(name)
        {
            resident.hold(attempt.inputs());
        }
        Ok(())
    }

    fn send_references(&self, references: &[DataRef]) -> Result<(), Failure> {
        let workspaces = self.workspaces;
        let attempt = &self.attempt;
        let objects: Vec<Digest> = references
            .iter()
            .filter(|reference| matches!(reference, DataRef::Object { .. }))
            .map(DataRef::hash)
            .collect();
        self.retry(|| workspaces.prefetch(&objects))?;
        // The loop below would fetch one file at a time.
        if references.len() > 1 && workspaces.remote.is_some() {
            self.retry(|| workspaces.provide_inputs(attempt, references))?;
        }
        for reference in references {
            let path = self.retry(|| workspaces.provide_input(attempt, reference))?;
            let blob = match reference {
                DataRef::Object { blob, .. } => Some(self.retry(|| workspaces.open_blob(*blob))?),
                DataRef::File { .. } | DataRef::Dir { .. } => None,
            };
            let path = path.as_ref().map(|path| path.as_os_str().as_bytes());
            let message = json!({ "reference": reference.to_value().to_json(), "path": path });
            self.send(&message, blob.as_ref())?;
        }
        Ok(())
    }

    /// Sends the matching files, unless `catalog.get` has put them in the step's directory.
    fn send_artifacts(&self, text: &str) -> Result<(), Failure> {
        let workspaces = self.workspaces;
        let attempt = &self.attempt;
        let declared = &attempt.start.task.catalog.get;
        if declared.iter().any(|pattern| covers(pattern, text)) {
            return Ok(());
        }
        let Ok(pattern) = PathPattern::new(text) else {
            return Ok(());
        };

        if attempt.start.task.is_traced() {
            lock(&attempt.requests).add_pattern(text)?;
        }

        let artifacts = attempt.start.scope.artifacts();
        let tree = self.retry(|| tree::select(workspaces, &artifacts, &pattern))?;
        let mut reader = ContentReader::new(workspaces);
        self.retry(|| reader.prefetch(tree.files().map(|(_, content)| content)))?;
        for entry in tree.entries() {
            let content = entry.content().or_else(|| tree.resolve_file(&entry.path));
            // A file of which only the hash was stored is not an error: the step's own directory
            // may still have it.
            let Some(content) = content.filter(|content| content.is_available()) else {
                continue;
            };
            self.send_file(&mut reader, &entry.path, content)?;
        }
        Ok(())
    }

    /// Hashes an object while it is written. If this fails, publishing hashes all of it.
    fn follow_object(&self, name: &str) -> io::Result<()> {
        let Attempt { scratch, start, .. } = &*self.attempt;
        let file = untrusted_files::open(&scratch.join(OBJECTS_SUBDIR).join(name))?;
        if !untrusted_files::is_inside(&file, scratch) {
            return Ok(());
        }
        let store = self.workspaces.store().map_err(io::Error::other)?;
        let is_running = || self.workspaces.attempts.get(start.fence).is_some();
        store.follow(&file, &is_running)
    }

    fn retry<T>(&self, mut fetch: impl FnMut() -> Result<T, Error>) -> Result<T, Failure> {
        let deadline = Instant::now() + RETRY_PERIOD;
        let fence = self.attempt.start.fence;

        // On a cluster, `serve` deals with outages. A local run can only meet that of a bucket.
        let is_local = self.workspaces.remote.is_none();
        let is_retryable =
            |error: &Error| error.code == Code::Busy || (is_local && is_outage(error));
        loop {
            match fetch() {
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {
                    if self.workspaces.attempts.get(fence).is_none() {
                        return Err(Failure::Data(Error::new(
                            Code::NotFound,
                            "the step has ended",
                        )));
                    }
                    std::thread::sleep(RETRY_DELAY);
                }
                fetched => return fetched.map_err(Failure::Data),
            }
        }
    }
}

fn reply(mut stream: &UnixStream, message: &Json, file: Option<&File>) -> io::Result<()> {
    let frame = step_socket::frame(message)?;
    let attached = Vec::from_iter(file.map(File::as_fd));
    let sent = send_files(stream, &frame, &attached, SendFlags::NOSIGNAL)?;
    stream.write_all(&frame[sent..])?;
    if file.is_some() {
        // Wait for the acknowledgement, since the number of files in flight is limited.
        stream.read_exact(&mut [0])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_one_attempt_and_survives_a_restart() {
        let directory = tempfile::TempDir::new().unwrap();
        let load = |name| SigningKey::load_or_create(&directory.path().join(name)).unwrap();
        let token = load("a").token(Fence(7));
        assert_eq!(load("a").authenticate(&token), Some(Fence(7)));
        assert_eq!(load("a").authenticate(&token.replacen('7', "8", 1)), None);
        assert_eq!(load("b").authenticate(&token), None);
    }
}
