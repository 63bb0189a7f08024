//! The ptrace loop: starts a step's command, and handles the stops of all its threads.
//!
//! A seccomp filter stops a thread at each system call that uses a path or a network address. The
//! loop passes the stop to the [`Recorder`], and resumes the thread. When the command has ended,
//! the recorder writes the report from which the worker learns the step's inputs and outputs.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind, PipeReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dagmar_supervisor::launcher;
use dagmar_supervisor::limits::LINGER_US;
use dagmar_supervisor::procfs;
use dagmar_supervisor::variables::apply_deferred;
use libc::c_int;
use rustix::process::{self, DumpableBehavior, Pid, Signal, set_dumpable_behavior};

use crate::attached::{Interaction, forward_signals_to, is_output_awaited};
use crate::recorder::Recorder;
use crate::seccomp_filter;
use crate::tracee::Tracee;

/// The exit codes of a shell for these cases.
pub const CANNOT_EXECUTE: u8 = 126;
const NOT_FOUND: u8 = 127;

pub const PTRACE_EVENT_STOP: c_int = 128;
/// Takes the place of the signal when a thread stops because its call returns, or without a filter
/// also because it begins.
pub const RETURN_STOP: c_int = libc::SIGTRAP | 0x80;
/// Signals that are sent to the whole process group. The command gets them too, so the tracer only
/// has to survive them.
pub const GROUP_SIGNALS: [c_int; 6] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGUSR1,
    libc::SIGUSR2,
];
/// How often the wait for the last processes is interrupted.
const TICK_US: u64 = 25_000;

static IS_TERMINATING: AtomicBool = AtomicBool::new(false);

/// Runs a command to its end. If it cannot be traced, it still runs, and the report says so.
/// `interaction` is present if the command is attached to the user's streams.
pub fn run(
    mut recorder: Recorder<'_>,
    program: &OsStr,
    arguments: &[OsString],
    interaction: Option<Interaction>,
) -> io::Result<ExitStatus> {
    // The child waits on this pipe until we have attached. With the filter installed but no tracer,
    // its traced calls would fail.
    let (attached, mut notify) = io::pipe()?;
    // SAFETY: this process has one thread, so the child can do anything.
    let child = match unsafe { libc::fork() } {
        ..0 => return Err(io::Error::last_os_error()),
        0 => {
            drop(notify);
            install_filters(attached, interaction.as_ref());
            let mut command = command_for(program, arguments);
            let error = command.exec();
            // On a terminal, the exit code goes to the user's shell.
            if interaction.is_none() {
                launcher::report_not_started(error.raw_os_error().unwrap_or_default());
            }
            exit_unstarted(&command, &error)
        }
        pid => Tracee(pid),
    };

    if interaction.is_some() {
        forward_signals_to(child);
    } else {
        survive_group_signals();
    }

    match child.seize() {
        Ok(()) => notify.write_all(&[1])?,
        Err(error) => recorder.note_gap(format!("ptrace is not available: {error}")),
    }

    drop(notify);
    finish(child, recorder, interaction)
}

pub fn survive_group_signals() {
    for signal in GROUP_SIGNALS {
        catch(signal);
    }
}

/// Follows a child of this process to its end, and writes the report.
pub fn finish(
    child: Tracee,
    mut recorder: Recorder<'_>,
    interaction: Option<Interaction>,
) -> io::Result<ExitStatus> {
    catch(libc::SIGALRM);
    let status = follow(child, &mut recorder, interaction.as_ref())?;
    if let Some(interaction) = interaction {
        interaction.finish(&mut recorder);
    }
    recorder.write_report();
    Ok(status)
}

/// Runs in the child. `attached` yields a byte if the tracer has attached, and closes without one
/// if it could not.
fn install_filters(mut attached: PipeReader, interaction: Option<&Interaction>) {
    if attached.read_exact(&mut [0]).is_ok() {
        // The tracer notices a failure, since it sees no call.
        let _ = seccomp_filter::install();
        if let Some(interaction) = interaction {
            let _ = interaction.install_filter();
        }
    }
}

/// The command of a step, with the variables that were kept from its launchers.
pub fn command_for(program: &OsStr, arguments: &[OsString]) -> Command {
    #[allow(
        clippy::disallowed_methods,
        reason = "the tracer already runs as the step's user"
    )]
    let mut command = Command::new(program);
    apply_deferred(&mut command);
    command.args(arguments);
    command
}

/// Exits like a shell that cannot start the command.
pub fn exit_unstarted(command: &Command, error: &io::Error) -> ! {
    let (code, reason) = match error.kind() {
        ErrorKind::NotFound => (
            NOT_FOUND,
            "program not found; check that it is installed and in PATH".to_owned(),
        ),
        ErrorKind::PermissionDenied => (
            CANNOT_EXECUTE,
            "not an executable file; try `chmod +x`".to_owned(),
        ),
        _ => (CANNOT_EXECUTE, error.to_string()),
    };
    let program = command.get_program().display();
    eprintln!("cannot start `{program}`: {reason}");
    std::process::exit(code.into())
}

/// How and when the command's own process ended.
#[derive(Clone, Copy)]
struct CommandExit {
    status: ExitStatus,
    at: Instant,
}

