//! The leader's side of the ledger of deliveries: makes the attempts, and proposes their results.
//!
//! The ledger in the replicated state says what is owed. This thread remembers only when to try
//! again, so a new leader simply starts with an attempt at everything. Each destination gets one
//! attempt at a time, on the thread of its own queue, so one that hangs delays no other.
//!
//! The replicated state has a numbered list of the outstanding deliveries. Each sends an ended run
//! to one destination: a store, a catalog or a tracker.

use std::io;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select, unbounded};
use dagmar_daemon::panics::isolated;
use dagmar_history::Archive;
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_integrations::sinks::RunSink;
use dagmar_run_log::RunStatus;
use dagmar_run_log::delivery::{DeliveryLedger, DestinationId, OwedDelivery};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};

use super::RunSinks;
use crate::deliveries::{self, for_sinks};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A handle to the thread that delivers the runs of a namespace. It ends with its last handle.
#[derive(Clone)]
pub struct DeliveryDispatcher {
    wake: Sender<()>,
}

impl DeliveryDispatcher {
    pub fn start(history: ClusterHistory, sinks: RunSinks) -> io::Result<Self> {
        let (wake, woken) = bounded(1);
        let (finish, finished) = unbounded();
        let thread = DispatcherThread {
            history,
            sinks,
            finish,
            schedule: Schedule::default(),
        };
        std::thread::Builder::new()
            .name("deliveries".to_owned())
            .spawn(move || thread.serve(&woken, &finished))?;
        Ok(DeliveryDispatcher { wake })
    }

    pub fn wake(&self) {
        // If the channel is full, the thread wakes anyway.
        let _ = self.wake.try_send(());
    }
}

struct DispatcherThread {
    history: ClusterHistory,
    sinks: RunSinks,
    finish: Sender<OwedDelivery>,
    schedule: Schedule,
}

impl DispatcherThread {
    fn serve(mut self, woken: &Receiver<()>, finished: &Receiver<OwedDelivery>) {
        let namespace = self.history.driver().namespace();
        let _span = tracing::error_span!("deliveries", %namespace).entered();
        loop {
            let first_finished = select! {
                recv(woken) -> wake => match wake {
                    Ok(()) => None,
                    Err(_) => return,
                },
                recv(finished) -> owed => owed.ok(),
                default(POLL_INTERVAL) => None,
            };
            for owed in first_finished.into_iter().chain(finished.try_iter()) {
                self.schedule.finish(&owed, Instant::now());
            }
            if self.history.is_leader()
                && let Err(error) = isolated(|| self.round())
            {
                tracing::debug!("cannot look for due deliveries: {error}");
            }
        }
    }

    fn round(&mut self) -> Result<(), Error> {
        let driver = self.history.driver();
        let ledger = driver
            .monotonic()
            .read(|state| state.deliveries().clone())?;
        for owed in self.schedule.start_due(&ledger, Instant::now()) {
            let attempt = Attempt {
                owed: owed.clone(),
                history: self.history.clone(),
                sinks: self.sinks.clone(),
                finish: self.finish.clone(),
            };
            attempt.enqueue();
        }

        let Some(period) = ledger.unlisted() else {
            return Ok(());
        };
        // The history must have every run of the period, or one would be passed over.
        let awaits_archive = driver.read(move |state| {
            let mut end_times = state.runs().filter_map(|run| run.ended_at());
            end_times.any(|ended_at| period.contains(ended_at))
        })?;
        if !awaits_archive {
            self.history.catch_up()?;
            deliveries::relist(&self.history, &ledger, &self.history)?;
        }
        Ok(())
    }
}

/// One attempt. However it ends, dropping it frees its destination for the next one.
struct Attempt {
    owed: OwedDelivery,
    history: ClusterHistory,
    sinks: RunSinks,
    finish: Sender<OwedDelivery>,
}

impl Attempt {
    /// Passes the attempt to the queue of its destination.
    fn enqueue(self) {
        let _span = tracing::error_span!("attempt", run = %self.owed.key.run).entered();
        let archive = match isolated(|| self.archive()) {
            Ok(Some(archive)) => archive,
            Ok(None) => return,
            Err(error) => return self.record(&Err(error)),
        };
        let sinks = self.sinks.clone();
        let run = self.owed.key.run.clone();
        match deliveries::destination_for(&sinks.destinations, &self.owed, &archive) {
            Ok(Some(destination)) => sinks.enqueue(Some(&run), destination, move |sink| {
                self.send(sink, &archive);
                // The schedule repeats a failed attempt, so the queue must not.
                Ok(())
            }),
            Ok(None) => self.record(&Ok(())),
            Err(error) => self.record(&Err(error)),
        }
    }

