//! The health checks of a coordinator, as a function of what it has observed.
//!
//! The monitor gathers an [`Observation`] about once a second, and this file judges it without any
//! I/O. A failed required check makes the coordinator unready (`/readyz`). The other checks are
//! advisory: each reports a problem that needs an operator, although this coordinator can still
//! serve.

use dagmar_daemon::monitoring::{Check, CheckResult};
use dagmar_raft_io::peers::{MemberStatus, Roster, StateComparison};
use dagmar_scheduler::query::{ArchiveBacklog, WorkerCondition};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::{format_count, format_span_short};
use dagmar_types::time::{Span, WallTime};

use super::ClusterFacts;

pub const LEADER: Check =
    Check::required("leader", "this coordinator has no contact with a leader");
const DISK: Check = Check::required("disk", "the disk is nearly full");
const MEMBERSHIP: Check = Check::required("membership", "this coordinator is not a voter");
const RESTORE: Check = Check::required("restore", "the cluster must be restored from its backup");
/// An outage of the store hits all coordinators at once. If it made them unready, a load balancer
/// would cut off the workers, and nobody could inspect or cancel a run.
const STORE: Check = Check::advisory("store", "this coordinator cannot use the store");
const CONNECTIONS: Check = Check::advisory("connections", "a limit of connections is reached");
const PEERS: Check = Check::advisory("peers", "another coordinator is unreachable");
const CONSISTENCY: Check = Check::advisory("consistency", "the coordinators' states differ");
const CLOCK: Check = Check::advisory("clock", "the clock differs from the majority's");
const BACKUP: Check = Check::advisory("backup", "the latest backup is too old");
const ARCHIVE: Check = Check::advisory("archive", "finished runs or logs wait to be archived");
const HISTORY: Check = Check::advisory("history", "the index of finished runs is incomplete");
const PIPELINES: Check = Check::advisory("pipelines", "the code of a deployed pipeline is missing");
const WORKERS: Check = Check::advisory("workers", "a worker is lost or unhealthy");

/// Backups are up to 30 seconds apart, and this leaves time for the upload.
const BACKUP_AGE_MAX: Span = Span::from_secs(45);
const BACKLOG_AGE_MAX: Span = Span::from_secs(60);
/// Generous, because the peers' times come from handshakes that can be a few seconds old.
const CLOCK_SKEW_MAX: Span = Span::from_secs(30);
pub(super) const LISTED_WORKERS_MAX: usize = 10;

/// The inputs of one round of checks.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    pub(crate) now: WallTime,
    pub(crate) is_leader: bool,
    /// `None` if a linearizable read of the state did not complete, which fails the leader check.
    pub(crate) cluster: Option<ClusterFacts>,
    pub(crate) connections_error: Option<Error>,
    pub(crate) disk_error: Option<Error>,
    /// The result of the last probe of the shared store. `None` if there is no such store.
    pub(crate) store_probe: Option<Result<(), Error>>,
    pub(crate) history_error: Option<Error>,
    /// Why the last attempt to store step logs has failed.
    pub(crate) output_error: Option<Error>,
    pub(crate) deployed_code_error: Option<Error>,
    /// None unless this coordinator writes backups.
    pub(crate) backup_age: Option<Span>,
    /// None for a coordinator without peers.
    pub(crate) peers: Option<PeerFacts>,
}

/// What this coordinator knows about the Raft group, copied from its [`Roster`].
#[derive(Clone, Debug)]
pub struct PeerFacts {
    members: Vec<MemberStatus>,
    is_voter: bool,
    is_removed: bool,
    unrestored_backup: Option<Error>,
    comparison: StateComparison,
    /// The latest time that a majority of the voters' clocks has reached.
    quorum_time: Option<WallTime>,
}

impl Observation {
    /// Runs the checks that apply. Only the leader runs the checks of the whole cluster.
    pub fn check(&self) -> Vec<CheckResult> {
        let mut results = vec![
            LEADER.with_error(self.cluster.is_none().then(|| self.leader_error())),
            DISK.with_error(self.disk_error.clone()),
            CONNECTIONS.with_error(self.connections_error.clone()),
            HISTORY.with_error(self.history_error.clone()),
        ];
        if let Some(probe) = &self.store_probe {
            results.push(STORE.with_error(probe.clone().err()));
        }
        if let Some(peers) = &self.peers {
            results.extend([
                MEMBERSHIP.with_error(peers.membership_error()),
                RESTORE.with_error(peers.unrestored_backup.clone()),
                PEERS.with_error(peers.unreachable_error()),
                CONSISTENCY.with_error(peers.consistency_error()),
                CLOCK.with_error(peers.clock_error(self.now)),
            ]);
        }

        if let Some(age) = self.backup_age {
            results.push(BACKUP.with_error(backup_error(age)));
        }
        if self.is_leader
            && let Some(cluster) = &self.cluster
        {
            let output_error = self.output_error.as_ref().map(unstored_logs_error);
            let archive_error = backlog_error(cluster.backlog, self.now).or(output_error);
            results.push(ARCHIVE.with_error(archive_error));
            results.push(PIPELINES.with_error(self.deployed_code_error.clone()));
            results.push(WORKERS.with_error(workers_error(cluster)));
        }
        results
    }

