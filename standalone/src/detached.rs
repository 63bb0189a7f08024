//! Background runs: a child process starts the run and becomes its owner.
//!
//! The parent writes one request to the child's stdin, and reads one response from its stdout.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::process::{Command, Stdio};

use dagmar_api::{StartMode, StartedRun};
use dagmar_history::ImportedSteps;
use dagmar_proto::convert::{submission, submit_request};
use dagmar_proto::v1;
use dagmar_run_log::watch::WatchDetail;
use dagmar_runs::{RecoveryAction, RunBackend as _, RunLaunch};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, check_run_id};
use prost::Message;

use crate::backend::{StandaloneBackend, taken_over_error};
use crate::{Project, nested_runs};

/// The hidden subcommand that calls [`accept`].
pub const SUBCOMMAND: &str = "__detached";

#[derive(Message)]
pub(crate) struct Request {
    /// Absent if a run is resumed.
    #[prost(message, tag = "1")]
    submission: Option<v1::SubmitRunRequest>,
    /// This field and the next are the [`ImportedSteps`] of the submission, if it has any.
    #[prost(uint32, tag = "2")]
    generation: u32,
    #[prost(bytes = "vec", optional, tag = "3")]
    imported_steps: Option<Vec<u8>>,
    /// The run to resume, if there is no submission.
    #[prost(string, tag = "4")]
    resumed_run: String,
}

#[derive(Message)]
struct Response {
    #[prost(string, tag = "1")]
    run_id: String,
    #[prost(message, tag = "2")]
    error: Option<v1::Error>,
}

impl Request {
    pub(crate) fn resume(run: &RunId) -> Self {
        Request {
            resumed_run: run.to_string(),
            ..Request::default()
        }
    }
}

impl From<RunLaunch> for Request {
    fn from(RunLaunch { submission, import }: RunLaunch) -> Self {
        Request {
            submission: Some(submit_request(submission)),
            generation: import.as_ref().map_or(0, |import| import.generation),
            imported_steps: import.map(|import| import.steps),
            resumed_run: String::new(),
        }
    }
}

/// Starts the child, and returns when the run is durable.
pub(crate) fn spawn(project: &Project, request: Request) -> Result<StartedRun, Error> {
    nested_runs::check_detachable()?;
    let to_error = |cause: &dyn std::fmt::Display| {
        Error::new(
            Code::Internal,
            format!("the background process failed: {cause}"),
        )
        .with_help("rerun without --detach to see the error")
    };

    match ask_new_child(project, &request).map_err(|error| to_error(&error))? {
        Response {
            error: Some(error), ..
        } => Err(error.into()),
        Response { run_id, .. } if run_id.is_empty() => {
            Err(to_error(&"it exited without a response"))
        }
        Response { run_id, .. } => Ok(StartedRun::detached(RunId::new(&run_id))),
    }
}

/// Spawns the child, sends it the request, and waits for its response.
fn ask_new_child(project: &Project, request: &Request) -> io::Result<Response> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg(SUBCOMMAND)
        .current_dir(project.root())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut response = Vec::new();
    if let (Some(mut stdin), Some(mut stdout)) = (child.stdin.take(), child.stdout.take()) {
        stdin.write_all(&request.encode_to_vec())?;
        // The child reads its request up to the end of the input.
        drop(stdin);
        stdout.read_to_end(&mut response)?;
    }

    // A long-lived parent, such as the web UI, must not accumulate zombies.
    let _ = dagmar_daemon::spawn_thread("reaper", move || drop(child.wait()));
    Ok(Response::decode(&*response)?)
}

/// The child's side: starts the requested run, responds, and leaves the parent's terminal.
pub fn accept(backend: &StandaloneBackend) -> Result<StartedRun, Error> {
    // This fails only for the leader of a process group, which a new child is not.
    let _ = rustix::process::setsid();
    let started = start(backend);
    let response = match &started {
        Ok(started) => Response {
            run_id: started.run.to_string(),
            error: None,
        },
        Err(error) => Response {
            run_id: String::new(),
            error: Some(error.into()),
        },
    };

    // The run is durable, so it continues even if the parent is gone.
    let _ = io::stdout()
        .write_all(&response.encode_to_vec())
        .and_then(|()| io::stdout().flush());
    // The parent waits for the end of stdout, so this is what lets it return.
    let _ = close_output();
    started
}

fn start(backend: &StandaloneBackend) -> Result<StartedRun, Error> {
    let invalid = |cause: &dyn std::fmt::Display| {
        Error::new(
            Code::Internal,
            format!("cannot read the request from the parent process: {cause}"),
        )
    };

    let mut bytes = Vec::new();
    io::stdin()
        .read_to_end(&mut bytes)
        .map_err(|error| invalid(&error))?;
    let request = Request::decode(&*bytes).map_err(|error| invalid(&error))?;
    // The run is detached from the parent, but attached to this process, which executes it.
    let mode = StartMode::Attached {
        detail: WatchDetail::Steps,
        terminal: None,
    };
    let Some(submit) = request.submission else {
        let run = check_run_id(&request.resumed_run)?;
        return backend
            .recover(&run, RecoveryAction::Resume(mode))?
            .ok_or_else(|| taken_over_error(&run));
    };

    let generation = request.generation;
    let launch = RunLaunch {
        submission: submission(submit).map_err(|error| invalid(&error))?,
        import: request
            .imported_steps
            .map(|steps| ImportedSteps { generation, steps }),
    };
    backend.start(launch, mode)
}

fn close_output() -> io::Result<()> {
    let null = File::options().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    Ok(rustix::stdio::dup2_stderr(&null)?)
}
