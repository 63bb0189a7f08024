//! `dagmar top`: runs, running steps, workers and queued steps, refreshed every second.

use std::io::{Read, Write, stdin};
use std::time::{Duration, Instant};

use clap::Args;
use crossbeam_channel::{Receiver, RecvTimeoutError};
use dagmar_daemon::terminal::TerminalGuard;
use dagmar_proto::v1;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunState, RunStatus, RunSummary};
use dagmar_standalone::signals;
use dagmar_types::error::Error;
use dagmar_types::formatting::{format_count, format_thousandths};
use dagmar_types::ids::RunId;
use rustix::termios::{LocalModes, SpecialCodeIndex, Termios};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::{self, queue, running_steps, workers};
use crate::session::{RunTarget, Session, print_json, print_lines};
use crate::terminal::{self, stdout};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling the keyboard.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of ended runs shown below the live ones.
const ENDED_RUNS_MAX: usize = 5;
/// Maximum number of live runs that are fetched from a cluster.
const LIVE_MAX: usize = 200;
/// The most rows in the tables of workers and of queued steps. JSON has all of them.
const WORKERS_MAX: u32 = 20;
const QUEUE_GROUPS_MAX: u32 = 20;

/// Moves to the upper left corner and clears the screen below.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Clone, Debug, Args)]
pub struct TopArguments {
    /// Print once and exit
    #[arg(long)]
    once: bool,
    /// Output format. `json` implies --once
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &TopArguments) -> CommandResult {
    if arguments.output == OutputFormat::Json {
        print_json(&json(session)?)?;
        return Ok(Exit::Success);
    }
    let interrupts = signals::listen();
    if arguments.once || !session.out.is_live {
        print_lines(lines(session)?)?;
        return Ok(Exit::Success);
    }

    let keyboard_guard = TerminalGuard::change(read_keys_without_blocking);
    let has_keyboard = keyboard_guard.is_some();
    loop {
        let lines = lines(session)?;
        // The terminal may have been resized.
        let height = render::Screen::stdout(session.color).height;
        let mut out = stdout();
        out.write_all(terminal::trusted(CLEAR_SCREEN).as_bytes())?;
        // Leave a row for the cursor, or the first line would scroll off the screen.
        for line in lines.iter().take(height.saturating_sub(1)) {
            writeln!(out, "{line}")?;
        }
        out.flush()?;
        if wait_for_quit(&interrupts, has_keyboard) {
            return Ok(Exit::Success);
        }
    }
}

/// Waits until the next refresh. Returns true immediately on Ctrl-C or `q`.
fn wait_for_quit(interrupts: &Receiver<()>, has_keyboard: bool) -> bool {
    let started_at = Instant::now();
    while started_at.elapsed() < REFRESH_INTERVAL {
        let is_interrupted =
            interrupts.recv_timeout(KEY_POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
        if is_interrupted || (has_keyboard && is_quit_pressed()) {
            return true;
        }
    }
    false
}

fn read_keys_without_blocking(mode: &mut Termios) {
    mode.local_modes
        .remove(LocalModes::ICANON | LocalModes::ECHO);
    // With both at 0, a read returns at once even if no key was pressed.
    mode.special_codes[SpecialCodeIndex::VMIN] = 0;
    mode.special_codes[SpecialCodeIndex::VTIME] = 0;
}

fn is_quit_pressed() -> bool {
    let mut keys = [0; 64];
    stdin()
        .read(&mut keys)
        .is_ok_and(|length| keys[..length].contains(&b'q'))
}

fn live_runs(session: &Session) -> Result<Vec<RunSummary>, Error> {
    let query = ListRunsQuery {
        statuses: vec![RunStatus::Running],
        ..ListRunsQuery::default()
    };
    let (runs, _) = dagmar_api::list_runs(&*session.service, query, LIVE_MAX)?;
    Ok(runs)
}

/// The live runs, followed by the newest runs that have ended.
fn listed_runs(session: &Session) -> Result<Vec<RunSummary>, Error> {
    let mut runs = live_runs(session)?;
    // The newest runs may include all live ones, so ask for that many more.
    let limit = runs.len() + ENDED_RUNS_MAX;
    let (newest, _) = dagmar_api::list_runs(&*session.service, ListRunsQuery::default(), limit)?;
    let ended = newest
        .into_iter()
        .filter(|run| run.status != RunStatus::Running);
    runs.extend(ended.take(ENDED_RUNS_MAX));
    Ok(runs)
}

fn lines(session: &Session) -> Result<Vec<String>, Error> {
    let runs = listed_runs(session)?;
    let running = runs
        .iter()
        .filter(|run| run.ended_at.is_none() && run.state() != RunState::Interrupted)
        .count() as u64;
    let mut lines = vec![
        format!("{} in progress", format_count(running, "run")),
        String::new(),
    ];
    lines.extend(render::runs::table(
        &runs,
        &render::runs::StoredSizes::new(),
        dagmar_daemon::clock::wall(),
        &session.out,
    ));
    lines.extend(step_lines(session, &runs));
    lines.extend(worker_lines(session)?);
    lines.extend(queue_lines(session)?);
    Ok(lines)
}

/// Asks for the running steps of all runs at once, so that a silent worker is awaited only once.
fn running_steps_of<'a>(
    session: &Session,
    runs: &'a [RunSummary],
) -> Vec<(&'a RunId, v1::ListRunningStepsResponse)> {
    let service = &*session.service;
    let ask = move |run: &'a RunSummary| {
        let request = RunTarget::run(run.run_id.clone()).running_steps_request();
        // The run may have ended, or its process may not answer. It is listed all the same.
        (
            &run.run_id,
            service.running_steps(&request).unwrap_or_default(),
        )
    };
    let busy = runs.iter().filter(|run| is_busy(run));
    std::thread::scope(|scope| {
        let asked = busy.take(running_steps::ROWS_MAX);
        let threads = Vec::from_iter(asked.map(|run| scope.spawn(move || ask(run))));
        Vec::from_iter(threads.into_iter().filter_map(|thread| thread.join().ok()))
    })
}

