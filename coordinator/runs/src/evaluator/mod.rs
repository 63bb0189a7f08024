//! Compiles and evaluates untrusted text in child processes, whose memory and CPU time the kernel
//! limits.
//!
//! A [`Job`] first runs in one of a few small processes that are reused. If it reaches a limit
//! there, it runs again in a fresh, large process, whose limits are final. Only one of those runs
//! at a time. So ordinary work never waits for expensive work, and nobody has to estimate which is
//! which. For both kinds of process, namespaces take turns.

mod child;
pub mod jobs;
mod process;
mod protocol;

use std::cell::RefCell;

pub use child::{ARGUMENT, dispatch};
use dagmar_daemon::panics::isolated;
use dagmar_daemon::turns::{Turn, Turns};
use dagmar_storage::BlobSource;
use dagmar_types::error::{Code, Error};
use dagmar_types::limits::EVALUATION_MEMORY_BYTES_MAX;
use dagmar_types::namespace::Namespace;
use jobs::{Context, Job};
use parking_lot::Mutex;
pub use process::use_program;
use process::{Failure, Limit, Process};
use protocol::Limits;

const QUICK_PROCESSES_MAX: usize = 3;
const QUICK_LIMITS: Limits = Limits {
    memory_bytes: 32 << 20,
    cpu_seconds: 1,
    result_bytes: 1 << 20,
    dies_with_parent_thread: false,
};
/// A waiting request occupies a thread, so one namespace may have only this many.
const QUICK_REQUESTS_WAITING_MAX: usize = 128;
const LARGE_REQUESTS_WAITING_MAX: usize = 8;

// `Turns` is a semaphore that serves waiting namespaces in rotation. These are static because they
// bound the memory of the whole daemon.
static QUICK_LANE: Turns = Turns::new(QUICK_PROCESSES_MAX);
static IDLE_PROCESSES: Mutex<Vec<Process>> = Mutex::new(Vec::new());
static LARGE_LANE: Turns = Turns::new(1);
/// A few bytes of input can produce a large result, so only one evaluator at a time may hold
/// results of a large process. Always acquire this before `LARGE_LANE`, to avoid a deadlock.
static LARGE_RESULT: Turns = Turns::new(1);

/// Runs the jobs of one request or one decision. Keep it until their results are dropped: once it
/// has produced a large result, other evaluators wait for it to be dropped before they produce one.
///
/// An error with a [transient](Code::is_transient) code says nothing about the job, which can be
/// tried again. Any other error is the job's own, or names the limit that it has exceeded.
pub struct Evaluator {
    namespace: Namespace,
    /// How jobs wait and where they may run. Each constructor describes its mode.
    mode: Mode,
    large_result_turn: RefCell<Option<Turn<'static>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Request,
    Background,
    QuickLaneOnly,
    InProcess,
}

impl Evaluator {
    /// Refuses a job if too many of the namespace are waiting.
    pub fn for_request(namespace: &Namespace) -> Self {
        Evaluator::new(namespace, Mode::Request)
    }

    /// For a caller with a thread of its own. A job waits for its turn however many are waiting.
    pub fn for_background(namespace: &Namespace) -> Self {
        Evaluator::new(namespace, Mode::Background)
    }

    /// Like [`for_background`](Self::for_background), but refuses a job that needs a large process.
    pub fn quick_lane_only(namespace: &Namespace) -> Self {
        Evaluator::new(namespace, Mode::QuickLaneOnly)
    }

    /// Runs jobs on the calling thread and without limits, for the simulator and unit tests.
    pub fn unlimited_for_tests() -> Self {
        Evaluator::new(&Namespace::DEFAULT, Mode::InProcess)
    }

    fn new(namespace: &Namespace, mode: Mode) -> Self {
        Evaluator {
            namespace: namespace.clone(),
            mode,
            large_result_turn: RefCell::new(None),
        }
    }

    /// `blobs` has the large values and the listings that the job may read.
    pub fn run<J: Job>(&self, job: &J, blobs: &dyn BlobSource) -> Result<J::Output, Error> {
        // A panic must not end the daemon: the next leader would run the same job, and end too.
        isolated(|| {
            if self.mode == Mode::InProcess {
                return job.run(&mut Context::default(), blobs);
            }
            match self.run_in_quick_lane(job, blobs) {
                Ok(output) => return Ok(output),
                Err(Failure::Error(error)) => return Err(error),
                Err(Failure::Exceeded(_)) => {}
            }

            if self.mode == Mode::QuickLaneOnly {
                return Err(Error::new(
                    Code::Busy,
                    format!("{} needs more room", J::SUBJECT),
                ));
            }

            self.run_in_large_lane(job, blobs)
                .map_err(|failure| match failure {
                    Failure::Error(error) => error,
                    Failure::Exceeded(limit) => limit_error::<J>(limit),
                })
        })
    }

    fn run_in_quick_lane<J: Job>(
        &self,
        job: &J,
        blobs: &dyn BlobSource,
    ) -> Result<J::Output, Failure> {
        let _turn = self.wait(&QUICK_LANE, QUICK_REQUESTS_WAITING_MAX)?;
        let mut process = match take_idle_process() {
            Some(process) => process,
            None => Process::start()?,
        };
        let result = process.run(job, QUICK_LIMITS, blobs);
        if process.is_ready() {
            IDLE_PROCESSES.lock().push(process);
        }
        result
    }

    fn run_in_large_lane<J: Job>(
        &self,
        job: &J,
        blobs: &dyn BlobSource,
    ) -> Result<J::Output, Failure> {
        if J::HAS_LARGE_RESULT && self.large_result_turn.borrow().is_none() {
            let turn = self.wait(&LARGE_RESULT, LARGE_REQUESTS_WAITING_MAX)?;
            self.large_result_turn.replace(Some(turn));
        }
        let _turn = self.wait(&LARGE_LANE, LARGE_REQUESTS_WAITING_MAX)?;
        let limits = Limits {
            memory_bytes: EVALUATION_MEMORY_BYTES_MAX,
            cpu_seconds: J::CPU_SECONDS_MAX,
            result_bytes: J::RESULT_BYTES_MAX,
            dies_with_parent_thread: true,
        };

        // `process` is dropped before `_turn`, so its memory is free when the next job starts.
        let mut process = Process::start()?;
        process.run(job, limits, blobs)
    }

    fn wait(&self, turns: &'static Turns, waiting_max: usize) -> Result<Turn<'static>, Error> {
        if self.mode != Mode::Request {
            return Ok(turns.wait(&self.namespace));
        }
        turns
            .wait_unless_crowded(&self.namespace, waiting_max)
            .ok_or_else(|| {
                let message = format!(
                    "namespace {} has reached the limit of {waiting_max} requests that wait to be \
                 compiled or evaluated",
                    self.namespace
                );
                Error::new(Code::Busy, message).with_help("try again in a moment")
            })
    }
}

fn take_idle_process() -> Option<Process> {
    let mut idle = IDLE_PROCESSES.lock();
    idle.retain_mut(Process::is_ready);
    idle.pop()
}

fn limit_error<J: Job>(limit: Limit) -> Error {
    let amount = match limit {
        Limit::Memory => format!("{} MiB of memory", EVALUATION_MEMORY_BYTES_MAX >> 20),
        Limit::CpuTime => format!("{} seconds of CPU time", J::CPU_SECONDS_MAX),
        Limit::Result => format!("{} MiB for its result", J::RESULT_BYTES_MAX >> 20),
    };
    Error::new(
        Code::BadPipeline,
        format!("{} exceeds the limit of {amount}", J::SUBJECT),
    )
    .with_help(J::HELP)
}
