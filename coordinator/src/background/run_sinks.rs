//! Background deliveries of notifications and ended runs to their sinks.
//!
//! A *sink* is an external system, such as a SQL database, MLflow or a webhook. The queues are in
//! memory, so a restart loses the pending deliveries of runs. Alerts survive, because they stay in
//! the replicated state until they are delivered.

mod alerts;
mod queues;

use std::sync::Arc;

pub use alerts::{AlertDispatcher, AlertMode, LocalAlerts};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::namespace::Namespace;
use dagmar_common::record::RunRecord;
use dagmar_integrations::destinations::{Destination, Destinations, SinkKind};
use dagmar_integrations::sinks::{BlobLocator, RunSink, notifier};
use dagmar_runs::RunHistory;
use dagmar_runs::archive::Archive;
use dagmar_runs::logs::{LogReader, NoLogs};
use queues::{Delivery, DeliveryQueues, QueueKey};

use crate::quarantine::Quarantine;

/// A handle to the queues of all destinations. No method waits for a destination.
#[derive(Clone)]
pub struct RunSinks {
    destinations: Arc<Destinations>,
    quarantine: Quarantine,
    locate_blob: Arc<BlobLocator>,
    logs: Arc<dyn LogReader>,
    queues: DeliveryQueues,
    alerts: AlertMode,
}

impl RunSinks {
    pub fn new(destinations: Destinations, quarantine: Quarantine) -> RunSinks {
        let locate_blob = Arc::new(|_| {
            Err(Error::new(
                Code::NotFound,
                "no artifact store is configured",
            ))
        });
        let destinations = Arc::new(destinations);
        let queues = DeliveryQueues::default();
        let alerts = AlertMode::Cluster { ui_url: None };
        RunSinks {
            destinations,
            quarantine,
            locate_blob,
            logs: Arc::new(NoLogs),
            queues,
            alerts,
        }
    }

    /// The sinks of a namespace, with queues that no other namespace can fill.
    pub fn for_namespace(&self, namespace: &Namespace) -> RunSinks {
        RunSinks::new(
            self.destinations.for_namespace(namespace),
            self.quarantine.clone(),
        )
        .with_alerts(self.alerts.clone())
    }

    pub fn with_alerts(self, alerts: AlertMode) -> RunSinks {
        RunSinks { alerts, ..self }
    }

    /// Lets sinks read the artifacts and the metrics of runs.
    pub fn with_stores(self, locate_blob: Arc<BlobLocator>, logs: Arc<dyn LogReader>) -> RunSinks {
        RunSinks {
            locate_blob,
            logs,
            ..self
        }
    }

    pub fn destinations(&self) -> &Arc<Destinations> {
        &self.destinations
    }

    /// Notifies the coordinator's notifier of an event that belongs to no run.
    pub fn notify_event(&self, event: &str, text: &str) {
        let Some(destination) = self.destinations.default_notifier() else {
            return;
        };
        let message = notifier::event_message(self.destinations.namespace(), event, text);
        self.enqueue(None, destination, move |sink| sink.notify(&message));
    }

    /// Sends an archived run to its sinks. Its notifier is served from the outbox of alerts.
    pub fn deliver(&self, history: &(impl RunHistory + Clone + 'static), record: &RunRecord) {
        // A reproduction is a check, which must not look like a new result.
        if record.context.reproduction.is_some() {
            return;
        }
        let run = &record.run_id;
        let kinds = SinkKind::ALL
            .into_iter()
            .filter(|kind| *kind != SinkKind::Notifier);
        for destination in kinds.filter_map(|kind| self.select(kind, run, &record.context)) {
            let history = history.clone();
            let id = run.clone();
            let locate_blob = self.locate_blob.clone();
            let logs = self.logs.clone();
            self.enqueue(Some(run), destination, move |sink| {
                match Archive::newest(&history, &id)? {
                    Some(archive) => sink.deliver(&archive.for_sinks(&*locate_blob, &*logs)?),
                    None => Ok(()),
                }
            });
        }
    }

    fn select(&self, kind: SinkKind, run: &RunId, context: &RunContext) -> Option<Destination> {
        let selected = self.destinations.select(kind, context);
        selected
            .inspect_err(|refusal| tracing::warn!(%run, "not delivered: {refusal}"))
            .ok()?
    }

    fn enqueue(
        &self,
        run: Option<&RunId>,
        Destination {
            sink,
            identity,
            shared_host,
        }: Destination,
        attempt: impl Fn(&dyn RunSink) -> Result<(), Error> + Send + 'static,
    ) {
        if !run.is_some_and(|run| self.quarantine.contains(self.destinations.namespace(), run)) {
            let delivery = Delivery::new(run.cloned(), Box::new(move || attempt(&*sink)));
            self.queues.push(
                QueueKey {
                    dedicated: identity,
                    shared: shared_host,
                },
                delivery,
            );
        }
    }
}
