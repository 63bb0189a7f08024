//! Runs the command of `dagmar run --cache -- COMMAND` as a child of the calling process.
//!
//! The supervisor starts steps in a session of their own, where they have no terminal and none of
//! the caller's open files. For this command it therefore starts a [`stand_in`], which sends the
//! command line and the environment of the step to the [`CommandCaller`]. The caller runs the
//! command under the tracer, copies its output to the user and to the log, and lets the stand-in
//! exit as the command did. To the rest of the engine this is an ordinary step.

mod caller;
mod output;
mod signals;
pub mod stand_in;
mod streams;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

pub use caller::{CommandCaller, EndedCommand};
pub use dagmar_tracer::exit_like;
use dagmar_types::graph::{AttachedStreams, CommandInput};
pub use output::replay;
pub use streams::{ended_input, is_input_idle, prepare_streams};

/// A command with more output than this is not cached.
pub const OUTPUT_BYTES_MAX: usize = 32 << 20;

/// The abstract socket of the caller, if this process is one. A process has one set of standard
/// streams and signal handlers, so it can run only one attached command.
static CALLER_SOCKET: OnceLock<String> = OnceLock::new();
/// Whether all output of that command has reached both the user and the log.
static IS_OUTPUT_DELIVERED: AtomicBool = AtomicBool::new(false);

/// Why the result of an attached command is not cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotRepeatable {
    #[error("it was given a pipe or an open file; name input files instead, and add `< /dev/null`")]
    RedirectedInput,
    #[error("its output did not reach the caller to the end")]
    UndeliveredOutput,
    #[error("its log is masked, incomplete or larger than {} MiB", OUTPUT_BYTES_MAX >> 20)]
    InexactLog,
}

/// Whether the only step of this process is attached to its streams.
pub fn has_caller() -> bool {
    CALLER_SOCKET.get().is_some()
}

/// Checks that a cache hit could repeat the command that has just ended.
pub fn check_repeatable(streams: AttachedStreams, is_log_exact: bool) -> Result<(), NotRepeatable> {
    if streams.input == CommandInput::Redirected {
        return Err(NotRepeatable::RedirectedInput);
    }
    // A program may end early, and yet with success, if its reader goes away. This also excludes a
    // `retry`, which has no caller and so lacks the streams that the cache key describes.
    if !IS_OUTPUT_DELIVERED.load(Ordering::Acquire) {
        return Err(NotRepeatable::UndeliveredOutput);
    }
    if !is_log_exact {
        return Err(NotRepeatable::InexactLog);
    }
    Ok(())
}
