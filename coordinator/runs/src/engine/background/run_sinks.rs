//! Background deliveries of notifications and ended runs to their sinks.
//!
//! The sinks are external systems, such as a SQL database, MLflow or a webhook. Alerts and the
//! deliveries of runs stay in the replicated state until they have succeeded. The queues only give
//! each destination a thread. Traces are events that wait nowhere else, so a restart can lose them.

mod alerts;
mod deliveries;
mod queues;

use std::sync::Arc;

pub use alerts::{AlertDispatcher, AlertMode, LocalAlerts};
use dagmar_history::Archive;
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_integrations::destinations::{Destination, Destinations, SinkKind};
use dagmar_integrations::sinks::{RunSink, notifier};
use dagmar_raft_io::quarantine::Quarantine;
use dagmar_run_log::RunRecord;
use dagmar_storage::{BlobSource, NoBlobs};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
pub use deliveries::DeliveryDispatcher;
use queues::{Delivery, DeliveryQueues, QueueKey};

use crate::deliveries::for_sinks;

/// A handle to the queues of all destinations. No method waits for a destination.
#[derive(Clone)]
pub struct RunSinks {
    destinations: Arc<Destinations>,
    quarantine: Quarantine,
    blobs: Arc<dyn BlobSource + Send + Sync>,
    queues: DeliveryQueues,
    alerts: AlertMode,
}

impl RunSinks {
    pub fn new(destinations: Destinations, quarantine: Quarantine) -> RunSinks {
        let blobs = Arc::new(NoBlobs);
        let destinations = Arc::new(destinations);
        let queues = DeliveryQueues::default();
        let alerts = AlertMode::Cluster { ui_url: None };
        RunSinks {
            destinations,
            quarantine,
            blobs,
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

    /// Lets sinks read the artifacts of runs.
    pub fn with_blobs(self, blobs: Arc<dyn BlobSource + Send + Sync>) -> RunSinks {
        RunSinks { blobs, ..self }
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

    /// Sends the trace of an archived run to the collector, if there is one.
    pub fn send_trace(&self, history: &ClusterHistory, record: &RunRecord) {
        // A reproduction is a check, which must not look like a new result.
        if record.context.reproduction.is_some() {
            return;
        }
        let Ok(Some(collector)) = self.destinations.select(SinkKind::Traces, &record.context)
        else {
            return;
        };

        let _span = tracing::error_span!("trace", run = %record.run_id).entered();
        let history = history.clone();
        let run = record.run_id.clone();
        let blobs = self.blobs.clone();
        self.enqueue(Some(&record.run_id), collector, move |sink| {
            let logs = history.output_of(&run);
            match Archive::newest(&history, &run)? {
                Some(archive) => sink.deliver(&for_sinks(&archive, &*blobs, &*logs)?),
                None => Ok(()),
            }
        });
    }

    fn enqueue(
        &self,
        run: Option<&RunId>,
        destination: Destination,
        attempt: impl Fn(&dyn RunSink) -> Result<(), Error> + Send + 'static,
    ) {
        if run.is_some_and(|run| self.quarantine.contains(self.destinations.namespace(), run)) {
            return;
        }

        let key = QueueKey {
            dedicated: destination.identity,
            shared: destination.shared_host,
        };
        let sink = destination.sink;
        let delivery = Delivery::new(Box::new(move || attempt(&*sink)));
        self.queues.push(key, delivery);
    }
}
