//! SIGINT and SIGTERM as messages, so that a run can be cancelled cleanly.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_daemon::tasks;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// SIGTERMs within this interval count as one, because `timeout` signals both the process and its
/// group. Every Ctrl-C counts.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// Sends one message for each SIGINT or SIGTERM. If no thread can be started, the default action
/// stays: the process ends and the run is interrupted.
pub fn listen() -> Receiver<()> {
    let (sender, receiver) = unbounded();
    let (ready, is_ready) = crossbeam_channel::bounded::<()>(1);
    let spawned = std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            if let Ok(runtime) = builder.enable_io().build() {
                tasks::block_on(&runtime, forward_signals(sender, ready));
            }
        });

    if spawned.is_ok() {
        // The thread drops the sender when it is listening or has failed; either ends this wait.
        let _ = is_ready.recv();
    }
    receiver
}

/// Drops `ready` once the handlers are installed.
async fn forward_signals(sender: Sender<()>, ready: Sender<()>) {
    let handlers = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    );
    let (Ok(mut interrupt), Ok(mut terminate)) = handlers else {
        return;
    };

    // With a handler, a write beyond `ulimit -f` is an error and does not end the process.
    let _too_large = signal(SignalKind::from_raw(Signal::XFSZ.as_raw()));
    drop(ready);
    let mut last_term: Option<Instant> = None;
    loop {
        let received = tokio::select! {
            received = interrupt.recv() => received.and(Some(Signal::INT)),
            received = terminate.recv() => received.and(Some(Signal::TERM)),
        };
        let Some(received) = received else {
            return;
        };

        if received == Signal::TERM {
            if last_term.is_some_and(|last| last.elapsed() < DEBOUNCE_INTERVAL) {
                continue;
            }
            last_term = Some(Instant::now());
        }
        if sender.send(()).is_err() {
            return;
        }
    }
}
