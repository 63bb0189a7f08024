//! Bounds the memory of the listings and traces that the threads of one tenant have loaded.
//!
//! A loaded value carries a [`Charge`], which returns its memory to the budget when it is dropped.
//! The size of a tree is known only once it is loaded, so two large loads could each hold half of
//! the budget and deadlock. Therefore threads take turns to grow a large load.

use std::fmt;
use std::fs::File;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use dagmar_types::error::{Code, Error};

/// A load needs the turn to grow beyond this.
const SMALL_LOAD_BYTES_MAX: usize = 1 << 20;
/// How often a load that waits for memory calls `reclaim`.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

pub struct LoadBudget {
    bytes_max: usize,
    /// How long a load waits for memory that others hold.
    timeout: Duration,
    reclaim: Box<dyn Fn() + Send + Sync>,
    usage: Mutex<Usage>,
    released: Condvar,
}

#[derive(Default)]
struct Usage {
    bytes: usize,
    /// The thread that has the turn for large loads.
    large_loader: Option<ThreadId>,
}

impl LoadBudget {
    /// When the budget is full, a loading thread calls `reclaim`. It should drop cached values, so
    /// that their charges are released.
    pub fn new(
        bytes_max: usize,
        timeout: Duration,
        reclaim: impl Fn() + Send + Sync + 'static,
    ) -> Arc<LoadBudget> {
        Arc::new(LoadBudget {
            bytes_max,
            timeout,
            reclaim: Box::new(reclaim),
            usage: Mutex::default(),
            released: Condvar::new(),
        })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self, bytes: usize) {
        self.usage().bytes -= bytes;
        self.released.notify_all();
    }

    /// Waits until there is room for `bytes` and, with `needs_turn`, no other thread has the turn.
    fn wait_for(&self, bytes: usize, needs_turn: bool) -> Result<MutexGuard<'_, Usage>, Error> {
        let this_thread = thread::current().id();
        let is_full = |usage: &Usage| usage.bytes + bytes > self.bytes_max;
        let must_wait = |usage: &mut Usage| {
            let is_turn_taken = usage
                .large_loader
                .is_some_and(|loader| loader != this_thread);
            (needs_turn && is_turn_taken) || is_full(usage)
        };

        let deadline = Instant::now() + self.timeout;
        loop {
            // Release the lock before calling `reclaim`: each charge that it drops takes the lock.
            let must_reclaim = is_full(&self.usage());
            if must_reclaim {
                (self.reclaim)();
            }

            let (usage, wait) = self
                .released
                .wait_timeout_while(self.usage(), RECLAIM_INTERVAL.min(self.timeout), must_wait)
                .unwrap_or_else(PoisonError::into_inner);
            if !wait.timed_out() {
                return Ok(usage);
            }
            if Instant::now() >= deadline {
                return Err(self.limit_error(Code::Busy));
            }
        }
    }

    fn limit_error(&self, code: Code) -> Error {
        let message = format!(
            "the directory listings and traces of this namespace exceed the limit of {} MiB of \
             memory on a worker",
            self.bytes_max >> 20
        );
        Error::new(code, message).with_help("pass fewer files to each step, or archive them")
    }
}

/// Memory that stays reserved until the last clone is dropped. As a field of a record, it is neither
/// stored nor compared.
#[derive(Clone, Default)]
pub struct Charge {
    _reservation: Option<Arc<Reservation>>,
}

impl PartialEq for Charge {
    fn eq(&self, _: &Charge) -> bool {
        true
    }
}

impl Eq for Charge {}

impl fmt::Debug for Charge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Charge")
    }
}

impl Encode for Charge {
    fn encode<E: Encoder>(&self, _: &mut E) -> Result<(), EncodeError> {
        Ok(())
    }
}

impl<C> Decode<C> for Charge {
    fn decode<D: Decoder<Context = C>>(_: &mut D) -> Result<Charge, DecodeError> {
        Ok(Charge::default())
    }
}

bincode::impl_borrow_decode!(Charge);

struct Reservation {
    budget: Arc<LoadBudget>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

/// A load in progress. It must end on the thread on which it has started.
pub(crate) struct Load {
    reservation: Option<Reservation>,
    /// Set if this load took the turn. Loads on one thread can be nested, and an inner one then
    /// uses the turn of the outer one without owning it.
    turn: Option<Turn>,
}

struct Turn(Arc<LoadBudget>);

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.usage().large_loader = None;
        self.0.released.notify_all();
    }
}