/// Handles stops until all processes have ended, and returns the status of `command`.
///
/// Processes that outlive the command die with the tracer, so it waits for them as long as the
/// supervisor would: for [`LINGER_US`], or after SIGTERM until the supervisor kills it.
fn follow(
    command: Tracee,
    recorder: &mut Recorder<'_>,
    interaction: Option<&Interaction>,
) -> io::Result<ExitStatus> {
    let mut command_exit: Option<CommandExit> = None;
    loop {
        if let Some(exit) = command_exit
            && exit.at.elapsed() >= Duration::from_micros(LINGER_US)
            && !IS_TERMINATING.load(Ordering::Relaxed)
        {
            // A reader of the output would wait for these processes too, so check again later.
            if interaction.is_some() && is_output_awaited() {
                command_exit = Some(CommandExit {
                    at: Instant::now(),
                    ..exit
                });
                continue;
            }
            // Without Dagmar these processes would have continued, so the user has to know.
            if interaction.is_some() && exit.status.success() {
                eprintln!("dagmar: killed the processes that the command left running");
                recorder.note_gap("it left processes running".to_owned());
            }
            return Ok(exit.status);
        }

        let (thread, status) = match wait_for_any_thread() {
            Ok(change) => change,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            // No process is left.
            Err(error) => return command_exit.map(|exit| exit.status).ok_or(error),
        };
        if libc::WIFSTOPPED(status) {
            on_stop(thread, status, recorder, interaction);
        } else if thread == command {
            command_exit = Some(CommandExit {
                status: ExitStatus::from_raw(status),
                at: Instant::now(),
            });
            if IS_TERMINATING.load(Ordering::Relaxed) {
                terminate_tracees_outside_group();
            }
            // `waitpid` has no timeout, so a timer interrupts it for the check at the top.
            start_ticking();
        } else {
            recorder.on_exit(thread);
        }
    }
}

/// Signals the processes that have left the group, as `timeout` does, and thus missed its SIGTERM.
/// The supervisor would do that only after the tracer has ended, which kills them.
fn terminate_tracees_outside_group() {
    for pid in all_tracees() {
        if process::getpgid(Some(pid)) != Ok(process::getpgrp()) {
            // An error means that it has ended.
            let _ = process::kill_process(pid, Signal::TERM);
        }
    }
}

pub fn all_tracees() -> impl Iterator<Item = Pid> {
    let traced_by_us = format!("\nTracerPid:\t{}\n", std::process::id());
    let is_tracee = move |pid: &Pid| {
        let status = fs::read(format!("/proc/{}/status", pid.as_raw_nonzero())).unwrap_or_default();
        String::from_utf8_lossy(&status).contains(&traced_by_us)
    };
    procfs::all_pids()
        .filter_map(procfs::to_pid)
        .filter(is_tracee)
}

/// The next thread that stops or ends, with its wait status.
pub fn wait_for_any_thread() -> io::Result<(Tracee, c_int)> {
    let mut status = 0;
    // SAFETY: `status` is a valid place for the result.
    match unsafe { libc::waitpid(-1, &mut status, libc::__WALL) } {
        ..0 => Err(io::Error::last_os_error()),
        id => Ok((Tracee(id), status)),
    }
}

fn on_stop(
    thread: Tracee,
    status: c_int,
    recorder: &mut Recorder<'_>,
    interaction: Option<&Interaction>,
) {
    // The high bits hold the ptrace event; 0 means that a signal is about to be delivered.
    match (status >> 16, libc::WSTOPSIG(status)) {
        (libc::PTRACE_EVENT_SECCOMP, _) => {
            if interaction.is_some_and(|interaction| interaction.handle_call(thread, recorder)) {
                return thread.resume(None);
            }
            recorder.on_call(thread);
            if recorder.awaits_return(thread) {
                return thread.resume_until_system_call(None);
            }
        }
        (0, RETURN_STOP) => recorder.on_return(thread),
        (libc::PTRACE_EVENT_EXEC, _) => recorder.on_exec(thread),
        // A group-stop, as after SIGSTOP. Resuming the thread would undo job control.
        (PTRACE_EVENT_STOP, signal) if signal != libc::SIGTRAP => return thread.keep_stopped(),
        (0, signal) => {
            thread.hide_interruption();
            return thread.resume(Some(signal));
        }
        _ => {}
    }
    thread.resume(None);
}

/// Ends this process with the exit code or the signal of the command.
pub fn exit_like(status: ExitStatus) -> ExitCode {
    let Some(signal) = status.signal() else {
        return ExitCode::from(status.code().unwrap_or_default() as u8);
    };
    // A second core dump would replace that of the command.
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    // SAFETY: neither call takes a pointer.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
    ExitCode::from(128 + signal as u8)
}

/// Makes a signal interrupt `waitpid` instead of ending this process.
fn catch(signal: c_int) {
    extern "C" fn handle(signal: c_int) {
        IS_TERMINATING.fetch_or(signal == libc::SIGTERM, Ordering::Relaxed);
    }
    // SAFETY: zeroes are an empty mask and no flags, and the handler only sets an atomic.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle as extern "C" fn(c_int) as usize;
        libc::sigaction(signal, &action, std::ptr::null_mut());
    }
}

fn start_ticking() {
    let tick = libc::timeval {
        tv_sec: 0,
        tv_usec: TICK_US as _,
    };
    let timer = libc::itimerval {
        it_interval: tick,
        it_value: tick,
    };
    // SAFETY: `timer` is valid for the call, and the old value is not requested.
    unsafe { libc::syscall(libc::SYS_setitimer, libc::ITIMER_REAL, &timer, 0_usize) };
}
