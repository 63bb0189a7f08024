//! The messenger: delivers notifications and ended runs to other services, in the background.

mod queues;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::RunRecord;
use serde_json::Value as Json;

use crate::quarantine::Quarantine;
use dagmar_runs::destinations::{Destination, Destinations, Notifier, Origin, Refusal, Target};
use dagmar_runs::{History, notify, tables, traces, track};

use queues::{Address, Delivery, Queues};

/// A handle to the queues of all destinations. No method waits for a destination.
#[derive(Clone)]
pub struct RunSinks {
    destinations: Arc<Destinations>,
    quarantine: Quarantine,
    queues: Queues,
}

impl RunSinks {
    pub fn new(destinations: Destinations, quarantine: Quarantine) -> RunSinks {
        RunSinks { destinations: Arc::new(destinations), quarantine, queues: Queues::default() }
    }

    pub fn destinations(&self) -> &Arc<Destinations> {
        &self.destinations
    }

    /// The notifier of a run with this context, and that of the coordinator.
    pub fn notifiers(&self, run: &RunId, context: &RunContext) -> Vec<Destination<Notifier>> {
        let own = permitted(run, self.destinations.notifier(context));
        own.into_iter().chain(self.destinations.default_notifier()).collect()
    }

    /// Sends a notification about a run, and calls `delivered` when all notifiers have taken it.
    pub fn notify(
        &self,
        run: &RunId,
        notifiers: Vec<Destination<Notifier>>,
        message: Json,
        delivered: impl Fn() + Send + Sync + 'static,
    ) {
        let shared = Arc::new((message, AtomicUsize::new(notifiers.len()), delivered));
        for notifier in notifiers {
            let shared = shared.clone();
            self.send(Some(run), address(&notifier), move || {
                let (message, missing, delivered) = &*shared;
                notify::send(&notifier.target, message)?;
                if missing.fetch_sub(1, Ordering::AcqRel) == 1 {
                    delivered();
                }
                Ok(())
            });
        }
    }

    /// Notifies the coordinator's notifier of an event that belongs to no run.
    pub fn event(&self, event: &str, text: &str) {
        let Some(notifier) = self.destinations.default_notifier() else { return };
        let message = notify::event(event, text);
        self.send(None, address(&notifier), move || notify::send(&notifier.target, &message));
    }

    /// Sends a run from its archive to its tracker, its database and the collector of traces.
    pub fn export(&self, history: &History, record: &RunRecord) {
        let (run, context) = (&record.run_id, &record.context);
        let owned = || (history.clone(), run.clone());
        if let Some(tracker) = permitted(run, self.destinations.tracker(context)) {
            let (history, id) = owned();
            self.send(Some(run), address(&tracker), move || track::end(&history, &id, &tracker));
        }
        if let Some(database) = permitted(run, self.destinations.database(context)) {
            let ((history, id), address) = (owned(), address(&database));
            self.send(Some(run), address, move || tables::end(&history, &id, &database.target));
        }
        if traces::is_wanted() {
            let (history, id) = owned();
            let address = Address { queue: "traces".to_owned(), shared: None };
            self.send(Some(run), address, move || traces::end(&history, &id));
        }
    }

    fn send(
        &self,
        run: Option<&RunId>,
        address: Address,
        attempt: impl Fn() -> Result<(), Error> + Send + 'static,
    ) {
        if !run.is_some_and(|run| self.quarantine.contains(run)) {
            self.queues.push(address, Delivery::new(run.cloned(), Box::new(attempt)));
        }
    }
}

fn permitted<T>(run: &RunId, selected: Result<Option<T>, Refusal>) -> Option<T> {
    selected.inspect_err(|refusal| tracing::warn!(%run, "not delivered: {refusal}")).ok()?
}

fn address<T: Target>(destination: &Destination<T>) -> Address {
    let Destination { target, origin } = destination;
    let key = |place: String| format!("{origin:?} {} {place}", T::KIND);
    let shared = (*origin != Origin::Operator).then(|| key(target.host()));
    Address { queue: key(target.identity()), shared }
}
