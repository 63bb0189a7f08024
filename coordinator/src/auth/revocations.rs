//! Revoked members. The list is replicated, and is checked for every call and connection.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use dagmar_client::connection::{Facts, now};
use dagmar_common::error::{Code, Error};
use dagmar_common::member::Role;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;

use crate::auth::authority::Latest;
use crate::live_runs::{TRIES_MAX, deposed};
use crate::raft::handle::{Handle, Stopped};

/// A cache of the replicated list, so that calls need no round trip to the driver.
pub struct Revocations {
    driver: Handle,
    latest: Arc<Latest>,
    /// None until the list was read for the first time.
    members: RwLock<Option<BTreeMap<String, WallTime>>>,
}

/// How often the list is refreshed when there are several coordinators.
const READ_EVERY: Duration = Duration::from_secs(3);

impl Revocations {
    /// Loads the list. With several coordinators, it is loaded once there is a leader and then
    /// refreshed periodically, because the others may change it.
    pub fn open(
        driver: Handle,
        latest: Arc<Latest>,
        is_alone: bool,
    ) -> Result<Arc<Revocations>, Error> {
        let revocations = Arc::new(Revocations { driver, latest, members: RwLock::default() });
        if is_alone {
            revocations.read().map_err(|stopped| unknown(&stopped))?;
            return Ok(revocations);
        }
        let list = revocations.clone();
        let work = move || {
            while list.read().is_ok() {
                std::thread::sleep(READ_EVERY);
            }
        };
        let thread = std::thread::Builder::new().name("expelled".to_owned()).spawn(work);
        thread.map_err(|error| Error::new(Code::Busy, format!("no thread: {error}")))?;
        Ok(revocations)
    }

    /// Whether the list has been loaded.
    pub fn is_known(&self) -> bool {
        self.members.read().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// A list without a driver behind it.
    #[cfg(test)]
    pub fn of(member: &str, until: WallTime, latest: Arc<Latest>) -> Revocations {
        let members = RwLock::new(Some([(member.to_owned(), until)].into()));
        Revocations { driver: Handle::new().0, latest, members }
    }

    /// Revokes a member's certificates. Returns once that is durable.
    pub fn add(&self, member: &str) -> Result<(), Error> {
        let command =
            Command::RevokeMember { member: member.to_owned(), until: self.latest.or(now()) };
        for _ in 0..TRIES_MAX {
            match self.driver.propose(command.clone()).map_err(|it| unknown(&it))? {
                // A change of leader dropped the command.
                Reply::Dropped => {}
                _ => return self.read().map_err(|stopped| unknown(&stopped)),
            }
        }
        Err(deposed())
    }

    /// The time up to which this member's certificates are revoked.
    pub fn until(&self, member: &str) -> Option<WallTime> {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        members.as_ref()?.get(member).copied()
    }

    /// Whether a certificate or a token is revoked. Those of coordinators never are: the cluster
    /// would lose its quorum, and could not undo that.
    pub fn has(&self, certificate: &Facts) -> bool {
        let member = certificate.member.as_ref().filter(|member| member.role != Role::Peer);
        let until = member.and_then(|member| self.until(&member.name));
        until.is_some_and(|until| certificate.from <= until)
    }

    fn read(&self) -> Result<(), Stopped> {
        let members = self.driver.read(|state| {
            state.revocations().map(|(member, until)| (member.to_owned(), until)).collect()
        })?;
        *self.members.write().unwrap_or_else(PoisonError::into_inner) = Some(members);
        Ok(())
    }
}

fn unknown(stopped: &Stopped) -> Error {
    Error::new(Code::Interrupted, stopped.to_string())
}
