//! Programs that the owner of a machine has installed to answer a daemon.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

/// The time in which a program has to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The longest answer of a program.
pub const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// Runs a program to its end, and returns what it prints. Its last words say why it failed.
pub fn run(command: &mut Command, directory: &Path, input: &[u8]) -> Result<Vec<u8>, String> {
    command.current_dir(directory).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => "is not in PATH".to_owned(),
        _ => format!("cannot be started: {error}"),
    })?;
    let group = Pid::from_child(&child);
    let (ended, end) = mpsc::channel::<()>();
    let watch = thread::spawn(move || {
        let is_late = end.recv_timeout(ANSWER_WITHIN) == Err(RecvTimeoutError::Timeout);
        if is_late {
            let _ = kill_process_group(group, Signal::KILL);
        }
        is_late
    });
    if let Some(mut stdin) = child.stdin.take() {
        // A program that ends without reading has said why.
        let _ = stdin.write_all(input);
    }
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let said = thread::spawn(move || read(stderr));
    let answer = read(stdout);
    let status = child.wait();
    drop(ended);
    let said = said.join().unwrap_or_default();
    if watch.join().unwrap_or(false) {
        return Err(format!("did not answer within {} s", ANSWER_WITHIN.as_secs()));
    }
    if answer.len() as u64 > ANSWER_BYTES_MAX {
        return Err(format!("prints more than {} KiB", ANSWER_BYTES_MAX >> 10));
    }
    let status = status.map_err(|error| format!("cannot be waited for: {error}"))?;
    if status.success() {
        return Ok(answer);
    }
    let said = String::from_utf8_lossy(&said);
    let last = said.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
    let status = status.code().map_or("a signal".to_owned(), |code| format!("exit {code}"));
    Err(format!("failed with {status}: {last}").trim_end_matches(": ").to_owned())
}

/// Reads one byte more than an answer may have. Closing the pipe then ends the program.
fn read(pipe: Option<impl Read>) -> Vec<u8> {
    let mut text = Vec::new();
    if let Some(pipe) = pipe {
        // The text before an error still says why the program failed.
        let _ = pipe.take(ANSWER_BYTES_MAX + 1).read_to_end(&mut text);
    }
    text
}
