//! Applies changes to members and tokens, and their consequences for the rest of the state.
//!
//! [`MemberTable`] validates and stores a change. This module then removes the workers whose
//! certificates were revoked, and marks the runs whose submitters have lost their rights.

use std::sync::Arc;

use dagmar_common::ids::WorkerNo;

use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::members::{MemberChange, MemberKind, MemberRefusal, MemberTable};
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
        // A sign-in is no demotion: the jobs of a repository are one member, with different roles.
        let may_take_rights = matches!(
            change,
            MemberChange::Remove { .. }
                | MemberChange::Demote { .. }
                | MemberChange::SetRole { .. }
        );
        let earlier = may_take_rights.then(|| self.members.clone());
        let applied = self.resolve_references(change).and_then(|change| {
            Arc::make_mut(&mut self.members).apply(change, entry.now, entry.wall)
        });
        if let Err(refusal) = applied {
            return Reply::Refused(Refusal::Member(refusal));
        }

        for worker in affected_workers {
            self.remove_if_revoked(entry, worker, units, out);
        }
        if let Some(earlier) = earlier {
            self.mark_runs_that_lost_submitter(&earlier);
        }
        Reply::Done
    }

    /// Marks the runs whose submitters were removed or demoted since the `earlier` table, so that
    /// their steps add no more work. The table alone could not say so later: rows also expire, and
    /// a session or a certificate can have roles that its row lacks.
    pub(super) fn mark_runs_that_lost_submitter(&mut self, earlier: &MemberTable) {
        let mut slots = Vec::new();
        for (slot, run) in self.runs.unarchived() {
            let submitter = run.context.fields.submitter.as_ref();
            let Some(old) = submitter.and_then(|submitter| earlier.named(&submitter.name)) else {
                continue;
            };
            let is_lost = match (self.members.member(old.id), &old.kind) {
                // Unless it was revoked, the row has just expired.
                (None, MemberKind::Sso(_)) => old.is_revoked,
                (None, _) => true,
                // The row of a user has all roles, so each request is checked against it.
                (Some(_), MemberKind::User) => false,
                (Some(new), _) => old.may_submit(&run.namespace) && !new.may_submit(&run.namespace),
            };
            if is_lost {
                slots.push(slot);
            }
        }
        for slot in slots {
            self.runs.get_mut(slot).has_lost_submitter = true;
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
