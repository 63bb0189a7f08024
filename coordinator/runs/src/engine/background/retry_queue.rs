//! A background thread that works off a queue, and repeats failed items after a delay.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(PartialEq, Eq)]
pub(super) enum Progress {
    Settled,
    TryAgain,
}

/// Starts the thread. It ends once the returned queue is dropped and empty, even if retries remain.
pub(super) fn start<T: PartialEq + Send + 'static>(
    name: &str,
    work: impl Fn(&T) -> Progress + Send + 'static,
) -> io::Result<Sender<T>> {
    let (queue, incoming) = unbounded();
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(move || serve(&incoming, &work))?;
    Ok(queue)
}

fn serve<T: PartialEq>(incoming: &Receiver<T>, work: &dyn Fn(&T) -> Progress) {
    // All retries have the same delay, so the front of the queue is due first.
    let mut retries = VecDeque::<(Instant, T)>::new();
    loop {
        // New items come before retries.
        let next = match retries.front() {
            None => incoming.recv().ok(),
            Some((due, _)) => match incoming.recv_deadline(*due) {
                Err(RecvTimeoutError::Timeout) => retries.pop_front().map(|(_, item)| item),
                received => received.ok(),
            },
        };
        let Some(item) = next else { return };

        if work(&item) == Progress::TryAgain && retries.iter().all(|(_, other)| *other != item) {
            retries.push_back((Instant::now() + RETRY_DELAY, item));
        }
    }
}
