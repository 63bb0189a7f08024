//! Creating, changing and removing namespaces and their pools.

use dagmar_interpreter::state::budget::Threshold;
use dagmar_interpreter::state::footprint;
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::{NamespaceRefusal, Refusal, Reply};
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::RateSetting;

use crate::namespaces::NamespaceChange;
use crate::state::SchedulerState;

impl SchedulerState {
    pub fn require_namespace(&self, namespace: &Namespace) -> Result<(), Refusal> {
        if self.namespaces.get(namespace).is_some() {
            return Ok(());
        }
        Err(Refusal::Namespace {
            namespace: namespace.clone(),
            reason: NamespaceRefusal::NotFound,
        })
    }

    pub fn on_namespace_change(&mut self, namespace: Namespace, change: NamespaceChange) -> Reply {
        let result = match change {
            NamespaceChange::Create(settings) => self.namespaces.create(&namespace, settings),
            NamespaceChange::Update(settings) => {
                self.runs.changed_quotas.insert(namespace.clone());
                self.placer.note_new_quota(&namespace);
                self.namespaces.update(&namespace, settings)
            }
            NamespaceChange::Remove => self.remove_namespace(&namespace),
        };
        match result {
            Ok(()) => Reply::Done,
            Err(reason) => Reply::Refused(Refusal::Namespace { namespace, reason }),
        }
    }

    fn remove_namespace(&mut self, namespace: &Namespace) -> Result<(), NamespaceRefusal> {
        if namespace.is_default() {
            return Err(NamespaceRefusal::IsDefault);
        }
        if self.runs_in(namespace).run_count() > 0 {
            return Err(NamespaceRefusal::NotEmpty);
        }

        self.runs.archived.remove(namespace);
        self.runs.by_id.remove(namespace);
        self.runs.usage.remove(namespace);
        self.staging.remove(namespace);
        self.external_footprints.remove(namespace);
        self.placer.pools.remove_namespace(namespace);
        self.placer.failures.remove(namespace);
        self.namespaces.remove(namespace)
    }

    /// Defines or resizes a pool, or removes it if `size` is None.
    pub fn on_set_pool(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: String,
        size: Option<u32>,
        rate: Option<RateSetting>,
    ) -> Result<Reply, Refusal> {
        if !self.placer.has_pool(namespace, &name) {
            if size.is_none() {
                return Err(Refusal::NoSuchPool { name });
            }
            self.check_room(namespace, footprint::POOL, Threshold::RefuseAll)?;
        }
        self.placer.set_pool(namespace, name.clone(), size);
        self.placer.update_rate(namespace, &name, rate, entry.now);
        Ok(Reply::Done)
    }
}