fn is_busy(run: &RunSummary) -> bool {
    run.ended_at.is_none() && run.counts.active > 0
}

fn step_lines(session: &Session, runs: &[RunSummary]) -> Vec<String> {
    let mut steps = Vec::new();
    let mut total = 0;
    for (run, running) in running_steps_of(session, runs) {
        total += running.total_size;
        for mut step in running.steps {
            step.path = format!("{run}/{}", step.path);
            steps.push(step);
        }
    }
    let mut lines = running_steps::table(&steps, total, &session.out);
    if runs.iter().filter(|run| is_busy(run)).count() > running_steps::ROWS_MAX {
        lines.push("further runs are left out; to see their steps: dagmar show RUN".to_owned());
    }
    lines
}

fn worker_lines(session: &Session) -> Result<Vec<String>, Error> {
    let page = session.workers.worker_page(v1::ListWorkersRequest {
        page_size: WORKERS_MAX,
        include_usage: true,
        ..v1::ListWorkersRequest::default()
    })?;
    if page.workers.is_empty() {
        return Ok(Vec::new());
    }

    let mut lines = vec![String::new()];
    if !page.next_page_token.is_empty() {
        let totals = page.totals.unwrap_or_default();
        lines.push(format!(
            "{}, {} unavailable, {}/{} CPUs reserved; to list all: dagmar worker ls",
            format_count(totals.worker_count.into(), "worker"),
            totals.unavailable_count,
            format_thousandths(totals.cpu_millis_used),
            format_thousandths(totals.cpu_millis),
        ));
    }
    lines.extend(workers::table(&page.workers, &session.out));
    Ok(lines)
}

fn queue_lines(session: &Session) -> Result<Vec<String>, Error> {
    let page = session.workers.queue(v1::GetQueueRequest {
        page_size: QUEUE_GROUPS_MAX,
        ..v1::GetQueueRequest::default()
    })?;
    if page.groups.is_empty() {
        return Ok(Vec::new());
    }

    let mut lines = vec![String::new(), "Queued steps:".to_owned()];
    lines.extend(queue::table(&page.groups, &session.out));
    if page.group_count > QUEUE_GROUPS_MAX {
        lines.push(format!(
            "{} in total; to list all: dagmar top -o json",
            format_count(page.step_count, "step")
        ));
    }
    Ok(lines)
}

fn json(session: &Session) -> Result<serde_json::Value, Error> {
    let runs = live_runs(session)?;
    let mut steps = Vec::new();
    for (run, running) in running_steps_of(session, &runs) {
        steps.extend(
            running
                .steps
                .iter()
                .map(|step| running_steps::json(run, step)),
        );
    }
    let workers = session.workers.matching_workers(v1::ListWorkersRequest {
        include_usage: true,
        ..v1::ListWorkersRequest::default()
    })?;
    let queue = session
        .workers
        .queue(v1::GetQueueRequest::default())?
        .groups;
    Ok(serde_json::json!({
        "live_runs": runs.iter().map(|run| run.run_id.as_str()).collect::<Vec<_>>(),
        "running_steps": steps,
        "workers": workers.iter().map(workers::json).collect::<Vec<_>>(),
        "queue": queue.iter().map(queue::json).collect::<Vec<_>>(),
    }))
}
