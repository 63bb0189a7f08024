//! A semaphore that is fair between namespaces: waiting namespaces get their turns round-robin.
//!
//! With a capacity of 1, if `a` queues three jobs and then `b` one, the order is `a b a a`.

use std::collections::VecDeque;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Mutex, MutexGuard, PoisonError};

use dagmar_types::namespace::Namespace;

/// A namespace has at most one turn at a time, and then goes to the end of the queue. So it delays
/// another namespace by at most one turn, however many of its threads are waiting.
pub struct Turns {
    capacity: usize,
    queue: Mutex<Queue>,
}

struct Queue {
    /// The namespaces that have a turn now.
    holders: Vec<Namespace>,
    /// In the order of their next turns.
    waiting: VecDeque<Waiters>,
}

/// The threads of one namespace that wait; at least one.
struct Waiters {
    namespace: Namespace,
    /// Each thread blocks on its channel until a message grants it a turn.
    threads: VecDeque<SyncSender<()>>,
}

/// Dropping it ends the turn.
#[must_use]
pub struct Turn<'a> {
    turns: &'a Turns,
    namespace: Namespace,
}

impl Turns {
    pub const fn new(capacity: usize) -> Self {
        let queue = Queue {
            holders: Vec::new(),
            waiting: VecDeque::new(),
        };
        Turns {
            capacity,
            queue: Mutex::new(queue),
        }
    }

    /// Waits for a turn. A thread that already has one here would wait for ever.
    pub fn wait(&self, namespace: &Namespace) -> Turn<'_> {
        self.enqueue_and_wait(self.lock(), namespace)
    }

    /// Like [`wait`](Self::wait), unless `waiting_max` threads of the namespace are waiting.
    pub fn wait_unless_crowded(
        &self,
        namespace: &Namespace,
        waiting_max: usize,
    ) -> Option<Turn<'_>> {
        let queue = self.lock();
        let own = queue
            .waiting
            .iter()
            .find(|waiters| waiters.namespace == *namespace);
        if own.is_some_and(|waiters| waiters.threads.len() >= waiting_max) {
            return None;
        }
        Some(self.enqueue_and_wait(queue, namespace))
    }

    fn enqueue_and_wait(
        &self,
        mut queue: MutexGuard<'_, Queue>,
        namespace: &Namespace,
    ) -> Turn<'_> {
        let (sender, granted) = sync_channel(1);
        queue.push(namespace, sender);
        queue.grant(self.capacity);
        drop(queue);

        granted
            .recv()
            .expect("a thread leaves the queue only with a turn");
        Turn {
            turns: self,
            namespace: namespace.clone(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queue = self.turns.lock();
        queue.release(&self.namespace);
        queue.grant(self.turns.capacity);
    }
}

impl Queue {
    fn push(&mut self, namespace: &Namespace, thread: SyncSender<()>) {
        match self
            .waiting
            .iter_mut()
            .find(|waiters| waiters.namespace == *namespace)
        {
            Some(waiters) => waiters.threads.push_back(thread),
            None => {
                let namespace = namespace.clone();
                self.waiting.push_back(Waiters {
                    namespace,
                    threads: [thread].into(),
                });
            }
        }
    }

    /// Ends the turn of a namespace, and moves its waiting threads to the end of the queue.
    fn release(&mut self, namespace: &Namespace) {
        self.holders.retain(|holder| holder != namespace);
        let own = self
            .waiting
            .iter()
            .position(|waiters| waiters.namespace == *namespace);
        if let Some(waiters) = own.and_then(|index| self.waiting.remove(index)) {
            self.waiting.push_back(waiters);
        }
    }

    fn grant(&mut self, capacity: usize) {
        for waiters in &mut self.waiting {
            if self.holders.len() >= capacity || self.holders.contains(&waiters.namespace) {
                continue;
            }
            if let Some(thread) = waiters.threads.pop_front()
                && thread.send(()).is_ok()
            {
                self.holders.push(waiters.namespace.clone());
            }
        }
        self.waiting.retain(|waiters| !waiters.threads.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The namespaces that have a turn, after all have arrived and after each end of the oldest turn.
    fn holders_over_time(capacity: usize, arrivals: &str) -> Vec<String> {
        let mut queue = Queue {
            holders: Vec::new(),
            waiting: VecDeque::new(),
        };
        let (sender, _granted) = sync_channel(arrivals.len());
        for name in arrivals.split(' ') {
            queue.push(&Namespace::parse(name).unwrap(), sender.clone());
            queue.grant(capacity);
        }

        let mut history = Vec::new();
        while let Some(oldest) = queue.holders.first().cloned() {
            history.push(queue.holders.iter().map(Namespace::as_str).collect());
            queue.release(&oldest);
            queue.grant(capacity);
        }
        history
    }

    #[test]
    fn a_namespace_with_many_threads_delays_another_by_one_turn() {
        assert_eq!(
            holders_over_time(1, "a a a a b c b"),
            ["a", "b", "c", "a", "b", "a", "a"]
        );
        assert_eq!(
            holders_over_time(2, "a a a b c"),
            ["ab", "bc", "ca", "a", "a"]
        );
    }

    #[test]
    fn only_the_crowded_namespace_is_refused() {
        let turns = Turns::new(2);
        let crowded = Namespace::parse("crowded").unwrap();
        let _turn = turns.wait(&crowded);
        turns.lock().push(&crowded, sync_channel(1).0);
        assert!(turns.wait_unless_crowded(&crowded, 1).is_none());
        assert!(turns.wait_unless_crowded(&Namespace::DEFAULT, 1).is_some());
    }
}
