//! The leader's side of the outbox: delivers pending alerts, and proposes their removal.
//!
//! Undelivered alerts wait in the replicated state. An alert is sent first and removed afterwards,
//! so a change of leader can repeat it but does not lose it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dagmar_automation::alerts::{Alerts, PendingAlert, Recipient};
use dagmar_automation::command::AutomationCommand;
use dagmar_daemon::clock;
use dagmar_integrations::destinations::{Destination, Destinations, SinkKind};
use dagmar_integrations::sinks::{RunSink, notifier};
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::leader_queues::AlertQueue;
use dagmar_run_log::alert::{Alert, AlertSubject};
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::RunContext;
use dagmar_types::error::Error;
use dagmar_types::ids::Term;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::Span;
use parking_lot::Mutex;

use super::RunSinks;
use super::queues::{Delivery, QueueKey};

/// An alert that is older gets no further attempt after one has failed.
const RETRY_AGE_MAX: Span = Span::from_secs(24 * 3_600);
/// The queue of alerts that only need to be removed. No destination has this identity.
const DISCARD_QUEUE: &str = "discard";
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Where the alerts of a coordinator go, apart from their notifiers.
#[derive(Clone)]
pub enum AlertMode {
    /// Late and missed runs are logged. Messages link to the web UI at this URL.
    Cluster { ui_url: Option<Arc<str>> },
    /// The owner of a local run reports these things itself.
    Local(LocalAlerts),
    /// Alerts stay in the outbox, for a process that executes only a part of a run.
    Disabled,
}

/// The view that the owner of a local run has of its alerts.
#[derive(Clone)]
pub struct LocalAlerts {
    notices: crossbeam_channel::Sender<String>,
    /// The reason for each delivery whose last attempt failed.
    failures: Arc<Mutex<SortedMap<u64, String>>>,
}

impl LocalAlerts {
    /// `notices` gets the message that the run is late.
    pub fn new(notices: crossbeam_channel::Sender<String>) -> Self {
        LocalAlerts {
            notices,
            failures: Arc::default(),
        }
    }

    /// Waits until each alert has had an attempt, and returns the first failure.
    pub fn flush(&self, driver: &DriverHandle, timeout: Duration) -> Option<String> {
        let deadline = Instant::now() + timeout;
        loop {
            let pending = driver
                .read(|state| state.alerts().pending_after(0))
                .unwrap_or_default();
            let failures = self.failures.lock().clone();
            let is_settled = pending
                .iter()
                .all(|alert| failures.contains_key(&alert.number));
            let first_failure = failures.into_values().next();
            if is_settled {
                return first_failure;
            }
            if Instant::now() >= deadline {
                let seconds = timeout.as_secs();
                let silence = format!("cannot send a notification: no response within {seconds} s");
                return Some(first_failure.unwrap_or(silence));
            }
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
    }
}

/// Passes the alerts in the outbox to the queues of their destinations. It never waits.
pub struct AlertDispatcher {
    driver: DriverHandle,
    sinks: RunSinks,
    sinks_by_namespace: SortedMap<Namespace, RunSinks>,
    /// The term in which this coordinator leads, or zero. Deliveries of other terms are obsolete.
    leading_term: Arc<AtomicU64>,
    /// The number of the last delivery that was queued in that term.
    queued: u64,
}

impl AlertDispatcher {
    pub fn new(driver: DriverHandle, sinks: RunSinks) -> Self {
        AlertDispatcher {
            driver,
            sinks,
            sinks_by_namespace: SortedMap::new(),
            leading_term: Arc::default(),
            queued: 0,
        }
    }

    fn dispatch(&mut self, term: Term, pending: PendingAlert) {
        let _span = alert_span(&pending.alert).entered();
        let namespace = &pending.alert.namespace;
        let run = pending.alert.run();
        if run.is_some_and(|run| self.sinks.quarantine.contains(namespace, run)) {
            return;
        }

        let sinks = self
            .sinks_by_namespace
            .entry(namespace.clone())
            .or_insert_with(|| self.sinks.for_namespace(namespace))
            .clone();
        let destination = self.destination(&sinks.destinations, &pending);
        let key = queue_for(destination.as_ref());
        let sink = destination.map(|destination| destination.sink);

        let driver = self.driver.clone();
        let mode = self.sinks.alerts.clone();
        let leading_term = self.leading_term.clone();
        let attempt = move || {
            let number = pending.number;
            // A full outbox may have dropped the alert.
            let is_wanted = leading_term.load(Ordering::Relaxed) == term.0
                && driver
                    .read(move |state| state.alerts().is_pending(number))
                    .unwrap_or(false);
            if is_wanted {
                if let Some(sink) = sink.as_deref() {
                    send(sink, &pending, &mode)?;
                }
                // If this fails, the next leader delivers the alert again.
                let _ =
                    driver.propose(Command::Automation(AutomationCommand::AlertDone { number }));
            }
            Ok(())
        };

        sinks
            .queues
            .push(key, Delivery::until_done(Box::new(attempt)));
    }