    fn leader_error(&self) -> Error {
        // A single coordinator always leads, so its read can only have been too slow.
        let Some(PeerFacts { members, .. }) = &self.peers else {
            return Error::new(Code::Busy, "the coordinator does not respond in time")
                .with_help("check its disk and its CPU load");
        };
        let VoterCounts { reachable, voters } = count_voters(members);
        Error::new(Code::Unreachable, LEADER.problem)
            .with_detail(format!(
                "it reaches {reachable} of {}",
                format_count(voters, "voter")
            ))
            .with_help("dagmar cluster members")
    }
}

fn unstored_logs_error(cause: &Error) -> Error {
    Error::new(
        cause.code,
        "step logs cannot be stored, and wait on the workers",
    )
    .with_detail(&cause.message)
    .with_help("repair the store, or free space on the leader's disk")
}

pub struct VoterCounts {
    pub(crate) reachable: u64,
    pub(crate) voters: u64,
}

pub fn count_voters(members: &[MemberStatus]) -> VoterCounts {
    let voters = || members.iter().filter(|member| member.is_voter);
    VoterCounts {
        reachable: voters().filter(|voter| voter.is_reachable).count() as u64,
        voters: voters().count() as u64,
    }
}

impl PeerFacts {
    pub fn of(roster: &Roster) -> PeerFacts {
        let members = roster.members();
        PeerFacts {
            is_voter: members
                .iter()
                .any(|member| member.replica == roster.local_id() && member.is_voter),
            members,
            is_removed: roster.is_removed(),
            unrestored_backup: roster.unrestored_backup(),
            comparison: roster.compare_states(),
            quorum_time: roster.quorum_time(),
        }
    }

    fn membership_error(&self) -> Option<Error> {
        if self.is_removed {
            let error = Error::new(
                Code::Forbidden,
                "this coordinator was removed from the cluster",
            );
            return Some(error.with_help("stop it, or restart it with an empty --data to rejoin"));
        }
        (!self.is_voter).then(|| {
            Error::new(Code::Busy, "this coordinator is not a voter yet")
                .with_detail("a new coordinator votes once it has copied the leader's state")
        })
    }

    fn unreachable_error(&self) -> Option<Error> {
        let unreachable = self.members.iter().filter(|member| !member.is_reachable);
        let names: Vec<String> = unreachable.map(MemberStatus::name).collect();
        (!names.is_empty()).then(|| {
            Error::new(
                Code::Unreachable,
                format!("cannot reach {}", names.join(", ")),
            )
            .with_help("restart that coordinator, or check the network between the two")
        })
    }

    fn consistency_error(&self) -> Option<Error> {
        let (StateComparison::Undecided(index) | StateComparison::LocalDiverged(index)) =
            self.comparison
        else {
            return None;
        };
        let error = Error::new(
            Code::Damaged,
            "the states of two coordinators have diverged",
        )
        .with_detail(format!("they differ at or before entry {index}"));
        Some(error.with_help("start all coordinators, so that a majority shows which is correct"))
    }

    fn clock_error(&self, now: WallTime) -> Option<Error> {
        let agreed = self.quorum_time?;
        let skew = Span(agreed.0.abs_diff(now.0));
        let direction = if now > agreed { "ahead of" } else { "behind" };
        (skew > CLOCK_SKEW_MAX).then(|| {
            Error::new(
                Code::Usage,
                format!("the clock is {direction} the other coordinators"),
            )
            .with_detail(format!("it differs by {}", format_span_short(skew)))
            .with_help("timedatectl set-ntp true")
        })
    }
}

fn backup_error(age: Span) -> Option<Error> {
    (age > BACKUP_AGE_MAX).then(|| {
        Error::new(Code::Storage, BACKUP.problem)
            .with_detail(format!(
                "a restore would lose the last {}",
                format_span_short(age)
            ))
            .with_help("check that the store accepts writes, and that the leader is not overloaded")
    })
}

