//! Limits the memory taken by the outputs of ended steps that have not been stored yet.
//!
//! Steps can end faster than their outputs are stored. While the backlog is full, the listener
//! thread reads no further exits from the supervisor, so their outputs stay in their files.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex};

use dagmar_environment::host::limits::UNPUBLISHED_BYTES_MAX;
use dagmar_supervisor::sync::lock;
use dagmar_types::ids::Fence;

#[derive(Default)]
pub(super) struct Backlog {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    by_trial: HashMap<Fence, usize>,
    bytes: usize,
    is_closed: bool,
}

/// Closes a backlog when dropped.
pub(super) struct BacklogGuard(pub Arc<Backlog>);

impl State {
    fn is_full(&self) -> bool {
        self.bytes > UNPUBLISHED_BYTES_MAX && !self.is_closed
    }
}

impl Backlog {
    pub fn add(&self, fence: Fence, bytes: usize) {
        let mut state = lock(&self.state);
        *state.by_trial.entry(fence).or_default() += bytes;
        state.bytes += bytes;
    }

    pub fn remove(&self, fence: Fence) {
        let mut state = lock(&self.state);
        if let Some(bytes) = state.by_trial.remove(&fence) {
            state.bytes -= bytes;
            self.changed.notify_one();
        }
    }

    pub fn is_full(&self) -> bool {
        lock(&self.state).is_full()
    }

    pub fn wait_for_room(&self) {
        drop(
            self.changed
                .wait_while(lock(&self.state), |state| state.is_full()),
        );
    }

    /// Lets the listener read to the end, because nothing will be published any more.
    pub fn close(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_one();
    }
}

impl Drop for BacklogGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_backlog_has_room_after_a_trial_is_published_or_at_the_end() {
        let backlog = Arc::new(Backlog::default());
        backlog.add(Fence(1), UNPUBLISHED_BYTES_MAX);
        backlog.add(Fence(2), 1);
        assert!(backlog.is_full());

        std::thread::scope(|scope| {
            scope.spawn(|| backlog.wait_for_room());
            backlog.remove(Fence(2));
        });

        backlog.add(Fence(3), 1);
        std::thread::scope(|scope| {
            scope.spawn(|| backlog.wait_for_room());
            drop(BacklogGuard(backlog.clone()));
        });
    }
}
