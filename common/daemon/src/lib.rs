//! What the daemons share: configuration files, logging, [`monitoring`], [`budgets`] for the
//! resources of the host, systemd notifications, panic handling, tasks and subprocesses.

pub mod budgets;
pub mod clock;
pub mod config;
pub mod log;
pub mod memory;
pub mod monitoring;
pub mod panics;
pub mod subprocess;
pub mod systemd;
pub mod tasks;
pub mod terminal;
pub mod turns;
pub mod user;

use dagmar_types::error::{Code, Error};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit on open files to the hard limit. The usual default is 1,024, and a
/// coordinator needs one for each connection.
pub fn raise_open_file_limit() {
    let allowed = getrlimit(Resource::Nofile);
    if allowed.current == allowed.maximum {
        return;
    }
    let raised = Rlimit {
        current: allowed.maximum,
        maximum: allowed.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        let current = allowed.current.unwrap_or_default();
        tracing::warn!("cannot raise the limit of {current} open files: {error}");
    }
}

pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Starts a named, detached thread, in the current tracing span.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    spawn_thread_erased(name, Box::new(work))
}

fn spawn_thread_erased(name: &str, work: Box<dyn FnOnce() + Send>) -> Result<(), Error> {
    let span = tracing::Span::current();
    let thread = std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || span.in_scope(work));
    thread.map(|_| ()).map_err(|error| {
        Error::new(Code::Busy, "cannot start a thread")
            .caused_by(error)
            .with_help("stop some of this user's processes, or raise `ulimit -u`")
    })
}
