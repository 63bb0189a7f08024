//! The state of automation, and read access to it.

use std::sync::Arc;

use dagmar_results::ResultRegistry;
use dagmar_run_log::delivery::DeliveryLedger;
use dagmar_scheduler::SchedulerState;
use dagmar_scheduler::query::{RUNS_LISTED_MAX, RunView, WaitReason};
use dagmar_state_types::per_namespace::{PerNamespace, TrackedPerNamespace};
use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};
use dagmar_state_types::{encoded, fields};
use dagmar_types::context::RunContext;
use dagmar_types::encoding;
use dagmar_types::graph::{CachePolicy, Task};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::lease::{Reuse, StartTrial};
use dagmar_types::namespace::Namespace;

use crate::alerts::Alerts;
use crate::deployment::{DeploymentRows, Deployments, Templates};

#[derive(Debug, Default)]
pub struct Automation {
    pub(crate) deployments: TrackedPerNamespace<Deployments>,
    pub(crate) alerts: Alerts,
    pub(crate) deliveries: PerNamespace<DeliveryLedger>,
    /// Shared with readers on other threads, and copied if it changes meanwhile.
    pub(crate) results: PerNamespace<Arc<ResultRegistry>>,
}

/// Read access to the automation of one namespace.
#[derive(Clone, Copy)]
pub struct AutomationView<'a> {
    automation: &'a Automation,
    scheduler: &'a SchedulerState,
    namespace: &'a Namespace,
}

impl Automation {
    pub fn within<'a>(
        &'a self,
        scheduler: &'a SchedulerState,
        namespace: &'a Namespace,
    ) -> AutomationView<'a> {
        AutomationView {
            automation: self,
            scheduler,
            namespace,
        }
    }

    pub fn alerts(&self) -> &Alerts {
        &self.alerts
    }

    pub fn templates(&self) -> Templates {
        self.deployments
            .iter()
            .map(|(namespace, all)| (namespace.clone(), all.templates()))
            .collect()
    }

    /// Which limit of its deployed pipeline a held run waits for.
    pub fn why_held(&self, run: RunView<'_>) -> Option<WaitReason> {
        let context = run.context();
        let name = context.pipeline();
        let pipeline = self.deployments[run.namespace()].get(name)?;
        if let Some(other) = pipeline.active_run_for_partition_of(run.number()) {
            let partition = context.partition.as_ref()?.name();
            return Some(WaitReason::Held {
                reason: format!("{other} is active for the same partition, {partition}"),
                active: Vec::new(),
                ahead: 0,
            });
        }

        let limit = pipeline.settings.max_runs?;
        Some(WaitReason::Held {
            reason: format!("{name} has reached `max_runs: {limit}`"),
            active: pipeline
                .active_runs()
                .take(RUNS_LISTED_MAX)
                .cloned()
                .collect(),
            ahead: pipeline.queued.range(..run.number()).count(),
        })
    }

    /// Adds to the scheduler's message for a trial what depends on other runs.
    pub fn complete_start(&self, run: RunView<'_>, start: &mut StartTrial) {
        start.build_inputs = untraced_inputs(run.context(), &start.task);
        self.limit_reuse(run, start);
    }

    /// People rebuild a partition because its data was wrong. The fix is usually on a server, where
    /// no trace shows it, so a rebuild takes no stored result that may have come over the network.
    fn limit_reuse(&self, run: RunView<'_>, start: &mut StartTrial) {
        if self.run_of_previous_build(run).is_none() {
            return;
        }
        let caches_network = start
            .task
            .cache
            .as_ref()
            .is_some_and(CachePolicy::allows_network);
        start.reuse = match start.reuse {
            // A retry continues its own work.
            Reuse::OwnResult => Reuse::OwnResult,
            Reuse::ResultWithTrace(_) | Reuse::Cache if !caches_network => Reuse::Cache,
            _ => Reuse::Nothing,
        };
    }

    /// None unless `run` builds a partition that has had a build before. Another run is preferred.
    fn run_of_previous_build(&self, run: RunView<'_>) -> Option<&RunId> {
        let context = run.context();
        if !context.counts() {
            return None;
        }
        let partition = context.partition.as_ref()?;
        let name = &context.deployment.as_ref()?.pipeline;
        let pipeline = self.deployments[run.namespace()].get(name)?;
        let ids = partition.range().ids();
        let previous = ids.filter_map(|id| pipeline.partitions.get(&id)?.previous_run.as_ref());
        previous.max_by_key(|previous| *previous != run.run_id())
    }

    pub fn remove_namespace(&mut self, namespace: &Namespace) {
        self.deployments.remove(namespace);
        self.deliveries.remove(namespace);
        self.results.remove(namespace);
    }

    /// Returns a copy for a snapshot, without what is derived.
    pub fn freeze(&mut self) -> Self {
        Automation {
            deployments: self.deployments.freeze(|all| all.freeze()),
            alerts: self.alerts.clone(),
            deliveries: self.deliveries.clone(),
            results: self.results.clone(),
        }
    }
}

/// Identifies the data of other runs that a step may read without its trace showing it.
///
/// A reference can keep its value, such as the name of a table, while the data behind that value
/// changes. So if a step is cached although it uses the network, the targets of references count.
/// Without a partition, the upstream builds too count only for such a step: each of them starts a
/// run, so no other step could ever be restored.
///
/// After a rollback, that data may also be what an earlier step of the bad version has written.
fn untraced_inputs(context: &RunContext, task: &Task) -> Option<Digest> {
    let caches_network_use = task.cache.as_ref().is_some_and(CachePolicy::allows_network);
    let counts_references = caches_network_use && !context.references.is_empty();
    let deployment = context.deployment.as_ref();
    let rollbacks = deployment.and_then(|deployment| deployment.rollback_digest);
    let inputs = if caches_network_use || context.partition.is_some() {
        context.inputs_digest()
    } else {
        None
    };
    if !counts_references && rollbacks.is_none() {
        return inputs;
    }

    let mut bytes = Vec::new();
    encoding::encode_into(&(inputs, rollbacks), &mut bytes);
    if counts_references {
        for target in context.reference_targets() {
            encoding::encode_into(&(&target.uid, target.generation), &mut bytes);
        }
    }
    Some(Digest::of(&bytes))
}

impl<'a> AutomationView<'a> {
    pub fn name(self) -> &'a Namespace {
        self.namespace
    }

    /// Whether due runs have to stay due.
    pub(crate) fn is_in_maintenance(self) -> bool {
        self.scheduler.is_in_maintenance()
    }

    pub fn deployments(self) -> &'a Deployments {
        &self.automation.deployments[self.namespace]
    }

    pub fn results(self) -> &'a Arc<ResultRegistry> {
        &self.automation.results[self.namespace]
    }

    pub fn deliveries(self) -> &'a DeliveryLedger {
        &self.automation.deliveries[self.namespace]
    }

    /// The number of scheduled times or objects that a pipeline accepts now. Further ones wait.
    pub fn trigger_room(self, pipeline: &str) -> usize {
        self.deployments()
            .trigger_room(pipeline, &self.scheduler.ruleset)
    }
}

fields!(Automation {
    deployments,
    alerts,
    deliveries,
    results
});
encoded!(Alerts, DeploymentRows);

impl Pack for Deployments {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.rows.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Pack::unpack(reader).map(Deployments::from_rows)
    }
}
