//! Enforces the rate limit of a pool: how many of its trials may start in a period, on all workers
//! together.
//!
//! The starts are spread evenly. Each takes a turn, and the next turn is one interval later. Turns
//! that nobody takes are not saved up, so no burst follows an idle time or an outage.
//!
//! A trial needs two turns. The first is for its lease, so that it occupies no worker
//! while it waits. Leases can still pile up, for example while several workers import a large module.
//! So a prepared trial waits at the start barrier for a second turn, which is usually free at once.
//! A cache hit never comes to that barrier, and gives its first turn back.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_types::ids::Fence;
use dagmar_types::lease::{Barrier, BarrierNotice};
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::{PoolId, Rate, RateSetting};
use dagmar_types::time::{LogTime, Span};

use super::Placer;
use super::pool_slots::Pools;
use crate::state::SchedulerState;

/// A high rate has several turns between two log entries, so an entry may take the turns that were
/// due this long ago. Changing this needs a new rule level.
const CATCH_UP: Span = Span::from_millis(50);

/// A rate, and the times of the latest turns of both kinds.
#[derive(Clone, Copy, Debug)]
pub struct RateLimit {
    pub(crate) rate: Rate,
    pub(crate) last_lease: Option<LogTime>,
    pub(crate) last_start: Option<LogTime>,
}

pub(crate) type PoolDeadlines = Deadlines<(Namespace, PoolId), LogTime>;

/// The time of the turn that follows the `last` one. It is later than `now` if it is not due yet.
fn turn_after(last: Option<LogTime>, rate: Rate, now: LogTime) -> LogTime {
    let Some(last) = last else { return now };
    let earliest = if rate.interval() < CATCH_UP {
        LogTime(now.0.saturating_sub(CATCH_UP.0))
    } else {
        now
    };
    earliest.max(last + rate.interval())
}

impl Pools {
    pub fn rate(&self, namespace: &Namespace, pool: &PoolId) -> Option<Rate> {
        self.rates[namespace].get(pool).map(|limit| limit.rate)
    }

    /// If the lease waits at the start barrier, the time at which the pool's next trial may pass.
    pub fn awaited_start(
        &self,
        namespace: &Namespace,
        pool: &PoolId,
        fence: Fence,
    ) -> Option<LogTime> {
        self.usage[namespace].get(pool)?.at_barrier.get(&fence)?;
        self.next_starts.get(&(namespace.clone(), pool.clone()))
    }

    /// Removes and returns the oldest lease at the start barrier if its turn is due. Otherwise,
    /// sets a deadline for that turn.
    fn next_to_start(
        &mut self,
        namespace: &Namespace,
        pool: &PoolId,
        now: LogTime,
    ) -> Option<Fence> {
        let waiting = &mut self.usage[namespace].get_mut(pool)?.at_barrier;
        if waiting.is_empty() {
            return None;
        }
        // The rate may have been removed since the lease was granted.
        if let Some(limit) = self.rates[namespace].get_mut(pool) {
            let turn = turn_after(limit.last_start, limit.rate, now);
            if turn > now {
                self.next_starts
                    .set((namespace.clone(), pool.clone()), turn);
                return None;
            }
            limit.last_start = Some(turn);
        }
        waiting.pop_first()
    }
}

impl Placer {
    /// Updates the rate of a pool that was just defined, changed or removed. Without a `setting`, the
    /// pool keeps its rate. A new rate counts from the pool's last turn.
    pub fn update_rate(
        &mut self,
        namespace: &Namespace,
        name: &str,
        setting: Option<RateSetting>,
        now: LogTime,
    ) {
        let rate = match setting {
            _ if !self.has_pool(namespace, name) => None,
            Some(RateSetting::Limited(rate)) => Some(rate),
            Some(RateSetting::Unlimited) => None,
            None => return,
        };
        let pool = PoolId::pool(name);
        let rates = &mut self.pools.rates[namespace];
        let previous = rates.remove(&pool);
        if let Some(rate) = rate {
            let limit = RateLimit {
                rate,
                last_lease: previous.and_then(|limit| limit.last_lease),
                last_start: previous.and_then(|limit| limit.last_start),
            };
            rates.insert(pool.clone(), limit);
        }
        self.pools
            .next_starts
            .set((namespace.clone(), pool.clone()), now);
        self.plan_next_lease(namespace.clone(), pool, now);
    }

