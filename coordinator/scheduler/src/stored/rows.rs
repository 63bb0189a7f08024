//! Stored forms of the scheduler's rows. [`dagmar_state_types::stored`] explains the format.

use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};
use dagmar_state_types::{encoded, fields, numbered};

use crate::namespaces::NamespaceTable;
use crate::placement::claims::Claim;
use crate::placement::class::{Concurrency, Reservation, WaitStatus};
use crate::placement::deadlocks::DeadlockCheck;
use crate::placement::exclusion::{FailedTask, FailureSeries, RecentFailures};
use crate::placement::fair_share::Account;
use crate::placement::gang_reservation::GangReservation;
use crate::placement::pool_rates::RateLimit;
use crate::placement::pool_slots::{PoolUsage, Pools};
use crate::placement::quota::Allocation;
use crate::placement::wait_graph::StepNeed;
use crate::placement::{Placer, SchedulingClass};
use crate::run_table::archived::{ArchivedRunSummary, RecentArchives};
use crate::state::gpu_shares::{GpuShares, SharedGpu};
use crate::state::worker::{LeaderEpoch, Readiness, WorkerRow};
use crate::state::worker_table::{Tombstone, Workers};

encoded!(NamespaceTable);
fields!(LeaderEpoch { number, since });
fields!(ArchivedRunSummary {
    number,
    run_id,
    status,
    submitted,
    position
});
fields!(WorkerRow {
    id,
    incarnation,
    name,
    cpu_millis,
    labels,
    lost_after,
    session,
    readiness,
    leader_epoch,
    used_cpu_millis,
    leases,
    charged,
    recalled,
    first_lease,
    last_lease,
    first_prefetched,
    reserved_for,
    is_draining,
    binary_version,
    enforcement,
    namespaces,
    protocol_version,
    resources,
    unhealthy_reason,
    certificate,
    gpu_shares;
    derived: overcommitted_millis, leases_by_namespace, used_resources, processes, waiting,
        isolated
});
fields!(Tombstone { id, name });
fields!(GpuShares { devices });
fields!(SharedGpu { namespace, shares });
fields!(Placer {
    classes,
    candidates,
    is_unfinished,
    pools,
    recheck_at,
    accounts,
    accounted_until,
    claims,
    withholds_exclusive,
    gang_reservations,
    deadlock_check,
    classes_to_fill,
    failures;
    derived: workers, waiting, waiting_leases, open_processes, awaiting_process, directory,
        reservations, changed_classes
});
fields!(RecentFailures { series, tasks });
fields!(FailureSeries {
    count,
    first,
    latest,
    latest_time,
    latest_error,
    pause,
    next_test
});
fields!(FailedTask {
    command,
    worker,
    count,
    pause,
    latest,
    latest_elsewhere
});
fields!(Account {
    used,
    leases,
    lead,
    lead_rate,
    lead_limit,
    over_share_since,
    last_fence,
    quota_reserved_for,
    kept_by_waiting
});
fields!(Allocation {
    cpu_millis,
    gpu_millis,
    memory
});
fields!(GangReservation {
    class,
    workers,
    turn_ends_at
});
fields!(Claim { class, worker });
fields!(Reservation { class, up_to });
numbered!(WaitStatus { Blocked = 0, Unsearched = 1, Parked = 2, Withheld = 3 });
fields!(Pools {
    sizes,
    usage,
    are_external,
    used_by_other_runs,
    kept_by_other_runs,
    rates,
    next_leases,
    next_starts;
    derived: releases
});
fields!(PoolUsage {
    leases,
    lost_until,
    was_resized,
    at_barrier
});
encoded!(StepNeed);
fields!(RateLimit {
    rate,
    last_lease,
    last_start
});
fields!(DeadlockCheck { due_at, visited });
fields!(Concurrency { function, limit });

impl Pack for Workers {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(self.len() as u64);
        for row in self.values() {
            row.pack(writer);
        }
        self.tombstones().pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let rows = Pack::unpack(reader)?;
        let tombstones = Pack::unpack(reader)?;
        Workers::restore(rows, tombstones)
            .ok_or(RestoreError::Malformed("a gap in the numbers of workers"))
    }
}

numbered!(Readiness { Ready = 0, Lost = 1, Suspended { since } = 2 });

fields!(SchedulingClass {
    namespace,
    resources,
    guarantees,
    mean_duration,
    blocked_since,
    status,
    turn_ends_at,
    turns_lost,
    concurrency,
    is_resident,
    waiting_depth,
    stream_stage,
    is_isolated,
    pool,
    placement;
    derived: waiting, ready, queues, reserved
});

impl Pack for RecentArchives {
    fn pack(&self, writer: &mut Writer<'_>) {
        (self.position, self.forgotten).pack(writer);
        writer.varint(self.summaries.len());
        for (_, summary) in self.summaries.iter() {
            summary.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (position, forgotten) = Pack::unpack(reader)?;
        let mut archives = RecentArchives {
            position,
            forgotten,
            ..RecentArchives::default()
        };
        for _ in 0..reader.varint()? {
            archives.summaries.push(Pack::unpack(reader)?);
        }
        Ok(archives)
    }
}
