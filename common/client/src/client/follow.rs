//! Streams of a run's changes and output, which resume after a coordinator becomes unreachable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use tonic::{Response, Status, Streaming};

use crate::connection::{self, Connection};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{LogIndex, RunId};
use dagmar_common::record::NodeStatus;
use dagmar_common::record::follow::{Change, Detail, LogFragment, LogQuery};
use dagmar_proto::convert::is_broken;
use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;

use super::{Server, WAITING_MAX};
use crate::Client;

type Service = RunServiceClient<Connection>;
type Opened<M> = Result<Response<Streaming<M>>, Status>;

const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The total backoff. A coordinator needs seconds to restart, and its host a minute.
const PATIENCE: Duration = Duration::from_secs(120);

/// The backoff between attempts to reach a coordinator.
#[derive(Debug)]
pub struct Pauses {
    next: Duration,
    left: Duration,
}

impl Pauses {
    /// No retries for the owner of a local run: once it is gone, it does not come back.
    fn of(server: &Server) -> Pauses {
        let left = match server {
            Server::Coordinator(..) => PATIENCE,
            Server::Owner { .. } => Duration::ZERO,
        };
        Pauses { next: PAUSE_FIRST, left }
    }
}

impl Iterator for Pauses {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let pause = self.next.min(self.left);
        self.left -= pause;
        self.next = (pause * 2).min(PAUSE_MAX);
        (!pause.is_zero()).then_some(pause)
    }
}

/// A consumer of a stream, which tracks its position so that a new stream can resume there.
pub trait Follower: Send + 'static {
    type Message: Send + 'static;
    type News: Send + 'static;
    /// Whether to notify the user of outages. One of several followers is enough.
    const TELLS: bool;

    fn open(&mut self, service: Service) -> impl Future<Output = Opened<Self::Message>>;

    /// `None` if the message is a duplicate or invalid.
    fn take(&mut self, message: Self::Message) -> Option<Self::News>;

    /// Whether the stream is complete if it ends now.
    fn is_over(&self) -> bool;

    fn failed(&self, error: Error) -> Option<Self::News>;
}

impl Client {
    /// Retries up to `most` times while the coordinator is unreachable. The request must be
    /// idempotent.
    pub(super) fn call_with_retries<M>(
        &self,
        most: usize,
        mut ask: impl FnMut() -> Result<M, Error>,
    ) -> Result<M, Error> {
        let mut pauses = Pauses::of(&self.asked.server).take(most);
        loop {
            match ask() {
                Err(error) if error.code == Code::Unreachable => match pauses.next() {
                    Some(pause) => std::thread::sleep(pause),
                    None => return Err(error),
                },
                answer => return answer,
            }
            // A coordinator that is cut off from the others keeps its connections.
            self.reconnect_to_leader();
        }
    }

    /// Forwards a stream from a dedicated thread. If the server is permanently gone, the channel
    /// closes early, and readers notice that the last message is missing.
    pub(super) fn follow<F: Follower>(&self, mut follower: F) -> Result<Receiver<F::News>, Error> {
        let stream = match self.ask(|service| follower.open(service)) {
            // A coordinator may die right after it has accepted the run.
            Err(error) if error.code == Code::Unreachable => {
                self.open_again(&mut follower, error)?
            }
            opened => opened?,
        };
        if let Server::Coordinator(places, credentials) = &self.asked.server {
            // Learn the other coordinators now, so that the stream can fail over to them.
            let (places, credentials) = (places.clone(), credentials.clone());
            let connection = self.connection();
            self.runtime.spawn(async move {
                connection::learn(&places, &credentials, connection).await;
            });
        }
        let (sender, receiver) = bounded(WAITING_MAX);
        let client = self.clone();
        let pump = move || client.pump(&mut follower, stream, &sender);
        let spawned = std::thread::Builder::new().name("visitor".to_owned()).spawn(pump);
        match spawned {
            Ok(_) => Ok(receiver),
            Err(error) => Err(Error::new(Code::Internal, format!("no thread to read: {error}"))),
        }
    }