    /// The time until which the rate of its pool keeps the class from getting a lease.
    pub fn next_turn_in_pool(&self, class: ClassNo) -> Option<LogTime> {
        self.pools.next_leases.get(&self.pool_of(class)?)
    }

    /// Takes the turn for a new lease.
    pub(super) fn take_rate_turn(&mut self, class: ClassNo, now: LogTime) {
        if let Some((namespace, pool)) = self.pool_of(class)
            && let Some(limit) = self.pools.rates[&namespace].get_mut(&pool)
        {
            limit.last_lease = Some(turn_after(limit.last_lease, limit.rate, now));
            self.plan_next_lease(namespace, pool, now);
        }
    }

    /// Gives back the turn of a lease that has ended without starting a process.
    pub fn return_turn(&mut self, class: ClassNo, now: LogTime) {
        if let Some((namespace, pool)) = self.pool_of(class)
            && let Some(limit) = self.pools.rates[&namespace].get_mut(&pool)
            && let Some(last) = limit.last_lease
        {
            limit.last_lease = last.0.checked_sub(limit.rate.interval().0).map(LogTime);
            self.plan_next_lease(namespace, pool, now);
        }
    }

    /// The interval of the rate, if a trial of the class has to ask for its turn to start.
    pub fn start_spacing(&self, class: ClassNo) -> Option<Span> {
        let class = &self.classes[class];
        // The ranks of a step with `nodes` use the start barrier to wait for each other.
        if class.is_gang() {
            return None;
        }
        let rate = self.pools.rate(&class.namespace, class.pool.as_ref()?)?;
        Some(rate.interval())
    }

    /// Lets a live lease, whose trial is prepared, wait for its turn to start.
    pub fn await_start(&mut self, class: ClassNo, fence: Fence, now: LogTime) {
        if let Some((namespace, pool)) = self.pool_of(class)
            && let Some(usage) = self.pools.usage[&namespace].get_mut(&pool)
        {
            usage.at_barrier.insert(fence);
            self.pools.next_starts.set((namespace, pool), now);
        }
    }

    /// Blocks the pool until its next turn for a lease, or unblocks it if that turn is due.
    fn plan_next_lease(&mut self, namespace: Namespace, pool: PoolId, now: LogTime) {
        self.note_pool_change(&namespace, &pool);
        let limit = self.pools.rates[&namespace].get(&pool);
        match limit.map(|limit| turn_after(limit.last_lease, limit.rate, now)) {
            Some(at) if at > now => self.pools.next_leases.set((namespace, pool), at),
            _ => self.pools.next_leases.remove(&(namespace, pool)),
        }
    }
}

impl SchedulerState {
    /// Offers the turns that have come: to the classes of a pool, and to its prepared trials.
    pub(super) fn open_due_turns(&mut self, out: &mut ApplyOutput) {
        let now = self.time;
        while let Some((namespace, pool)) = self.placer.pools.next_leases.pop_due(now) {
            self.placer.note_pool_change(&namespace, &pool);
        }

        let pools = &mut self.placer.pools;
        while let Some((namespace, pool)) = pools.next_starts.pop_due(now) {
            while let Some(fence) = pools.next_to_start(&namespace, &pool, now)
                && let Some(lease) = self.leases.live(fence)
            {
                let notice = BarrierNotice {
                    fence,
                    barrier: Barrier::Start,
                    address: None,
                    checkpoint: None,
                };
                let worker = lease.worker;
                out.effects.push(Effect::PassBarrier { worker, notice });
            }
        }
    }
}
