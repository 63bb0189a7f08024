//! Limits how many calls, streams and connections one member (a person, an API client or a worker)
//! may have open at a coordinator, so that it cannot crowd out the others. The auth middleware
//! acquires a [`Permit`] for each of them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use dagmar_access::auth::caller::Identity;
use dagmar_types::error::{Code, Error};
use dagmar_types::role::Role;

use super::connections::STREAMS_MAX;

/// Open streams per client; more are refused. A terminal that follows a run has two.
const CLIENT_STREAMS_MAX: usize = 200;
/// Other calls per client; more are refused. Equal to the limit of one connection.
const CLIENT_CALLS_MAX: usize = STREAMS_MAX as usize;
/// Connections per client; more are soon closed, like unauthenticated ones.
const CLIENT_CONNECTIONS_MAX: usize = 512;
/// Replaces each of the three limits above for a worker, which transfers the files of many steps
/// and namespaces at once.
const WORKER_QUOTA: usize = 2_048;
/// A worker needs two streams. The rest is room for broken streams that have not timed out yet.
const PERMANENT_STREAMS_MAX: usize = 16;

/// What a quota counts. Streams are counted separately, so that a member at that limit can still
/// query and cancel runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QuotaKind {
    Stream,
    /// A stream that a worker keeps open, and whose buffers no budget counts.
    PermanentStream,
    Call,
    Connection,
}

/// The number of permits in use, by member name and kind.
type Counts = Arc<Mutex<HashMap<(String, QuotaKind), usize>>>;

#[derive(Default)]
pub struct Quotas(Counts);

/// One unit of a member's quota, until this is dropped.
#[derive(Debug)]
pub struct Permit {
    counts: Counts,
    key: (String, QuotaKind),
}

impl Quotas {
    pub fn acquire(&self, member: &Identity, kind: QuotaKind) -> Result<Permit, Error> {
        self.acquire_up_to(member, kind, usize::MAX)
    }

    /// Like [`acquire`](Self::acquire), but lowers the member's quota to `limit_max`.
    pub fn acquire_up_to(
        &self,
        member: &Identity,
        kind: QuotaKind,
        limit_max: usize,
    ) -> Result<Permit, Error> {
        let (default_limit, noun) = match kind {
            QuotaKind::Stream => (CLIENT_STREAMS_MAX, "streams"),
            QuotaKind::PermanentStream => (PERMANENT_STREAMS_MAX, "lease and log streams"),
            QuotaKind::Call => (CLIENT_CALLS_MAX, "calls"),
            QuotaKind::Connection => (CLIENT_CONNECTIONS_MAX, "connections"),
        };

        let has_worker_quota = member.role == Role::Worker && kind != QuotaKind::PermanentStream;
        let quota = if has_worker_quota {
            WORKER_QUOTA
        } else {
            default_limit
        };
        let limit = quota.min(limit_max);

        let key = (member.name.clone(), kind);
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(key.clone()).or_default();
        if *count >= limit {
            let message = format!(
                "{} has reached the limit of {limit} open {noun}",
                member.name
            );
            return Err(Error::new(Code::Busy, message)
                .with_help("try again when some of them have finished")
                .with_help(
                    "dagmar token create ROLE --for PROGRAM    gives a program its own limit",
                ));
        }

        *count += 1;
        Ok(Permit {
            counts: self.0.clone(),
            key,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dagmar_access::auth::credential::Credential;

    use super::*;

    #[test]
    fn each_member_has_its_own_quota_of_each_resource() {
        let quotas = Quotas::default();
        let exhaust = |role, name: &str, kind| {
            let member = Identity::unlisted(name, role, Credential::None);
            std::iter::from_fn(|| quotas.acquire(&member, kind).ok()).collect::<Vec<_>>()
        };
        let mut anna = exhaust(Role::Viewer, "anna", QuotaKind::Stream);
        assert_eq!(anna.len(), CLIENT_STREAMS_MAX);
        assert_eq!(
            exhaust(Role::Viewer, "anna", QuotaKind::Call).len(),
            CLIENT_CALLS_MAX
        );
        assert_eq!(
            exhaust(Role::Viewer, "bob", QuotaKind::Stream).len(),
            CLIENT_STREAMS_MAX
        );
        assert_eq!(
            exhaust(Role::Worker, "1", QuotaKind::Stream).len(),
            WORKER_QUOTA
        );

        let permanent = exhaust(Role::Worker, "1", QuotaKind::PermanentStream).len();
        assert_eq!(permanent, PERMANENT_STREAMS_MAX);
        anna.pop();
        assert_eq!(exhaust(Role::Viewer, "anna", QuotaKind::Stream).len(), 1);

        drop(anna);
        assert!(quotas.0.lock().unwrap().is_empty());
    }
}