    /// Waits for a coordinator and reopens the stream. The owner of a local run does not come back,
    /// so its `error` is returned.
    fn open_again<F: Follower>(
        &self,
        follower: &mut F,
        error: Error,
    ) -> Result<Streaming<F::Message>, Error> {
        let Server::Coordinator(places, _) = &self.asked.server else { return Err(error) };
        let is_alone = places.all().len() == 1;
        self.tell::<F>(match is_alone {
            true => "the coordinator is away; the run goes on, and this command waits",
            false => "a coordinator is gone; the run goes on with the others",
        });
        let stream =
            self.call_with_retries(usize::MAX, || self.ask(|service| follower.open(service)))?;
        if is_alone {
            self.tell::<F>("the coordinator is back");
        }
        Ok(stream)
    }

    fn tell<F: Follower>(&self, notice: &str) {
        if F::TELLS {
            self.notices.info(notice);
        }
    }

    fn pump<F: Follower>(
        &self,
        follower: &mut F,
        mut stream: Streaming<F::Message>,
        sender: &Sender<F::News>,
    ) {
        loop {
            let (error, is_away) = match self.runtime.block_on(stream.message()) {
                Ok(Some(message)) => match follower.take(message).map(|news| sender.send(news)) {
                    None | Some(Ok(())) => continue,
                    Some(Err(_)) => return,
                },
                Ok(None) if follower.is_over() => return,
                Ok(None) => (Error::new(Code::Unreachable, "the stream ended early"), true),
                Err(status) => {
                    let error = self.asked.told(&status);
                    // A coordinator that shuts down gracefully reports `Interrupted`.
                    let is_away = is_broken(&status) || error.code == Code::Interrupted;
                    (error, is_away)
                }
            };
            let again = if is_away { self.open_again(follower, error) } else { Err(error) };
            match again {
                Ok(next) => stream = next,
                Err(error) => {
                    // The reader may have gone away.
                    let _ = follower.failed(error).map(|news| sender.send(news));
                    return;
                }
            }
        }
    }
}

/// A follower of the changes of a run.
pub struct Changes {
    run: RunId,
    detail: Detail,
    /// The highest log index of a delivered change; `None` means changes from now on.
    last: Option<LogIndex>,
    /// The changes already delivered for that index.
    told: Vec<(Arc<str>, NodeStatus, u32)>,
    has_ended: bool,
}

impl Changes {
    /// Follows from the start of the run, or from now on.
    pub fn of(run: &RunId, detail: Detail, from_begin: bool) -> Changes {
        let last = from_begin.then_some(LogIndex(0));
        Changes { run: run.clone(), detail, last, told: Vec::new(), has_ended: false }
    }
}

impl Follower for Changes {
    type Message = v1::WatchRunResponse;
    type News = Change;
    const TELLS: bool = true;

    async fn open(&mut self, mut service: Service) -> Opened<Self::Message> {
        let request = v1::WatchRunRequest {
            run_id: self.run.as_str().to_owned(),
            all_changes: self.detail == Detail::Everything,
            // Other changes of the last entry may not have arrived yet.
            after_index: self.last.map(|last| last.0),
        };
        service.watch_run(request).await
    }

    fn take(&mut self, message: v1::WatchRunResponse) -> Option<Change> {
        let change = Change::try_from(message).ok()?;
        self.has_ended |= matches!(change, Change::Ended { .. });
        if let Change::Step(step) = &change {
            let one = (step.path.clone(), step.status, step.attempt);
            if self.last == Some(step.index) && self.told.contains(&one) {
                return None;
            }
            if self.last < Some(step.index) {
                self.last = Some(step.index);
                self.told.clear();
            }
            self.told.push(one);
        }
        Some(change)
    }

    fn is_over(&self) -> bool {
        self.has_ended
    }

    fn failed(&self, _: Error) -> Option<Change> {
        None
    }
}

/// A follower of a run's output. Each new stream replays it from the start.
pub struct Output {
    run: RunId,
    question: LogQuery,
    heard: BTreeMap<Attempt, DeliveredOutput>,
    /// What the current stream has yet to repeat of the output already delivered.
    known: BTreeMap<Attempt, DeliveredOutput>,
}

type Attempt = (Arc<str>, u32);

/// The delivered output of one attempt: bytes, and end markers. There can be several of those,
/// since a lost attempt and its replacement have the same number.
#[derive(Clone, Copy, Debug, Default)]
struct DeliveredOutput {
    bytes: usize,
    ends: u32,
}

