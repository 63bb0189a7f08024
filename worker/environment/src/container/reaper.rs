//! The reaper: a process that removes a container if its client dies.
//!
//! The client process runs a step's container, through the engine or through the worker's broker.
//! The container is not its child, so killing the client would leave it running.
//!
//! The reaper reads a pipe whose other end only the client holds. It inherits the environment
//! variables by which the supervisor finds a step's processes, so the step is not reported as ended
//! until the reaper has finished.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use dagmar_supervisor::procfs::REAPER_NAME;

use super::ARGUMENT;
use super::engine::Engine;
use crate::host::run_as;

/// The second argument of a reaper; the name of the container follows, unless a broker has it.
pub const REAPER_ARGUMENT: &str = "keep";

pub struct Reaper(Child);

impl Reaper {
    pub fn start(container: &str) -> io::Result<Reaper> {
        Reaper::spawn(Some(container), Stdio::null())
    }

    /// The reaper of the container that a broker runs for this connection.
    pub fn for_broker(connection: &UnixStream) -> io::Result<Reaper> {
        Reaper::spawn(None, OwnedFd::from(connection.try_clone()?).into())
    }

    fn spawn(container: Option<&str>, stdout: Stdio) -> io::Result<Reaper> {
        let child = run_as::command("/proc/self/exe")
            .arg0(REAPER_NAME)
            .args([ARGUMENT, REAPER_ARGUMENT])
            .args(container)
            // Its own process group shields it from signals to the client's group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Reaper(child))
    }

    /// Dismisses the reaper after the client has removed the container.
    pub fn release(mut self) {
        let Some(mut pipe) = self.0.stdin.take() else {
            return;
        };
        let written = pipe.write_all(b".");
        // The reaper reads until the pipe is closed.
        drop(pipe);
        if written.is_ok() {
            let _ = self.0.wait();
        }
    }
}

/// Waits for the client to exit, and removes its container unless the client did.
pub async fn reap(container: Option<&str>) {
    let mut released = Vec::new();
    let _ = io::stdin().read_to_end(&mut released);
    if !released.is_empty() {
        return;
    }
    let Some(container) = container else {
        let _ = hang_up();
        return;
    };
    if let Ok(engine) = Engine::connect().await {
        engine.remove(container).await;
    }
}

/// Makes the broker remove the container, after which it closes its side too.
fn hang_up() -> io::Result<u64> {
    let mut connection = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    connection.set_nonblocking(false)?;
    connection.shutdown(Shutdown::Write)?;
    io::copy(&mut connection, &mut io::sink())
}
