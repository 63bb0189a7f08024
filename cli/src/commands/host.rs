//! The background owner of a detached run, started by `run --detach` and reached over its socket.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::Submission;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_runs::archive::Archive;
use dagmar_runs::retry::taken;

use crate::arguments::{HostArguments, RunArguments};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use dagmar_common::ids::check_run_id;
use dagmar_standalone::engine::Opening;
use dagmar_standalone::git;
use dagmar_standalone::live::{self, Live, Standing};
use dagmar_standalone::names;
use dagmar_standalone::owner::OwnerSocket;

use super::follow::{self, Verbosity, View};
use super::{Session, finish, ls, own, reuse, signals};

/// A host without a submission gives up after this time.
const SUBMISSION_WITHIN: Duration = Duration::from_secs(60);
/// Prefix of the line with the run id that a host prints when it accepts a submission.
const READY: &str = "ready ";

/// Starts a host process, submits the run to it, perhaps with results of `earlier`, and returns.
pub fn begin(
    session: &Session,
    asked: Option<RunId>,
    submission: Submission,
    (arguments, earlier): (&RunArguments, Option<Archive>),
) -> Done {
    let mut submission = submission;
    let plan = earlier.map(|earlier| {
        reuse::note(&mut submission, &earlier.manifest.record.run_id);
        reuse::plan_to_begin(session, &earlier, &submission, true).map(|plan| (earlier, plan))
    });
    let plan = plan.transpose()?;
    let is_generated = asked.is_none();
    let wanted = asked.unwrap_or_else(names::generate);
    let run = start(session, &wanted, is_generated, arguments.jobs)?;
    let Some(Standing::Owned(owner)) = live::look(&session.project, &run)? else {
        return Err(died(&run).into());
    };
    let submission = Submission { run: run.clone(), ..submission };
    let host = owner.connect(&run)?;
    match &plan {
        None => host.submit(submission)?,
        Some((earlier, plan)) => {
            if !arguments.amount.quiet {
                let earlier = &earlier.manifest.record.run_id;
                reuse::tell_taken(session, &run, earlier, (plan.kept(), &plan.told()));
            }
            reuse::restore(session, &submission, plan)?;
            host.submit_taking(submission, taken(plan, 0)?)?
        }
    };
    own::tell_name(&run, arguments.output)?;
    if !arguments.amount.quiet {
        session
            .hint(&format!("runs in the background: dagmar logs -f {run}    dagmar cancel {run}"));
    }
    Ok(Exit::Success)
}

/// Starts the host and returns the run id whose directory it claimed.
fn start(
    session: &Session,
    run: &RunId,
    is_generated: bool,
    jobs: Option<u32>,
) -> Result<RunId, Failure> {
    let fault = |error: std::io::Error| {
        Error::new(Code::Internal, format!("the run's process cannot be started: {error}"))
    };
    let program = std::env::current_exe().map_err(fault)?;
    let mut command = Command::new(program);
    command.arg("__host").arg(run.as_str()).current_dir(session.project.root());
    if is_generated {
        command.arg("--generated");
    }
    if let Some(jobs) = jobs {
        command.args(["--jobs", &jobs.to_string()]);
    }
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let mut child = child.spawn().map_err(fault)?;
    let stdout = child.stdout.take().map(BufReader::new);
    let line = stdout.and_then(|stdout| stdout.lines().next()).transpose().map_err(fault)?;
    match line.as_deref().and_then(|line| line.strip_prefix(READY)) {
        Some(run) => Ok(check_run_id(run)?),
        None => {
            let ended = child.wait().map_err(fault)?;
            match ended.code().and_then(Exit::of_code) {
                // The host has already reported the reason on our stderr.
                Some(exit) if exit != Exit::Success => Err(Failure::Reported(exit)),
                _ => Err(Failure::from(Error::new(
                    Code::Internal,
                    format!("the process for {run} ended at once: {ended}"),
                ))),
            }
        }
    }
}

/// Main function of the host process.
pub fn perform(session: &Session, arguments: &HostArguments) -> Done {
    // A new session survives the terminal that started it. The call fails only for group leaders,
    // and this process is a child.
    let _ = rustix::process::setsid();
    let wanted = check_run_id(&arguments.run)?;
    let live = match arguments.generated {
        false => own::claim(&session.project, Some(wanted))?,
        true => claim_like(session, &wanted)?,
    };
    live.note_jobs(arguments.jobs)?;
    let interrupts = signals::listen();
    let looking = git::begin(session.project.root(), Some(live.dir()), ls::now());
    let engine = dagmar_standalone::engine::open(&live, Opening::New, None)?;
    let changes = engine.follow(Detail::Steps)?;
    let socket = OwnerSocket::open(&live, engine.runs())?;
    say_ready(&live)?;
    let Some(first) = follow::until_begin(&changes, SUBMISSION_WITHIN) else {
        drop(socket);
        engine.close();
        live.remove()?;
        return Ok(Exit::Failed);
    };
    own::note(&live, &*engine.runs());
    let lived = match first {
        Change::Ended { status, .. } => Ok(status),
        _ => follow::until_end(
            session,
            &*engine,
            live.run(),
            &changes,
            &interrupts,
            View::of(Verbosity::Quiet),
        ),
    };
    let ending = lived.and_then(|_| {
        let run_log = engine.runs().run_log(live.run());
        let archived =
            run_log.and_then(|it| finish::archive_run(&session.project, &live, it, looking));
        archived.map_err(Failure::from)
    });
    drop(socket);
    engine.close();
    let ending = ending?;
    live.remove()?;
    Ok(Exit::of_run(ending.summary.status))
}

fn claim_like(session: &Session, wanted: &RunId) -> Result<Live, Error> {
    match Live::claim(&session.project, wanted)? {
        Some(live) => Ok(live),
        None => own::claim(&session.project, None),
    }
}

/// Reports readiness to the parent, then detaches from its stdout and stderr.
fn say_ready(live: &Live) -> Result<(), Error> {
    let told = writeln!(std::io::stdout(), "{READY}{}", live.run())
        .and_then(|()| std::io::stdout().flush())
        .and_then(|()| {
            let nothing = std::fs::OpenOptions::new().write(true).open("/dev/null")?;
            rustix::stdio::dup2_stdout(&nothing)?;
            Ok(rustix::stdio::dup2_stderr(&nothing)?)
        });
    told.map_err(|error| {
        Error::new(Code::Internal, format!("the process that started this host is gone: {error}"))
    })
}

fn died(run: &RunId) -> Error {
    Error::new(Code::Interrupted, format!("the process that was to own {run} is gone"))
        .with_help("dagmar run, without --detach, shows why")
}
