//! Helper programs that a daemon runs, with a deadline and a limit on their output.
//!
//! One thread serves stdin, stdout and stderr with `poll`. Serving them one after another would
//! deadlock with a program that fills one pipe while we wait on another.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::process::{Pid, Signal, kill_process_group};

/// The default time limit of a helper program.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// A program that prints more on stdout is killed. Of more on stderr, only the end is kept.
pub const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// The interval of checks whether a program that has closed its pipes has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why a program gave no result. The message continues a sentence that starts with its name.
#[derive(Debug, thiserror::Error)]
pub enum SubprocessError {
    #[error("is not in PATH")]
    NotFound,
    #[error("cannot be run: {0}")]
    Io(io::Error),
    #[error("timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("printed more than {} KiB", OUTPUT_BYTES_MAX >> 10)]
    TooMuchOutput,
    #[error("failed with {}", describe_failure(.0))]
    Failed(Output),
}

/// A command in a process group of its own, which [`run`] can kill as a whole.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.process_group(0);
    command
}

/// Runs a program to its end, and returns its stdout. If it exceeds `timeout` or prints too much on
/// stdout, it is killed together with the process group that it leads.
pub fn run(
    command: &mut Command,
    input: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, SubprocessError> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let classify = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => SubprocessError::NotFound,
        io::ErrorKind::TimedOut => SubprocessError::TimedOut(timeout),
        io::ErrorKind::FileTooLarge => SubprocessError::TooMuchOutput,
        _ => SubprocessError::Io(error),
    };

    let mut child = command.spawn().map_err(classify)?;
    let result = communicate(&mut child, input, Instant::now() + timeout);
    match result {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(SubprocessError::Failed(output)),
        Err(error) => {
            // Each of these fails only if there is nothing left to kill.
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            let _ = child.kill().and_then(|()| child.wait());
            Err(classify(error))
        }
    }
}

/// The exit status, and the last line of stderr.
fn describe_failure(output: &Output) -> String {
    let status = output
        .status
        .code()
        .map_or("a signal".to_owned(), |code| format!("exit {code}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.lines().rfind(|line| !line.trim().is_empty()) {
        Some(last) => format!("{status}: {last}"),
        None => status,
    }
}

/// Writes the input, and returns the exit status with stdout and stderr. No call blocks beyond the
/// deadline. Killing the program would not be enough to end a blocking read, because a descendant
/// that has left the process group can keep the pipes open.
///
/// Fails with `TimedOut` at the deadline, and with `FileTooLarge` if stdout exceeds its limit.
fn communicate(child: &mut Child, mut input: &[u8], deadline: Instant) -> io::Result<Output> {
    let mut stdin = nonblocking(child.stdin.take())?;
    let mut stdout = Capture::new(nonblocking(child.stdout.take())?);
    let mut stderr = Capture::new(nonblocking(child.stderr.take())?);
    loop {
        if let Some(pipe) = &mut stdin {
            let is_done = write(pipe, &mut input);
            if is_done {
                stdin = None;
            }
        }
        stdout.read_available();
        stderr.read_available();
        // Closing the pipe would kill a verbose program, and the reason for a failure comes last.
        let excess = stderr.bytes.len().saturating_sub(OUTPUT_BYTES_MAX as usize);
        stderr.bytes.drain(..excess);
        if stdout.bytes.len() as u64 > OUTPUT_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut remaining = deadline.saturating_duration_since(Instant::now());
        if stdout.pipe.is_none() && stderr.pipe.is_none() {
            if let Some(status) = child.try_wait()? {
                return Ok(Output {
                    status,
                    stdout: stdout.bytes,
                    stderr: stderr.bytes,
                });
            }
            // With the pipes closed, nothing wakes `poll` when the program exits.
            remaining = remaining.min(EXIT_POLL_INTERVAL);
        }

        if remaining.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let readable = [&stdout.pipe, &stderr.pipe]
            .into_iter()
            .flatten()
            .map(|pipe| PollFd::new(pipe, PollFlags::IN));
        let writable = stdin.iter().map(|pipe| PollFd::new(pipe, PollFlags::OUT));
        let mut awaited: Vec<_> = readable.chain(writable).collect();
        let timeout = Timespec::try_from(remaining).map_err(io::Error::other)?;
        match poll(&mut awaited, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

fn nonblocking(pipe: Option<impl Into<OwnedFd>>) -> io::Result<Option<File>> {
    let Some(pipe) = pipe else { return Ok(None) };
    let descriptor: OwnedFd = pipe.into();
    ioctl_fionbio(&descriptor, true)?;
    Ok(Some(File::from(descriptor)))
}

/// Writes as much as fits, and returns whether the pipe can be closed.
fn write(pipe: &mut File, input: &mut &[u8]) -> bool {
    match pipe.write(input) {
        Ok(written) => {
            *input = &input[written..];
            input.is_empty()
        }
        // A program that exits without reading reports the reason itself.
        Err(error) => error.kind() != io::ErrorKind::WouldBlock,
    }
}

/// One output stream of a program, and what has been read from it.
struct Capture {
    /// None once the pipe is closed.
    pipe: Option<File>,
    bytes: Vec<u8>,
}

impl Capture {
    fn new(pipe: Option<File>) -> Capture {
        Capture {
            pipe,
            bytes: Vec::new(),
        }
    }

    /// Reads without blocking. Closes the pipe at its end, or after an error.
    fn read_available(&mut self) {
        let Some(pipe) = &mut self.pipe else { return };
        // Bound each call, so that endless output cannot keep the caller from checking its limits.
        let expects_more = match pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut self.bytes) {
            Ok(count) => count as u64 == OUTPUT_BYTES_MAX,
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        };
        if !expects_more {
            self.pipe = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, input: &[u8], limit: Duration) -> Result<Vec<u8>, String> {
        run(command("/bin/sh").args(["-c", script]), input, limit)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn input_and_output_may_be_larger_than_a_pipe() {
        let text = vec![b'x'; 500_000];
        assert_eq!(shell("cat", &text, TIMEOUT), Ok(text));
    }

    #[test]
    fn the_deadline_applies_even_if_the_pipes_are_inherited_or_closed() {
        // The first descendant survives the kill, and ends when its pipe is closed.
        let escapes = "setsid sh -c 'while echo; do sleep 0.1; done' &";
        for script in [escapes, "exec sleep 1000 >&- 2>&-", "exec sleep 1000"] {
            let result = shell(script, &vec![0; 500_000], Duration::from_millis(200));
            assert_eq!(result, Err("timed out after 0 s".to_owned()), "{script}");
        }
    }

    #[test]
    fn a_program_may_print_any_amount_on_stderr() {
        let noise = vec![b'\n'; 3 * OUTPUT_BYTES_MAX as usize];
        let result = shell("cat >&2 && echo reason >&2 && exit 3", &noise, TIMEOUT);
        assert_eq!(result, Err("failed with exit 3: reason".to_owned()));
    }
}
