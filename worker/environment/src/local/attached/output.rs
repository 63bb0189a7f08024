//! Copies the output of `dagmar run --cache -- COMMAND` to our stdout and stderr, byte for byte.
//!
//! While the command runs, [`Relays`] copies from its pipes to both the user and the step's log.
//! After a cache hit, [`replay`] prints the stored log instead.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use dagmar_storage::log_segments::{LogStream, chunk};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::stdio;

use super::signals;

const BUFFER_BYTES: usize = 64 << 10;
/// How long the last output of a terminated command waits for a reader that does not read.
const STALLED_READER_TIMEOUT: Duration = Duration::from_secs(2);

/// The threads that copy the output of a command. Each stream has its own, so that a slow reader of
/// one does not hold up the other.
#[derive(Default)]
pub struct Relays {
    /// Receives from each thread whether the log has taken all of its stream.
    results: Vec<Receiver<io::Result<bool>>>,
}

pub struct Delivery {
    /// Whether both the user and the log have all of the output.
    pub(crate) is_complete: bool,
    pub(crate) error: Option<io::Error>,
}

impl Relays {
    /// Returns a pipe whose data is copied to both `user` and `log`.
    pub fn add(&mut self, user: BorrowedFd<'static>, log: OwnedFd) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        let (sender, result) = bounded(1);
        thread::Builder::new().spawn(move || sender.send(relay(&reader, user, log.as_fd())))?;
        self.results.push(result);
        Ok(writer)
    }

    /// Waits until the rest of an ended command's output is copied.
    pub fn finish(self) -> Delivery {
        let mut is_complete = true;
        let mut error = None;
        for result in self.results.iter().map(wait_for_relay) {
            is_complete &= matches!(result, Ok(true));
            error = error.or(result.err());
        }
        Delivery { is_complete, error }
    }
}

fn wait_for_relay(result: &Receiver<io::Result<bool>>) -> io::Result<bool> {
    loop {
        match result.recv_timeout(STALLED_READER_TIMEOUT) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Timeout) if !signals::is_terminating() => {}
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Copies a stream to its end, and returns whether the log has taken all of it. After an error the
/// thread closes the pipe, so that the command gets SIGPIPE, as it would from `| head` itself.
fn relay(command: &PipeReader, user: BorrowedFd<'_>, log: BorrowedFd<'_>) -> io::Result<bool> {
    let mut buffer = vec![0_u8; BUFFER_BYTES];
    let mut is_logged = true;
    loop {
        let length = retry_on_intr(|| rustix::io::read(command, &mut buffer[..]))?;
        if length == 0 {
            return Ok(is_logged);
        }
        write_all(user, &buffer[..length])?;
        // The log closes when the run is cancelled, but the user still gets the last output.
        is_logged &= write_all(log, &buffer[..length]).is_ok();
    }
}

/// Prints the log blob of a cached result.
pub fn replay(blob: &[u8]) -> io::Result<()> {
    let (_, texts, _) = chunk::open_first(blob).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the stored log {error}"),
        )
    })?;
    for text in texts {
        match text.stream {
            LogStream::Stdout => write_all(stdio::stdout(), text.bytes)?,
            LogStream::Stderr => write_all(stdio::stderr(), text.bytes)?,
            LogStream::Metrics | LogStream::Usage => {}
        }
    }
    Ok(())
}

fn write_all(file: BorrowedFd<'_>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match retry_on_intr(|| rustix::io::write(file, bytes)) {
            Ok(length) => bytes = &bytes[length..],
            // Another program that shares the file may have made it non-blocking.
            Err(Errno::AGAIN) => {
                retry_on_intr(|| poll(&mut [PollFd::new(&file, PollFlags::OUT)], None))?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
