//! Creating, changing and removing namespaces.

use dagmar_common::namespace::Namespace;

use crate::effect::{Refusal, Reply};
use crate::namespaces::{NamespaceChange, NamespaceRefusal};
use crate::state::State;

impl State {
    pub(super) fn on_namespace_change(
        &mut self,
        namespace: Namespace,
        change: NamespaceChange,
    ) -> Reply {
        let result = match change {
            NamespaceChange::Create(settings) => self.namespaces.create(&namespace, settings),
            NamespaceChange::Update(settings) => {
                self.runs.changed_quotas.insert(namespace.clone());
                self.scheduler.note_new_quota(&namespace);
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
        let contents = self.within(namespace);
        if contents.runs().next().is_some() || contents.deployments().iter().next().is_some() {
            return Err(NamespaceRefusal::NotEmpty);
        }

        self.runs.archived.remove(namespace);
        self.runs.by_id.remove(namespace);
        self.runs.usage.remove(namespace);
        self.requests.remove(namespace);
        self.staging.remove(namespace);
        self.deployments.remove(namespace);
        self.deliveries.remove(namespace);
        self.results.remove(namespace);
        self.scheduler.pools.remove_namespace(namespace);
        self.namespaces.remove(namespace)
    }
}
