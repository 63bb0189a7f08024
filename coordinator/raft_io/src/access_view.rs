//! A shared copy of the members and namespaces in the replicated state.
//!
//! Every API call is authorized against them. The Raft thread, which owns the state, publishes this
//! copy so that authorization never has to wait for that thread.

use std::sync::Arc;

use dagmar_state_machine::State;
use dagmar_state_machine::members::MemberTable;
use dagmar_state_types::reply::MemberRefusal;
use dagmar_types::collections::SortedSet;
use dagmar_types::member::MemberName;
use dagmar_types::namespace::Namespace;
use parking_lot::RwLock;

#[derive(Debug, Default)]
pub struct AccessView {
    pub members: Arc<MemberTable>,
    pub namespaces: SortedSet<Namespace>,
    /// Tells whether `namespaces` is still current, without a comparison of all names.
    pub name_changes: usize,
}

/// The view as of the last entry that this coordinator has applied.
#[derive(Clone, Default)]
pub struct PublishedAccess(Arc<RwLock<Arc<AccessView>>>);

impl PublishedAccess {
    pub fn get(&self) -> Arc<AccessView> {
        self.0.read().clone()
    }

    /// The driver calls this after each entry, before it sends the entry's replies.
    pub fn update(&self, state: &State) {
        let current = self.get();
        let name_changes = state.namespaces().name_changes();
        // The table is copy-on-write, so comparing pointers is enough to detect a change.
        if !Arc::ptr_eq(&current.members, state.members()) || current.name_changes != name_changes {
            self.set(AccessView {
                members: state.members().clone(),
                namespaces: state.namespaces().names().cloned().collect(),
                name_changes,
            });
        }
    }

    pub fn set(&self, view: AccessView) {
        *self.0.write() = Arc::new(view);
    }
}

impl AccessView {
    pub fn has_namespace(&self, namespace: &Namespace) -> bool {
        namespace.is_default() || self.namespaces.contains(namespace)
    }

    /// Whether the holder of a certificate is known to be revoked.
    pub fn is_revoked(&self, holder: &MemberName) -> bool {
        self.members.certificate_access(holder) == Err(MemberRefusal::CallerRevoked)
    }
}
