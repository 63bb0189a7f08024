//! Runs the command of `dagmar run --cache -- COMMAND` as a child of the user's `dagmar` process.
//!
//! Such a command keeps the user's terminal. After a cache miss, the engine starts a placeholder
//! process as the step, which connects to the [`CommandCaller`] and hands over the command line.
//! The caller runs it under the file tracer, and sends back the exit status.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, ExitStatus};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, bounded};
use dagmar_types::graph::AttachedStreams;
use dagmar_types::limits::TERMINATION_GRACE_PERIOD;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::process::{self, Pid, PidfdFlags, Signal};
use rustix::stdio;

use super::output::Relays;
use super::signals::{self, Forwarding, InitialSignals};
use super::stand_in::{self, Handover};
use super::{CALLER_SOCKET, IS_OUTPUT_DELIVERED};

pub struct CommandCaller {
    streams: AttachedStreams,
    signals: InitialSignals,
    stand_in: Receiver<io::Result<UnixStream>>,
}

pub struct EndedCommand {
    pub status: ExitStatus,
    /// Why some of its output has not reached the user.
    pub output_error: Option<io::Error>,
}

impl CommandCaller {
    /// Makes this process the caller of the attached command in the run that it starts next.
    pub fn listen(streams: AttachedStreams) -> io::Result<CommandCaller> {
        let number = getrandom::u64()?;
        let name = CALLER_SOCKET.get_or_init(|| format!("dagmar-command-{number:016x}"));
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
        let (sender, stand_in) = bounded(1);
        thread::Builder::new().spawn(move || sender.send(accept_stand_in(&listener)))?;
        Ok(CommandCaller {
            streams,
            signals: InitialSignals::of_process(),
            stand_in,
        })
    }

    /// Yields one connection when the command has to run, and then disconnects.
    pub fn stand_in(&self) -> Receiver<io::Result<UnixStream>> {
        self.stand_in.clone()
    }

    /// Runs the command to its end. Meanwhile the signals for this process go to the command.
    pub fn run(&self, stand_in: &UnixStream) -> io::Result<EndedCommand> {
        let handover = Handover::receive(stand_in)?;
        let forwarding = Forwarding::start(&self.signals);
        let mut relays = Relays::default();
        let mut tracer = self.spawn(handover, &mut relays)?;

        signals::forward_to(Some(Pid::from_child(&tracer)));
        wait_for_exit(&mut tracer, stand_in)?;
        // Once the tracer is reaped, its id may belong to another process.
        signals::forward_to(None);
        let status = signals::status_of_command(tracer.wait()?);

        let delivery = relays.finish();
        drop(forwarding);
        IS_OUTPUT_DELIVERED.store(delivery.is_complete, Ordering::Release);
        stand_in::release(stand_in, status);
        Ok(EndedCommand {
            status,
            output_error: delivery.error,
        })
    }

    /// Lets signals end this process again, once the engine that has caught them has stopped.
    pub fn restore_signals(&self) {
        self.signals.restore();
    }

    fn spawn(&self, handover: Handover, relays: &mut Relays) -> io::Result<Child> {
        let stdout = relays.add(stdio::stdout(), handover.stdout_log)?;
        let stderr = if self.streams.is_merged {
            stdout.try_clone()?
        } else {
            relays.add(stdio::stderr(), handover.stderr_log)?
        };

        let mut tracer = handover.launch.tracer(dagmar_tracer::attached::ARGUMENT);
        tracer.stdout(stdout).stderr(stderr);
        let signals = self.signals.clone();
        let prepare = move || -> io::Result<()> {
            signals.restore();
            // SIGKILL cannot be forwarded. The tracer dies with us, and the command with its tracer.
            Ok(process::set_parent_process_death_signal(Some(
                Signal::KILL,
            ))?)
        };
        // SAFETY: the closure only makes system calls.
        unsafe { tracer.pre_exec(prepare) };
        tracer.spawn()
    }
}

fn accept_stand_in(listener: &UnixListener) -> io::Result<UnixStream> {
    loop {
        let (peer, _) = listener.accept()?;
        if stand_in::is_same_user(&peer) {
            return Ok(peer);
        }
    }
}

/// Waits for the end of the tracer, without reaping it. If the stand-in ends first, as after
/// `dagmar cancel`, the command is stopped like any step: with SIGTERM, and later with SIGKILL.
fn wait_for_exit(tracer: &mut Child, stand_in: &UnixStream) -> io::Result<()> {
    let exit = process::pidfd_open(Pid::from_child(tracer), PidfdFlags::empty())?;
    let mut watched = [
        PollFd::new(&exit, PollFlags::IN),
        PollFd::new(stand_in, PollFlags::IN),
    ];
    retry_on_intr(|| poll(&mut watched, None))?;
    if !watched[0].revents().is_empty() {
        return Ok(());
    }

    signals::forward(libc::SIGTERM);
    let grace = Duration::from_micros(TERMINATION_GRACE_PERIOD.0);
    let grace = Timespec::try_from(grace).map_err(io::Error::other)?;
    if retry_on_intr(|| poll(&mut watched[..1], Some(&grace)))? == 0 {
        tracer.kill()?;
    }
    Ok(())
}
