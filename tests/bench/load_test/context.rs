//! The state that the simulated workers, the viewers and the submitter of a load test share.
//!
//! They run as async tasks of one process. Each records what it sees in the
//! [`Observations`], and can end the whole test with [`TestContext::fail`].

use std::sync::{Mutex, MutexGuard};

use dagmar_api::client::connection::AddressList;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::Error;
use tokio::sync::mpsc;

use super::admin::Admin;
use super::arguments::LoadSettings;
use super::report::Observations;
use super::scope::TestScope;
use super::workload::Workload;

pub struct TestContext {
    pub settings: LoadSettings,
    pub scope: TestScope,
    pub admin: Admin,
    pub coordinators: AddressList,
    pub observations: Mutex<Observations>,
    pub failures: mpsc::Sender<Error>,
}

impl TestContext {
    pub fn observe(&self) -> MutexGuard<'_, Observations> {
        lock(&self.observations)
    }

    pub fn workload(&self) -> Workload<'_> {
        Workload {
            settings: &self.settings,
            scope: &self.scope,
        }
    }

    /// A separate list of the coordinators. With a shared one, every worker would know of a new
    /// leader as soon as one of them has found it.
    pub fn own_address_list(&self) -> AddressList {
        let list = AddressList::from(self.coordinators.first());
        list.extend(self.coordinators.all());
        list
    }

    /// Ends the load test with this error, unless an earlier one has ended it.
    pub fn fail(&self, error: Error) {
        let _ = self.failures.try_send(error);
    }
}
