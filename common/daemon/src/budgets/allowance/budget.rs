//! A shared memory budget, with limits that keep any one caller or group from taking all of it.
//!
//! A call reserves bytes against an [`Account`]: its holder (one caller) and its group (usually a
//! namespace). Of a budget of 320 MB, one reservation may take 120 MB, one holder 130 MB and one
//! group 160 MB. This is only bookkeeping: nothing is allocated here.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dagmar_types::collections::SortedMap;
use dagmar_types::member::MemberId;
use dagmar_types::namespace::Namespace;

/// A group may hold at most this many times the bytes that then remain free: of the last 100 MB, a
/// new group gets 80 MB. So the budget never runs out entirely, and small requests still find room.
const HELD_PER_FREE_MAX: usize = 4;

/// Callers that count together, because one person can create any number of them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    Namespace(Namespace),
    /// The lease and log streams of a fleet. None for workers that use the local token or a
    /// certificate of an external authority.
    Fleet(Option<MemberId>),
    Anonymous,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    Member(String),
    /// A named worker, or the local token (None). Both act for unrelated namespaces, so they have a
    /// separate limit in each group.
    Machine(Option<String>, Group),
    /// An anonymous caller.
    Address(Option<IpAddr>),
}

#[derive(Clone, Debug)]
pub struct Account {
    pub holder: Holder,
    pub group: Group,
}

pub struct MemoryBudget {
    capacity: usize,
    /// Reservations up to this size always succeed, so that ordinary calls neither wait nor lock.
    /// The quotas on calls bound their sum.
    uncounted_bytes: usize,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Ledger {
    total: usize,
    groups: SortedMap<Group, usize>,
    holders: SortedMap<Holder, usize>,
}

impl MemoryBudget {
    pub fn new(capacity: usize, uncounted_bytes: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget {
            capacity,
            uncounted_bytes,
            ledger: Mutex::default(),
        })
    }

    /// The largest reservation: 3/8 of the budget. That still fits, within [`HELD_PER_FREE_MAX`],
    /// while another group holds its full half.
    pub fn reservation_max(&self) -> usize {
        self.capacity.div_ceil(8) * 3
    }

    /// 13/32 of the budget. This is more than one reservation (12/32), so that the holder can make
    /// other calls, and less than a group's limit (16/32), so that others in its group can too.
    fn holder_max(&self) -> usize {
        self.capacity / 32 * 13
    }

    fn group_max(&self) -> usize {
        self.capacity / 2
    }

    fn has_room(&self, ledger: &Ledger, account: &Account, bytes: usize) -> bool {
        let by_holder = ledger.holders.get(&account.holder).unwrap_or(&0) + bytes;
        let by_group = ledger.groups.get(&account.group).unwrap_or(&0) + bytes;
        let free = self.capacity.saturating_sub(ledger.total + bytes);
        by_holder <= self.holder_max()
            && by_group <= self.group_max()
            && by_group <= free.saturating_mul(HELD_PER_FREE_MAX)
    }
}

/// A part of a budget, until this is dropped. It starts empty.
pub struct Reservation {
    budget: Arc<MemoryBudget>,
    account: Account,
    /// The bytes that the ledger has for this reservation. Lock this before the ledger.
    counted: Mutex<usize>,
}

impl Reservation {
    pub fn new(budget: &Arc<MemoryBudget>, account: Account) -> Reservation {
        Reservation {
            budget: budget.clone(),
            account,
            counted: Mutex::new(0),
        }
    }

    pub fn bytes_max(&self) -> usize {
        self.budget.reservation_max()
    }

    pub fn is_empty(&self) -> bool {
        *lock(&self.counted) == 0
    }

