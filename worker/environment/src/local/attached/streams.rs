//! Examines the open files that an attached command would inherit from this process.
//!
//! The tracer sees only the files that a command opens itself. So an inherited file either prevents
//! caching, or is not passed on.

use std::os::fd::RawFd;
use std::sync::OnceLock;
use std::{fs, io};

use dagmar_types::graph::{AttachedStreams, CommandInput};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat, stat};
use rustix::stdio;

use crate::task::make_flags;

/// See [`ended_input`]. A process has only one stdin.
static ENDED_INPUT: OnceLock<&str> = OnceLock::new();

/// Describes the streams of this process, and keeps its other open files from a command that may be
/// cached.
pub fn prepare_streams(command: &[String]) -> io::Result<AttachedStreams> {
    // This is how a shell passes `<(…)` and `>(…)`.
    let names_descriptor =
        |word: &String| word.contains("/dev/fd/") || word.contains("/proc/self/fd/");
    let input = if command.iter().any(names_descriptor) {
        CommandInput::Redirected
    } else {
        standard_input()?
    };
    if input != CommandInput::Redirected {
        withhold_other_descriptors()?;
    }

    let stdout = fstat(stdio::stdout())?;
    let stderr = fstat(stdio::stderr())?;
    let is_merged = stdout.st_dev == stderr.st_dev && stdout.st_ino == stderr.st_ino;
    Ok(AttachedStreams { input, is_merged })
}

fn standard_input() -> io::Result<CommandInput> {
    let stdin = stdio::stdin();
    if rustix::termios::isatty(stdin) {
        return Ok(CommandInput::Terminal);
    }

    let file = fstat(stdin)?;
    let has_name = fs::read_link("/proc/self/fd/0")?.is_absolute();
    // `make -j`, CI runners and `ssh -n` give their jobs a pipe or a socket that has neither data nor
    // a writer. A pipe with a name does not qualify, since it can get a new writer.
    let stream = match FileType::from_raw_mode(file.st_mode) {
        FileType::CharacterDevice if file.st_rdev == stat("/dev/null")?.st_rdev => {
            return Ok(CommandInput::Empty);
        }
        FileType::Fifo if !has_name && has_input_ended()? => "pipe",
        FileType::Socket if has_input_ended()? => "socket",
        _ => return Ok(CommandInput::Redirected),
    };
    ENDED_INPUT.get_or_init(|| stream);
    Ok(CommandInput::Empty)
}

/// Whether the command's empty input is a `pipe` or a `socket`. This is part of the cache key:
/// ripgrep, for one, searches such a stream, but searches its directory if it has `/dev/null`.
pub fn ended_input() -> Option<&'static str> {
    ENDED_INPUT.get().copied()
}

/// Whether somebody keeps our stdin open without sending anything, as ssh and some CI runners do.
pub fn is_input_idle() -> bool {
    !rustix::termios::isatty(stdio::stdin()) && input_events().is_ok_and(|events| events.is_empty())
}

fn has_input_ended() -> io::Result<bool> {
    // The writer is checked first, since it could otherwise send data between the two checks.
    let has_no_writer = input_events()?.intersects(PollFlags::HUP | PollFlags::RDHUP);
    Ok(has_no_writer && rustix::io::ioctl_fionread(stdio::stdin()) == Ok(0))
}

fn input_events() -> io::Result<PollFlags> {
    let stdin = stdio::stdin();
    let mut watched = [PollFd::new(&stdin, PollFlags::IN | PollFlags::RDHUP)];
    poll(&mut watched, Some(&Timespec::default()))?;
    Ok(watched[0].revents())
}

/// Editors and CI runners leak descriptors to their children, so one that is open must not prevent
/// caching. Only make's jobserver is passed on, which carries no data.
fn withhold_other_descriptors() -> io::Result<()> {
    let flags = std::env::var("MAKEFLAGS").unwrap_or_default();
    let jobserver = make_flags::jobserver_descriptors(&flags);
    for entry in fs::read_dir("/proc/self/fd")? {
        if let Ok(descriptor) = entry?.file_name().to_string_lossy().parse::<RawFd>()
            && descriptor > libc::STDERR_FILENO
            && !jobserver.contains(&descriptor)
        {
            // SAFETY: the call takes no pointer, and the descriptor stays open in this process.
            unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Ok(())
}
