//! Revoked members. The list is replicated, and is checked for every call and connection.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use dagmar_client::connection::CertificateClaims;
use dagmar_common::error::{Code, Error};
use dagmar_common::member::Role;
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::command::Command;
use dagmar_daemon::clock;

use crate::auth::authority::SigningHighWaterMark;
use crate::live_runs::propose_durably;
use crate::raft::handle::{DriverHandle, DriverStopped};

/// A cache of the replicated list, so that calls need no round trip to the driver.
pub struct Revocations {
    driver: DriverHandle,
    high_water_mark: Arc<SigningHighWaterMark>,
    /// None until the list was read for the first time.
    members: RwLock<Option<BTreeMap<String, WallTime>>>,
}

/// How often the list is refreshed when there are several coordinators.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

impl Revocations {
    /// Loads the list. With several coordinators, it is loaded once there is a leader and then
    /// refreshed periodically, because the others may change it.
    pub fn open(
        driver: DriverHandle,
        high_water_mark: Arc<SigningHighWaterMark>,
        is_single_node: bool,
    ) -> Result<Arc<Revocations>, Error> {
        let revocations =
            Arc::new(Revocations { driver, high_water_mark, members: RwLock::default() });
        if is_single_node {
            revocations.refresh()?;
            return Ok(revocations);
        }
        let shared = revocations.clone();
        let work = move || {
            while shared.refresh().is_ok() {
                std::thread::sleep(REFRESH_INTERVAL);
            }
        };
        let thread = std::thread::Builder::new().name("revocations".to_owned()).spawn(work);
        thread
            .map_err(|error| Error::new(Code::Busy, format!("cannot start a thread: {error}")))?;
        Ok(revocations)
    }

    /// Whether the list has been loaded.
    pub fn is_loaded(&self) -> bool {
        self.members.read().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// A list without a driver behind it.
    #[cfg(test)]
    pub fn with_member(
        member: &str,
        until: WallTime,
        high_water_mark: Arc<SigningHighWaterMark>,
    ) -> Revocations {
        let members = RwLock::new(Some([(member.to_owned(), until)].into()));
        Revocations { driver: DriverHandle::new().0, high_water_mark, members }
    }

    /// Revokes a member's certificates. Returns once that is durable.
    pub fn revoke(&self, member: &str) -> Result<(), Error> {
        let command = Command::RevokeMember {
            member: member.to_owned(),
            until: self.high_water_mark.at_least(clock::wall()),
        };
        propose_durably(&self.driver, &command)?;
        Ok(self.refresh()?)
    }

    /// The time up to which this member's certificates are revoked.
    pub fn revoked_until(&self, member: &str) -> Option<WallTime> {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        members.as_ref()?.get(member).copied()
    }

    /// Whether a certificate or a token is revoked. Those of coordinators never are: the cluster
    /// would lose its quorum, and could not undo that.
    pub fn is_revoked(&self, claims: &CertificateClaims) -> bool {
        let member = claims.member.as_ref().filter(|member| member.role != Role::Peer);
        let until = member.and_then(|member| self.revoked_until(&member.name));
        until.is_some_and(|until| claims.not_before <= until)
    }

    fn refresh(&self) -> Result<(), DriverStopped> {
        let members = self.driver.read(|state| {
            state.revocations().map(|(member, until)| (member.to_owned(), until)).collect()
        })?;
        *self.members.write().unwrap_or_else(PoisonError::into_inner) = Some(members);
        Ok(())
    }
}