    /// None while the run waits to be archived.
    fn archive(&self) -> Result<Option<Archive>, Error> {
        let driver = self.history.driver();
        let run = self.owed.key.run.clone();
        if driver.is_quarantined(&run) {
            return Err(Error::new(Code::Busy, "the run is in quarantine"));
        }

        // Read the state before the history. In the other order, a run that is archived between the
        // two reads would be found in neither, and reported as lost.
        let status = driver.read(move |state| Some(state.find_run(&run)?.status()))?;
        let awaits_archive = status.is_some_and(|status| status != RunStatus::Running);
        self.history.catch_up()?;
        let archive = deliveries::archive_for(&self.history, &self.owed)?;
        if archive.is_none() && !awaits_archive {
            let message = "the store has no archive of the run";
            return Err(Error::new(Code::NotFound, message));
        }
        Ok(archive)
    }

    fn send(&self, sink: &dyn RunSink, archive: &Archive) {
        // During the wait in the queue, the run may have been removed, or the leader replaced.
        let key = self.owed.key.clone();
        let driver = self.history.driver();
        let ticket = driver.read(move |state| Some(state.deliveries().get(&key)?.ticket));
        if ticket.ok().flatten() != Some(self.owed.ticket) || !self.history.is_leader() {
            return;
        }

        let logs = self.history.output_of(&self.owed.key.run);
        let blobs = &*self.sinks.blobs;
        let result = isolated(|| {
            let run = for_sinks(archive, blobs, &*logs)?;
            sink.deliver(&run)?;
            for remark in run.remarks.take() {
                tracing::warn!("{remark}");
            }
            Ok(())
        });
        self.record(&result);
    }

    fn record(&self, result: &Result<(), Error>) {
        // If this fails, the delivery stays in the ledger and is repeated.
        let _ = deliveries::record_attempt(&self.history, &self.owed, result);
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        // The thread may have ended with its namespace.
        let _ = self.finish.send(self.owed.clone());
    }
}

/// Decides which deliveries get an attempt.
#[derive(Default)]
struct Schedule {
    busy: SortedSet<DestinationId>,
    /// By their number in the ledger, for the deliveries that have had an attempt.
    backoffs: SortedMap<u64, Backoff>,
}

struct Backoff {
    finished_at: Instant,
    delay: Duration,
}

impl Schedule {
    /// Selects at most one delivery for each idle destination: a new one, or else the most overdue.
    fn start_due<'a>(&mut self, ledger: &'a DeliveryLedger, now: Instant) -> Vec<&'a OwedDelivery> {
        let mut pending = Vec::from_iter(ledger.iter().filter(|owed| owed.is_pending()));
        let tickets = SortedSet::from_iter(pending.iter().map(|owed| owed.ticket));
        self.backoffs.retain(|ticket, _| tickets.contains(ticket));

        // A destination that has just failed gets a rest, however many deliveries wait for it.
        let mut resting = SortedSet::new();
        for owed in &pending {
            if let Some(backoff) = self.backoffs.get(&owed.ticket)
                && owed.failure.is_some()
                && now < backoff.finished_at + BACKOFF_MIN
            {
                resting.insert(owed.key.destination);
            }
        }

        // A delivery without an attempt has no retry time, and `None` sorts first.
        pending.sort_by_cached_key(|owed| (self.retry_time(owed), owed.ticket));
        let mut started = Vec::new();
        for owed in pending {
            let destination = owed.key.destination;
            let is_due = self
                .retry_time(owed)
                .is_none_or(|time| time <= now && !resting.contains(&destination));
            if is_due && self.busy.insert(destination) {
                started.push(owed);
            }
        }
        started
    }

    fn retry_time(&self, owed: &OwedDelivery) -> Option<Instant> {
        let backoff = self.backoffs.get(&owed.ticket)?;
        Some(backoff.finished_at + backoff.delay)
    }

    /// After a success, the delivery leaves the ledger, and `start_due` discards its backoff.
    fn finish(&mut self, owed: &OwedDelivery, now: Instant) {
        self.busy.remove(&owed.key.destination);
        let previous = self.backoffs.get(&owed.ticket);
        let backoff = Backoff {
            finished_at: now,
            delay: previous.map_or(BACKOFF_MIN, |old| (old.delay * 2).min(BACKOFF_MAX)),
        };
        self.backoffs.insert(owed.ticket, backoff);
    }
}
