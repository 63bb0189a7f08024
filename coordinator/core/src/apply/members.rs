//! Changes to members and tokens.

use std::sync::Arc;

use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::members::{MemberChange, MemberRefusal};
use crate::rules::EntryContext;
use crate::state::State;

impl State {
    pub(super) fn on_member_change(
        &mut self,
        entry: EntryContext,
        change: MemberChange,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        let is_revocation = matches!(
            change,
            MemberChange::Revoke { .. } | MemberChange::RevokeWorker { .. }
        );
        let applied = self.resolve_references(change).and_then(|change| {
            Arc::make_mut(&mut self.members).apply(change, entry.now, entry.wall)
        });
        if let Err(refusal) = applied {
            return Reply::Refused(Refusal::Member(refusal));
        }

        if is_revocation {
            self.remove_revoked_workers(entry, units, out);
        }
        Reply::Done
    }

    /// Checks the namespaces that a change names, and translates a worker's id in this cluster to
    /// the one in its certificate.
    fn resolve_references(&self, mut change: MemberChange) -> Result<MemberChange, MemberRefusal> {
        if let MemberChange::RevokeWorker { worker, .. } = &mut change {
            *worker = self.scoped_worker_id(*worker);
        }
        let missing = change
            .granted_namespaces()
            .find(|name| self.namespaces.get(name).is_none());
        match missing.cloned() {
            // A missing namespace is refused like one that the caller does not administer.
            Some(namespace) => Err(MemberRefusal::NotNamespaceAdmin(namespace)),
            None => Ok(change),
        }
    }
}
