//! Forwards the signals that `dagmar run --cache -- COMMAND` receives to the command.
//!
//! They go through the command's parent, the tracer, which drops those that the command has
//! received already as a member of our process group. The state is in atomic statics, because a
//! signal handler can neither take arguments nor locks.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use dagmar_tracer::attached::{FORWARDED_SIGNALS, forwarding_request, is_ignored, set_handler};
use libc::c_int;
use rustix::process::Pid;

/// The id of the tracer, or 0 while there is none.
static TRACER_PID: AtomicI32 = AtomicI32::new(0);
/// A signal that has not been sent to the tracer yet, or 0.
static PENDING: AtomicI32 = AtomicI32::new(0);
static IS_TERMINATING: AtomicBool = AtomicBool::new(false);

/// How this process treated signals before the engine installed its handlers.
#[derive(Clone)]
pub struct InitialSignals {
    ignored: Vec<c_int>,
}

impl InitialSignals {
    pub fn of_process() -> InitialSignals {
        let mut ignored = FORWARDED_SIGNALS.to_vec();
        ignored.retain(|signal| is_ignored(*signal));
        InitialSignals { ignored }
    }

    /// This is safe to call between `fork` and `exec`.
    pub fn restore(&self) {
        for signal in FORWARDED_SIGNALS {
            let action = if self.ignored.contains(&signal) {
                libc::SIG_IGN
            } else {
                libc::SIG_DFL
            };
            // SAFETY: neither action runs any code.
            unsafe { libc::signal(signal, action) };
        }
    }
}

/// While this exists, signals are forwarded instead of cancelling the run.
pub struct Forwarding {
    previous_actions: [libc::sigaction; FORWARDED_SIGNALS.len()],
}

impl Forwarding {
    pub fn start(initial: &InitialSignals) -> Forwarding {
        extern "C" fn ignore(_: c_int) {}

        let previous_actions = FORWARDED_SIGNALS.map(|signal| {
            let is_ignored = initial.ignored.contains(&signal);
            // SAFETY: `forward` only uses atomics and `kill`.
            unsafe { set_handler(signal, if is_ignored { ignore } else { forward }) }
        });
        Forwarding { previous_actions }
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        for (signal, action) in FORWARDED_SIGNALS.into_iter().zip(&self.previous_actions) {
            // SAFETY: this action was installed for the signal before.
            unsafe { libc::sigaction(signal, action, std::ptr::null_mut()) };
        }
    }
}

/// Sends a signal to the command, now or as soon as it has a tracer.
pub extern "C" fn forward(signal: c_int) {
    if signal != libc::SIGUSR1 && signal != libc::SIGUSR2 {
        IS_TERMINATING.store(true, Ordering::SeqCst);
    }
    PENDING.store(signal, Ordering::SeqCst);
    send_pending();
}

pub fn forward_to(tracer: Option<Pid>) {
    TRACER_PID.store(Pid::as_raw(tracer), Ordering::SeqCst);
    send_pending();
}

fn send_pending() {
    let tracer = TRACER_PID.load(Ordering::SeqCst);
    if tracer == 0 {
        return;
    }
    let signal = PENDING.swap(0, Ordering::SeqCst);
    if signal != 0 {
        // SAFETY: the call takes no pointer.
        unsafe { libc::kill(tracer, forwarding_request(signal)) };
    }
}

/// Whether somebody has asked the command to end.
pub fn is_terminating() -> bool {
    IS_TERMINATING.load(Ordering::SeqCst)
}

/// The tracer exits like its command. But a request to forward a signal kills a tracer that has not
/// installed its handlers yet, which counts as if that signal had killed the command.
pub fn status_of_command(tracer: ExitStatus) -> ExitStatus {
    FORWARDED_SIGNALS
        .into_iter()
        .find(|signal| tracer.signal() == Some(forwarding_request(*signal)))
        .map_or(tracer, ExitStatus::from_raw)
}