    /// Applies the operator's current rules, which may differ from those at the submission.
    fn destination(
        &self,
        destinations: &Destinations,
        pending: &PendingAlert,
    ) -> Option<Destination> {
        let selected = match &pending.recipient {
            Recipient::Operator => {
                self.report(pending);
                return destinations.default_notifier();
            }
            Recipient::Named(name) => destinations.named_notifier(name).map(Some),
            Recipient::Configured(context) => {
                destinations.select(SinkKind::Notifier, &RunContext::from_bytes(context).ok()?)
            }
        };

        let refusal = match selected {
            Ok(destination) => return destination,
            Err(refusal) => refusal,
        };
        tracing::warn!("not delivered: {refusal}");

        // A local run warns about the names in its rules when it starts.
        if let (AlertMode::Local(local), None) = (&self.sinks.alerts, pending.event) {
            local
                .failures
                .lock()
                .insert(pending.number, refusal.to_string());
        }
        None
    }

    /// Shows that something is late or missed, even if no notifier gets the alert.
    fn report(&self, PendingAlert { alert, .. }: &PendingAlert) {
        if matches!(
            alert.subject,
            AlertSubject::Ended { .. } | AlertSubject::Approval { .. }
        ) {
            return;
        }
        let text = notifier::alert_text(alert, None);
        match &self.sinks.alerts {
            // Sending fails if nobody follows the run.
            AlertMode::Local(local) => drop(local.notices.send(text)),
            _ => tracing::warn!("{text}"),
        }
    }
}

impl AlertQueue for AlertDispatcher {
    fn on_applied(&mut self, term: Term, alerts: &Alerts) {
        // Deliveries of an earlier term cancel themselves, so queue all pending alerts again.
        if self.leading_term.swap(term.0, Ordering::Relaxed) != term.0 {
            self.queued = 0;
        }
        if alerts.last_number() > self.queued && !matches!(self.sinks.alerts, AlertMode::Disabled) {
            for pending in alerts.pending_after(self.queued) {
                self.dispatch(term, pending);
            }
            self.queued = alerts.last_number();
        }
    }

    fn on_leadership_lost(&self) {
        self.leading_term.store(0, Ordering::Relaxed);
    }
}

fn alert_span(alert: &Alert) -> tracing::Span {
    let step = match &alert.subject {
        AlertSubject::Approval { step, .. } => Some(format_step_path(step)),
        _ => None,
    };
    tracing::error_span!(
        "alert",
        namespace = %alert.namespace,
        run = alert.run().map(tracing::field::display),
        step = step.map(tracing::field::display),
        alert = alert.id,
    )
}

fn queue_for(destination: Option<&Destination>) -> QueueKey {
    match destination {
        Some(destination) => QueueKey {
            dedicated: destination.identity.clone(),
            shared: destination.shared_host.clone(),
        },
        None => QueueKey {
            dedicated: DISCARD_QUEUE.to_owned(),
            shared: None,
        },
    }
}

/// Makes one attempt. Returns an error if the delivery should be retried.
fn send(sink: &dyn RunSink, pending: &PendingAlert, mode: &AlertMode) -> Result<(), Error> {
    let ui_url = match mode {
        AlertMode::Cluster { ui_url } => ui_url.as_deref(),
        _ => None,
    };
    let sent = sink.notify(&notifier::alert_message(
        &pending.alert,
        pending.event,
        ui_url,
    ));
    if let AlertMode::Local(local) = mode {
        match &sent {
            Ok(()) => local.failures.lock().remove(&pending.number),
            Err(error) => local
                .failures
                .lock()
                .insert(pending.number, error.to_string()),
        };
    }

    match sent {
        Err(error) if clock::wall().since(pending.alert.time) > RETRY_AGE_MAX => {
            tracing::warn!("not delivered: {error}");
            Ok(())
        }
        sent => sent,
    }
}