    /// Grows to at least this size. False if there is no room now.
    #[must_use]
    pub fn try_grow_to(&self, bytes: usize) -> bool {
        let mut counted = lock(&self.counted);
        if bytes <= self.budget.uncounted_bytes.max(*counted) {
            return true;
        }

        let added = bytes - *counted;
        let mut ledger = lock(&self.budget.ledger);
        if !self.budget.has_room(&ledger, &self.account, added) {
            return false;
        }

        ledger.total += added;
        *ledger.groups.entry(self.account.group.clone()).or_default() += added;
        *ledger
            .holders
            .entry(self.account.holder.clone())
            .or_default() += added;
        *counted = bytes;
        true
    }

    /// Moves all that this holds to a new reservation.
    pub fn take(&self) -> Reservation {
        let counted = Mutex::new(std::mem::take(&mut *lock(&self.counted)));
        Reservation {
            budget: self.budget.clone(),
            account: self.account.clone(),
            counted,
        }
    }

    /// Shrinks to at most this size.
    pub fn shrink_to(&self, bytes: usize) {
        let mut counted = lock(&self.counted);
        if bytes >= *counted {
            return;
        }

        let removed = *counted - bytes;
        let mut ledger = lock(&self.budget.ledger);
        ledger.total -= removed;
        subtract(&mut ledger.groups, &self.account.group, removed);
        subtract(&mut ledger.holders, &self.account.holder, removed);
        *counted = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

fn subtract<K: Ord>(sums: &mut SortedMap<K, usize>, key: &K, bytes: usize) {
    if let Some(sum) = sums.get_mut(key) {
        *sum -= bytes;
        if *sum == 0 {
            sums.remove(key);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: usize = 1 << 20;
    const UNIT: usize = 16;

    fn reserve(
        budget: &Arc<MemoryBudget>,
        member: &str,
        namespace: &str,
        bytes: usize,
    ) -> Option<Reservation> {
        let holder = Holder::Member(member.to_owned());
        let group = Group::Namespace(namespace.parse().unwrap());
        let reservation = Reservation::new(budget, Account { holder, group });
        reservation.try_grow_to(bytes).then_some(reservation)
    }

    fn exhaust(budget: &Arc<MemoryBudget>, member: &str, namespace: &str) -> Reservation {
        let reservation = reserve(budget, member, namespace, 0).unwrap();
        let mut bytes = UNIT;
        while reservation.try_grow_to(bytes) {
            bytes += UNIT;
        }
        reservation
    }

    #[test]
    fn a_caller_leaves_room_in_each_of_its_namespaces() {
        let budget = MemoryBudget::new(CAPACITY, 0);
        let _held = exhaust(&budget, "eve", "red");

        assert!(reserve(&budget, "eve", "blue", UNIT).is_none());
        assert!(reserve(&budget, "anna", "red", CAPACITY / 16).is_some());
    }

    #[test]
    fn a_namespace_leaves_room_for_the_largest_request_of_another() {
        let budget = MemoryBudget::new(CAPACITY, 0);
        let held = ["eve", "eve2", "eve3"].map(|member| exhaust(&budget, member, "red"));

        assert!(reserve(&budget, "eve4", "red", UNIT).is_none());
        assert!(reserve(&budget, "anna", "blue", budget.reservation_max()).is_some());

        drop(held);
        let ledger = lock(&budget.ledger);
        assert!(ledger.total == 0 && ledger.groups.is_empty() && ledger.holders.is_empty());
    }

    #[test]
    fn what_is_taken_from_a_reservation_stays_reserved() {
        let budget = MemoryBudget::new(CAPACITY, 0);
        let taken = exhaust(&budget, "eve", "red").take();
        assert!(reserve(&budget, "eve", "red", UNIT).is_none());

        drop(taken);
        assert!(reserve(&budget, "eve", "red", UNIT).is_some());
    }

    #[test]
    fn several_namespaces_leave_room_for_small_requests() {
        let budget = MemoryBudget::new(CAPACITY, 0);
        let _held = ["a", "b", "c", "d", "e"].map(|name| exhaust(&budget, name, name));

        assert!(lock(&budget.ledger).total < CAPACITY);
        assert!(reserve(&budget, "anna", "blue", CAPACITY / 1_000).is_some());
    }
}