impl Output {
    pub fn of(run: &RunId, question: LogQuery) -> Output {
        let (heard, known) = (BTreeMap::new(), BTreeMap::new());
        Output { run: run.clone(), question, heard, known }
    }

    /// The part of a piece that is new.
    fn news(&mut self, mut piece: LogFragment) -> Option<LogFragment> {
        let attempt = (piece.path.clone(), piece.attempt);
        let known = self.known.entry(attempt.clone()).or_default();
        let repeated = known.bytes.min(piece.bytes.len());
        known.bytes -= repeated;
        piece.bytes.drain(..repeated);
        if repeated > 0 {
            piece.omitted = 0;
        }
        if piece.end.is_some() && known.ends > 0 {
            known.ends -= 1;
            piece.end = None;
        }
        let heard = self.heard.entry(attempt).or_default();
        heard.bytes += piece.bytes.len();
        heard.ends += u32::from(piece.end.is_some());
        (!piece.bytes.is_empty() || piece.end.is_some()).then_some(piece)
    }
}

impl Follower for Output {
    type Message = v1::ReadLogsResponse;
    type News = Result<LogFragment, Error>;
    const TELLS: bool = false;

    async fn open(&mut self, mut service: Service) -> Opened<Self::Message> {
        self.known = self.heard.clone();
        let request = v1::ReadLogsRequest {
            run_id: self.run.as_str().to_owned(),
            path: self.question.path.as_deref().unwrap_or_default().to_owned(),
            attempt: self.question.attempt.unwrap_or(0),
            follow: self.question.follow,
            stop_at_step_end: self.question.ends_with_step,
            offset: self.question.from,
        };
        service.read_logs(request).await
    }

    fn take(&mut self, message: v1::ReadLogsResponse) -> Option<Result<LogFragment, Error>> {
        self.news(LogFragment::from(message)).map(Ok)
    }

    /// Only a complete stream ends without an error.
    fn is_over(&self) -> bool {
        true
    }

    fn failed(&self, error: Error) -> Option<Result<LogFragment, Error>> {
        Some(Err(error))
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::record::follow::{LogEnd, Stream};

    use super::*;

    #[test]
    fn an_unreachable_coordinator_is_retried_for_two_minutes() {
        let pauses = Pauses { next: PAUSE_FIRST, left: PATIENCE };
        let pauses: Vec<Duration> = pauses.collect();
        assert_eq!(pauses[..2], [PAUSE_FIRST, PAUSE_FIRST * 2]);
        assert_eq!(pauses.iter().sum::<Duration>(), PATIENCE);
    }

    #[test]
    fn replayed_output_is_delivered_once() {
        let mut output = Output::of(&RunId::new("r"), LogQuery::default());
        let told = |output: &mut Output, text: &str, is_last: bool| {
            let end = is_last.then(LogEnd::default);
            let (path, bytes) = ("one".into(), text.as_bytes().to_vec());
            let stream = Stream::Stdout;
            let piece = LogFragment { path, attempt: 1, stream, at: None, omitted: 0, bytes, end };
            let news = output.news(piece);
            news.map(|it| (String::from_utf8(it.bytes).unwrap_or_default(), it.end.is_some()))
        };
        assert_eq!(told(&mut output, "ab", false), Some(("ab".to_owned(), false)));
        output.known = output.heard.clone();
        assert_eq!(told(&mut output, "a", false), None);
        assert_eq!(told(&mut output, "bc", true), Some(("c".to_owned(), true)));
        output.known = output.heard.clone();
        assert_eq!(told(&mut output, "abc", true), None);
    }

    #[test]
    fn replayed_changes_are_delivered_once() {
        let mut changes = Changes::of(&RunId::new("r"), Detail::Steps, true);
        let step = |path: &str, index: u64| v1::WatchRunResponse {
            change: Some(v1::watch_run_response::Change::Step(v1::StepChange {
                time: Some(<_>::default()),
                path: path.to_owned(),
                status: v1::NodeStatus::Succeeded.into(),
                index,
                ..v1::StepChange::default()
            })),
        };
        assert!(changes.take(step("a", 4)).is_some());
        assert!(changes.take(step("a", 4)).is_none(), "told before the stream broke");
        assert!(changes.take(step("b", 4)).is_some(), "of the same entry, and new");
        assert!(changes.take(step("a", 5)).is_some());
    }
}
