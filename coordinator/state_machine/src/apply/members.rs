//! Applies changes to members and tokens, and checks the certificates of workers.
//!
//! [`MemberTable`] validates and stores a change. This module then removes the workers whose
//! certificates were revoked, and marks the runs whose submitters have lost their rights.

use std::sync::Arc;

use dagmar_scheduler::command::WorkerHello;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::reply::{MemberRefusal, Refusal, Reply};
use dagmar_types::ids::{WorkerId, WorkerNo};
use dagmar_types::namespace::Namespace;

use crate::members::{MemberChange, MemberKind, MemberTable};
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

        // From this entry on, such a worker gets no lease and records no outcome.
        for worker in affected_workers {
            let worker = self.workers.get(worker);
            if let Some(certificate) = &worker.certificate
                && self.members.certificate_access(certificate).is_err()
            {
                let id = worker.id;
                self.scheduler.on_remove_worker(entry, id, units, out);
            }
        }
        if let Some(earlier) = earlier {
            self.mark_runs_that_lost_submitter(&earlier);
        }
        Reply::Done
    }

    /// Marks the runs whose submitters were removed or demoted since the `earlier` table, so that
    /// their steps add no more work. The table alone could not say so later: rows also expire, and
    /// a session or a certificate can have roles that its row lacks.
    pub(crate) fn mark_runs_that_lost_submitter(&mut self, earlier: &MemberTable) {
        let mut lost = Vec::new();
        for run in self.runs() {
            let submitter = run.context().submitter.as_ref();
            let Some(old) = submitter.and_then(|submitter| earlier.named(&submitter.name)) else {
                continue;
            };
            let is_lost = match (self.members.member(old.id), &old.kind) {
                // Unless it was revoked, the row has just expired.
                (None, MemberKind::Sso(_)) => old.is_revoked,
                (None, _) => true,
                // The row of a user has all roles, so each request is checked against it.
                (Some(_), MemberKind::User) => false,
                (Some(new), _) => {
                    old.may_submit(run.namespace()) && !new.may_submit(run.namespace())
                }
            };
            if is_lost {
                lost.push(run.number());
            }
        }
        for run in lost {
            self.scheduler.on_submitter_lost(run);
        }
    }

    pub(super) fn on_hello(
        &mut self,
        entry: EntryContext,
        hello: WorkerHello,
        out: &mut ApplyOutput,
    ) -> Reply {
        if !self.is_hello_authorized(&hello) {
            return Reply::Dropped;
        }
        self.scheduler.on_hello(entry, hello, out)
    }

    /// Whether the certificate is this worker's, is still valid, and allows what the hello claims.
    fn is_hello_authorized(&self, hello: &WorkerHello) -> bool {
        let Some(certificate) = &hello.certificate else {
            return true;
        };
        let Ok(access) = self.members.certificate_access(certificate) else {
            return false;
        };
        certificate.worker_id() == Some(self.scoped_worker_id(hello.worker))
            && access.bounds.allows_namespaces(&hello.namespaces)
            && access.bounds.forbidden_label(&hello.labels).is_none()
    }

    pub(super) fn on_remove_worker(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        if self.worker_no(worker).is_some() {
            let id_in_certificate = self.scoped_worker_id(worker);
            Arc::make_mut(&mut self.members)
                .revoke_worker_certificate(id_in_certificate, entry.now);
        }
        self.scheduler.on_remove_worker(entry, worker, units, out)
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
            .find(|name| self.namespaces().get(name).is_none());
        match missing.cloned() {
            // A missing namespace is refused like one that the caller does not administer.
            Some(namespace) => Err(MemberRefusal::NotNamespaceAdmin(namespace)),
            None => Ok(change),
        }
    }
}

impl MemberTable {
    /// Whether the steps of a run that this member has submitted may still add work to it.
    pub(super) fn may_add_work(&self, submitter: &str, namespace: &Namespace) -> bool {
        // The row of somebody who has signed in expires, and the holder of a certificate from an
        // external authority need not have one.
        let Some(member) = self.named(submitter) else {
            return true;
        };

        let has_role = match member.kind {
            MemberKind::User => member.may_submit(namespace),
            // A certificate or a session can have more roles than the row, so a demotion marks runs.
            MemberKind::External(_) | MemberKind::Sso(_) | MemberKind::Fleet(_) => true,
        };
        !member.is_revoked && has_role
    }
}
