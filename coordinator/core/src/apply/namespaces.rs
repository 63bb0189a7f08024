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
            NamespaceChange::Update(settings) => self.namespaces.update(&namespace, settings),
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
        if self.runs.live().any(|(_, run)| run.namespace == *namespace) {
            return Err(NamespaceRefusal::NotEmpty);
        }
        self.namespaces.remove(namespace)
    }
}