impl Load {
    /// Without a budget, nothing is counted.
    pub fn start(budget: Option<&Arc<LoadBudget>>) -> Load {
        let reservation = budget.map(|budget| Reservation {
            budget: budget.clone(),
            bytes: 0,
        });
        Load {
            reservation,
            turn: None,
        }
    }

    /// Reserves a multiple of the size of a file that is about to be read.
    pub fn for_file(
        budget: Option<&Arc<LoadBudget>>,
        file: &File,
        copies: usize,
    ) -> Result<Charge, Error> {
        let mut load = Load::start(budget);
        // An error can be ignored here, because the caller gets it when it reads the file.
        if let Ok(metadata) = file.metadata() {
            load.grow((metadata.len() as usize).saturating_mul(copies))?;
        }
        Ok(load.finish())
    }

    /// Reserves more memory. The error is transient if it would fit once others have released theirs.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        let Some(Reservation {
            budget,
            bytes: reserved,
        }) = &mut self.reservation
        else {
            return Ok(());
        };

        let total = reserved.saturating_add(bytes);
        // This would not even fit into an unused budget, so there is no point in waiting.
        if total > budget.bytes_max {
            return Err(budget.limit_error(Code::Usage));
        }

        let needs_turn = total > SMALL_LOAD_BYTES_MAX;
        let mut usage = budget.wait_for(bytes, needs_turn)?;
        // After the wait, the turn is free or already ours, perhaps through an enclosing load.
        if needs_turn && usage.large_loader.is_none() {
            usage.large_loader = Some(thread::current().id());
            self.turn = Some(Turn(budget.clone()));
        }
        usage.bytes += bytes;
        *reserved = total;
        Ok(())
    }

    pub fn shrink_to(&mut self, bytes: usize) {
        if let Some(reservation) = &mut self.reservation {
            let excess = reservation.bytes.saturating_sub(bytes);
            reservation.bytes -= excess;
            reservation.budget.release(excess);
        }
    }

    pub fn finish(self) -> Charge {
        Charge {
            _reservation: self.reservation.map(Arc::new),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn charge(budget: &Arc<LoadBudget>, bytes: usize) -> Result<Charge, Code> {
        let mut load = Load::start(Some(budget));
        load.grow(bytes).map_err(|error| error.code)?;
        Ok(load.finish())
    }

    #[test]
    fn memory_is_held_until_the_last_clone_of_a_charge_is_dropped() {
        let budget = LoadBudget::new(10 * MIB, Duration::ZERO, || ());
        assert_eq!(charge(&budget, 11 * MIB).err(), Some(Code::Usage));

        let first = charge(&budget, 6 * MIB).unwrap();
        let clone = first.clone();
        drop(first);
        assert_eq!(charge(&budget, 6 * MIB).err(), Some(Code::Busy));

        drop(clone);
        assert!(charge(&budget, 10 * MIB).is_ok());
    }

    #[test]
    fn a_memo_is_dropped_only_when_its_memory_is_needed() {
        let memo = Arc::new(Mutex::new(None));
        let own_memo = memo.clone();
        let reclaim = move || *own_memo.lock().unwrap() = None;
        let budget = LoadBudget::new(10 * MIB, Duration::ZERO, reclaim);
        *memo.lock().unwrap() = charge(&budget, 6 * MIB).ok();

        assert!(charge(&budget, 4 * MIB).is_ok());
        assert!(memo.lock().unwrap().is_some());

        assert!(charge(&budget, 5 * MIB).is_ok());
        assert!(memo.lock().unwrap().is_none());
    }

    #[test]
    fn only_large_loads_of_other_threads_wait_for_the_turn() {
        let budget = LoadBudget::new(10 * MIB, Duration::ZERO, || ());
        let charge_elsewhere = |bytes| {
            thread::scope(|scope| scope.spawn(|| charge(&budget, bytes).err()).join().unwrap())
        };
        let mut large = Load::start(Some(&budget));
        large.grow(2 * MIB).unwrap();

        assert!(charge(&budget, 2 * MIB).is_ok());
        assert_eq!(charge_elsewhere(MIB), None);
        assert_eq!(charge_elsewhere(2 * MIB), Some(Code::Busy));

        let _loaded = large.finish();
        assert_eq!(charge_elsewhere(2 * MIB), None);
    }

    #[test]
    fn loads_that_do_not_fit_together_all_succeed() {
        let budget = LoadBudget::new(20 * MIB, Duration::from_secs(600), || ());
        let load_tree = || {
            let mut load = Load::start(Some(&budget));
            for _ in 0..12 {
                load.grow(MIB).unwrap();
                thread::yield_now();
            }
            load.finish()
        };

        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| drop(load_tree()));
            }
        });
    }
}