fn backlog_error(backlog: ArchiveBacklog, now: WallTime) -> Option<Error> {
    let age = backlog.age(now);
    (age > BACKLOG_AGE_MAX).then(|| {
        let runs = format_count(backlog.runs, "run");
        Error::new(Code::Busy, ARCHIVE.problem)
            .with_detail(format!(
                "{runs}, of which the oldest ended {} ago",
                format_span_short(age)
            ))
            .with_help("check the store, and the leader's disk and CPU load")
    })
}

fn workers_error(cluster: &ClusterFacts) -> Option<Error> {
    if cluster.failed_worker_count == 0 {
        return None;
    }
    let problems = cluster.failed_workers.iter().map(|worker| {
        if worker.condition == WorkerCondition::Lost {
            format!("{}: lost", worker.name)
        } else {
            format!("{}: {}", worker.name, worker.unhealthy_reason)
        }
    });

    let message = format!(
        "{} lost or unhealthy",
        format_count(cluster.failed_worker_count.into(), "worker")
    );
    let error = Error::new(Code::Unreachable, message)
        .with_help("dagmar worker remove NAME    for a worker that will not return");
    Some(
        problems
            .take(LISTED_WORKERS_MAX)
            .fold(error, Error::with_detail),
    )
}

#[cfg(test)]
mod tests {
    use dagmar_types::ids::{LogIndex, ReplicaId};

    use super::*;

    const NOW: WallTime = WallTime(1 << 50);

    /// The names of the checks that fail after `change` to a healthy leader of three.
    fn failures(change: impl FnOnce(&mut Observation, &mut PeerFacts)) -> Vec<&'static str> {
        let member = |id| MemberStatus {
            replica: ReplicaId(id),
            address: None,
            is_leader: id == 1,
            is_voter: true,
            is_reachable: true,
            report: Default::default(),
        };

        let mut peers = PeerFacts {
            members: [1, 2, 3].map(member).to_vec(),
            is_voter: true,
            is_removed: false,
            unrestored_backup: None,
            comparison: StateComparison::Equal,
            quorum_time: Some(NOW.minus(Span::from_secs(4))),
        };
        let mut observation = Observation {
            now: NOW,
            is_leader: true,
            cluster: Some(ClusterFacts::default()),
            backup_age: Some(Span::from_secs(5)),
            ..Observation::default()
        };
        change(&mut observation, &mut peers);
        observation.peers = Some(peers);
        let failed = observation
            .check()
            .into_iter()
            .filter(|result| result.error.is_some());
        failed.map(|result| result.check.name).collect()
    }

    #[test]
    fn an_overloaded_leader_is_not_healthy() {
        let overload = |observation: &mut Observation| {
            let oldest_end = Some(NOW.minus(Span::from_secs(170)));
            let backlog = ArchiveBacklog {
                runs: 19_000,
                oldest_end,
            };
            observation.cluster = Some(ClusterFacts {
                backlog,
                ..ClusterFacts::default()
            });
            observation.backup_age = Some(Span::from_secs(70));
        };
        assert_eq!(
            failures(|observation, _| overload(observation)),
            ["backup", "archive"]
        );
    }

    #[test]
    fn each_fault_fails_its_own_check() {
        assert_eq!(failures(|_, _| {}), [""; 0]);
        assert_eq!(
            failures(|observation, _| observation.cluster = None),
            ["leader"]
        );
        assert_eq!(failures(|_, peers| peers.is_voter = false), ["membership"]);
        assert_eq!(failures(|_, peers| peers.is_removed = true), ["membership"]);
        assert_eq!(
            failures(|_, peers| peers.members[2].is_reachable = false),
            ["peers"]
        );

        let diverged = StateComparison::Undecided(LogIndex(256));
        assert_eq!(
            failures(|_, peers| peers.comparison = diverged),
            ["consistency"]
        );

        let minute = Span::from_secs(60);
        for time in [NOW.plus(minute), NOW.minus(minute)] {
            assert_eq!(
                failures(|_, peers| peers.quorum_time = Some(time)),
                ["clock"]
            );
        }
    }

    #[test]
    fn only_the_leader_reports_a_lost_worker() {
        for (is_leader, expected) in [(true, &["workers"][..]), (false, &[])] {
            let cluster = Some(ClusterFacts {
                failed_worker_count: 1,
                ..ClusterFacts::default()
            });
            let change = |observation: &mut Observation| {
                observation.is_leader = is_leader;
                observation.cluster = cluster;
            };
            assert_eq!(failures(|observation, _| change(observation)), expected);
        }
    }
}
