//! Changes to members and tokens.

use std::sync::Arc;

use dagmar_common::ids::WorkerNo;

use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::members::{MemberChange, MemberKind, MemberRefusal};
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
        let affected_workers = self.workers_affected_by(&change);
        let removed_name = match &change {
            MemberChange::Remove { member, .. } => {
                self.members.find(member).map(|member| member.name.clone())
            }
            _ => None,
        };
        let applied = self.resolve_references(change).and_then(|change| {
            Arc::make_mut(&mut self.members).apply(change, entry.now, entry.wall)
        });
        if let Err(refusal) = applied {
            return Reply::Refused(Refusal::Member(refusal));
        }

        for worker in affected_workers {
            self.remove_if_revoked(entry, worker, units, out);
        }
        if let Some(name) = removed_name {
            self.mark_runs_of_removed_member(&name);
        }
        Reply::Done
    }

    /// Keeps a revocation in force for the member's runs, whose steps may add no more work. A missing
    /// row could not say so: rows also expire, and some holders of certificates have none.
    fn mark_runs_of_removed_member(&mut self, name: &str) {
        let mut slots = Vec::new();
        for (slot, run) in self.runs.unarchived() {
            if let Some(submitter) = &run.context.fields.submitter
                && submitter.name.eq_ignore_ascii_case(name)
            {
                slots.push(slot);
            }
        }
        for slot in slots {
            self.runs.get_mut(slot).is_submitter_removed = true;
        }
    }

    /// The workers whose certificates the change may revoke.
    fn workers_affected_by(&self, change: &MemberChange) -> Vec<WorkerNo> {
        match change {
            MemberChange::RevokeWorker { worker, .. } => {
                Vec::from_iter(self.workers.present_number(*worker))
            }
            MemberChange::Revoke { target, .. } => {
                match self.members.find(target).map(|member| &member.kind) {
                    Some(MemberKind::Fleet(_) | MemberKind::External(_)) => {
                        self.workers.all_numbers()
                    }
                    // No certificate of a worker depends on a person, or on a token.
                    Some(MemberKind::User | MemberKind::Sso(_)) | None => Vec::new(),
                }
            }
            _ => Vec::new(),
        }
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
