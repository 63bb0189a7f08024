//! Ties the commands of an API call to its caller and its audit record. `apply` then confirms the
//! caller's access, and one entry commits both the change and the record.
//!
//! The scope is task-local instead of a parameter, so that no handler can forget to pass it on.

use std::sync::Arc;

use dagmar_state_machine::audit::AuditRecord;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::members::Authorization;
use dagmar_types::namespace::Namespace;
use parking_lot::Mutex;

tokio::task_local! {
    static CURRENT: Option<AuditScope>;
}

/// The audited call on whose behalf a task or thread works.
#[derive(Clone)]
pub struct AuditScope(Arc<Mutex<Call>>);

struct Call {
    record: AuditRecord,
    authorization: Option<Authorization>,
    is_committed: bool,
}

impl AuditScope {
    pub fn new(record: AuditRecord, authorization: Option<Authorization>) -> AuditScope {
        AuditScope(Arc::new(Mutex::new(Call {
            record,
            authorization,
            is_committed: false,
        })))
    }

    pub fn current() -> Option<AuditScope> {
        CURRENT.try_with(Option::clone).ok().flatten()
    }

    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        CURRENT.scope(Some(self.clone()), work).await
    }

    /// Lets work that moves to another thread stay in the current scope.
    pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let scope = AuditScope::current();
        move || CURRENT.sync_scope(scope, work)
    }

    /// Runs work whose changes do not mean that the current call has succeeded.
    pub fn outside<T>(work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(None, work)
    }

    /// Names a caller whom the handler itself has authenticated.
    pub fn identify(caller: &str) {
        if let Some(scope) = AuditScope::current() {
            caller.clone_into(&mut scope.0.lock().record.caller);
        }
    }

    /// Shows a call of a cluster-wide service to the admins of the one namespace that it concerns.
    pub fn set_namespace(namespace: &Namespace) {
        if let Some(scope) = AuditScope::current() {
            scope.0.lock().record.namespace = Some(namespace.clone());
        }
    }

    /// Records something that is not in the request. Call it before proposing the change.
    pub fn add_detail(name: &str, value: impl ToString) {
        if let Some(scope) = AuditScope::current() {
            scope
                .0
                .lock()
                .record
                .details
                .insert(name.to_owned(), value.to_string());
        }
    }

    pub fn record(&self) -> AuditRecord {
        self.0.lock().record.clone()
    }

    pub fn is_committed(&self) -> bool {
        self.0.lock().is_committed
    }

    /// Wraps commands so that `apply` refuses them if the caller has lost its access meanwhile.
    pub(crate) fn authorize(&self, commands: Vec<Command>) -> Vec<Command> {
        let call = self.0.lock();
        let Some(caller) = &call.authorization else {
            return commands;
        };
        commands
            .into_iter()
            .map(|command| command.on_behalf_of(caller))
            .collect()
    }

    /// The command that commits the audit record, to be proposed right after the call's next
    /// change. None once the log has the record.
    pub(crate) fn record_command(&self) -> Option<Command> {
        let call = self.0.lock();
        (!call.is_committed).then(|| Command::AuditChange(Box::new(call.record.clone())))
    }

    pub(crate) fn mark_committed(&self) {
        self.0.lock().is_committed = true;
    }
}
