//! Benchmark baselines, measured in the same session: bare spawn loops, xargs and bare commits.
//!
//! Absolute numbers depend on the machine. A "bare" measurement does the same work without Dagmar,
//! so the ratio shows the engine's overhead.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

use super::report::Timed;
use super::resource_usage::CpuTime;

/// Maximum processes that a bare loop starts per measurement; more do not change the rate.
const SPAWNS_MAX: u32 = 5_000;
/// Number of appends to the bare log.
const APPENDS: usize = 200;
/// Bytes of each append: about the size of the log entry that one step of a chain commits.
pub const APPEND_BYTES: usize = 512;

/// Times a bare loop of posix_spawn and wait, shared among `threads` threads. None for no tasks.
pub fn spawn_loop(tasks: u32, threads: usize) -> anyhow::Result<Option<Timed>> {
    if tasks == 0 {
        return Ok(None);
    }
    let tasks = tasks.min(SPAWNS_MAX);
    let remaining = AtomicU32::new(tasks);
    let failed = AtomicU32::new(0);
    let cpu = CpuTime::now();
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while take_one(&remaining) {
                    let status = Command::new("/bin/true").status();
                    if !status.is_ok_and(|status| status.success()) {
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    match failed.into_inner() {
        0 => Ok(Some(Timed {
            count: tasks,
            wall: started_at.elapsed(),
            cpu: cpu.elapsed(),
        })),
        failed => bail!("{failed} of {tasks} bare runs of /bin/true failed"),
    }
}

fn take_one(remaining: &AtomicU32) -> bool {
    remaining
        .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| {
            remaining.checked_sub(1)
        })
        .is_ok()
}

/// Times `seq TASKS | xargs -P THREADS -n1 /bin/true`; None for no tasks, or without xargs.
pub fn xargs(tasks: u32, threads: usize) -> anyhow::Result<Option<Timed>> {
    if tasks == 0 {
        return Ok(None);
    }
    let tasks = tasks.min(SPAWNS_MAX);
    let cpu = CpuTime::now();
    let started_at = Instant::now();
    let child = Command::new("xargs")
        .args(["-P", &threads.to_string(), "-n1", "/bin/true"])
        .stdin(Stdio::piped())
        .spawn();
    let Ok(mut child) = child else {
        return Ok(None);
    };

    let numbers: String = (1..=tasks).map(|number| format!("{number}\n")).collect();
    let mut input = child.stdin.take().context("xargs has no stdin")?;
    input
        .write_all(numbers.as_bytes())
        .context("xargs stopped reading")?;
    // Close the pipe, or xargs would wait for more input forever.
    drop(input);
    let status = child.wait().context("waiting for xargs")?;
    if !status.success() {
        bail!("xargs failed: {status}");
    }

    Ok(Some(Timed {
        count: tasks,
        wall: started_at.elapsed(),
        cpu: cpu.elapsed(),
    }))
}

/// Times durable appends to a plain file in `directory`, the fastest possible log.
pub fn appends(directory: &Path) -> anyhow::Result<Vec<Duration>> {
    let path = directory.join("bare-log");
    let mut file = File::create(&path).with_context(|| format!("{}", path.display()))?;
    let bytes = [7_u8; APPEND_BYTES];
    let mut durations = Vec::with_capacity(APPENDS);
    for _ in 0..APPENDS {
        let started_at = Instant::now();
        file.write_all(&bytes)?;
        file.sync_data()?;
        durations.push(started_at.elapsed());
    }
    std::fs::remove_file(&path)?;
    Ok(durations)
}
