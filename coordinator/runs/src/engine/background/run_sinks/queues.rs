//! The queues through which the coordinator calls outside systems, such as webhooks and MLflow.
//!
//! A [`Delivery`] is a closure that makes one attempt, and is retried with a backoff if it fails.
//! Each destination has a bounded queue and a thread, so that an unresponsive one delays only
//! itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_daemon::panics;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use parking_lot::Mutex;
use tracing::Span;

/// The backoff schedule.
const BACKOFFS: [Duration; 5] = [
    Duration::from_secs(1),
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3600),
];
/// The longest backoff of a delivery that has no attempt limit.
const ENDLESS_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The queue capacity per destination. Further deliveries are dropped with a warning.
const QUEUE_CAPACITY: usize = 10_000;
/// With this many queues, further URLs of runs share one for each host. Submitters can invent any
/// number of URLs, but the allow-list limits their hosts.
const QUEUES_MAX: usize = 64;

/// The queues that have work. A queue and its thread end when it is empty.
#[derive(Clone, Default)]
pub struct DeliveryQueues(Arc<Mutex<HashMap<String, Queue>>>);

struct Queue {
    sender: Sender<Delivery>,
    /// Deliveries that are new, in progress, or due for another attempt.
    pending: usize,
}

/// The queue of a destination. The names can contain secrets.
pub struct QueueKey {
    pub(crate) dedicated: String,
    /// The queue to use if there are too many; None if the destination always gets its own.
    pub(crate) shared: Option<String>,
}

/// One attempt at a delivery. Each client that it uses has a deadline.
pub type DeliveryFn = Box<dyn Fn() -> Result<(), Error> + Send>;

pub struct Delivery {
    /// The span in which it was created. The thread of a queue serves many runs.
    span: Span,
    attempt: DeliveryFn,
    failures: usize,
    is_endless: bool,
}

impl DeliveryQueues {
    pub fn push(&self, key: QueueKey, delivery: Delivery) {
        let mut by_name = self.0.lock();
        let is_at_limit = by_name.len() >= QUEUES_MAX && !by_name.contains_key(&key.dedicated);
        let name = match key.shared {
            Some(shared) if is_at_limit => shared,
            _ => key.dedicated,
        };
        if !by_name.contains_key(&name) {
            let (sender, deliveries) = unbounded();
            let queues = self.clone();
            let queue_name = name.clone();
            let work = move || queues.serve(&queue_name, &deliveries);
            if let Err(error) = std::thread::Builder::new()
                .name("delivery".to_owned())
                .spawn(work)
            {
                tracing::warn!(%error, "not delivered: cannot start a thread");
                return;
            }
            by_name.insert(name.clone(), Queue { sender, pending: 0 });
        }

        let Some(queue) = by_name
            .get_mut(&name)
            .filter(|queue| queue.pending < QUEUE_CAPACITY)
        else {
            tracing::warn!(
                "not delivered: the queue for this destination is full ({QUEUE_CAPACITY} entries)"
            );
            return;
        };

        queue.pending += 1;
        // The thread ends only after it has removed its queue.
        let _ = queue.sender.send(delivery);
    }

    fn serve(&self, name: &str, receiver: &Receiver<Delivery>) {
        let mut retries = SortedMap::<(Instant, u64), Delivery>::new();
        // The sequence number keeps apart retries that are due at the same instant.
        for sequence in 0.. {
            let received = match retries.first_key_value() {
                Some(((due, _), _)) => receiver.recv_deadline(*due).ok(),
                None => receiver.recv().ok(),
            };
            let next = received.or_else(|| retries.pop_first().map(|(_, delivery)| delivery));
            let Some(mut delivery) = next else { return };
            match delivery.attempt() {
                Some(backoff) => {
                    retries.insert((Instant::now() + backoff, sequence), delivery);
                }
                None => self.finish(name),
            }
        }
    }

    /// Removing the queue disconnects its thread.
    fn finish(&self, name: &str) {
        let mut by_name = self.0.lock();
        let Some(queue) = by_name.get_mut(name) else {
            return;
        };
        queue.pending -= 1;
        if queue.pending == 0 {
            by_name.remove(name);
        }
    }
}

impl Delivery {
    pub fn new(attempt: DeliveryFn) -> Delivery {
        Delivery {
            span: Span::current(),
            attempt,
            failures: 0,
            is_endless: false,
        }
    }

    /// A delivery without an attempt limit: `attempt` gives up by returning `Ok`.
    pub fn until_done(attempt: DeliveryFn) -> Delivery {
        Delivery {
            is_endless: true,
            ..Delivery::new(attempt)
        }
    }

    /// Returns the delay before the next attempt, if there is to be one.
    fn attempt(&mut self) -> Option<Duration> {
        let _span = self.span.enter();
        let error = match panics::isolate(&self.attempt) {
            Ok(result) => result.err()?,
            Err(panicked) => {
                tracing::error!("not delivered: {panicked}");
                return None;
            }
        };

        let mut backoff = BACKOFFS.get(self.failures).copied();
        if self.is_endless {
            backoff = Some(backoff.unwrap_or(Duration::MAX).min(ENDLESS_BACKOFF_MAX));
        }
        self.failures += 1;
        match backoff {
            Some(backoff) => tracing::warn!("{error}; next attempt in {} s", backoff.as_secs()),
            None => tracing::warn!("not delivered: {error}"),
        }
        backoff
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(
        queues: &DeliveryQueues,
        (name, host): (&str, Option<&str>),
        work: impl Fn() + Send + 'static,
    ) {
        let key = QueueKey {
            dedicated: name.to_owned(),
            shared: host.map(str::to_owned),
        };
        let attempt = move || {
            work();
            Ok(())
        };
        queues.push(key, Delivery::new(Box::new(attempt)));
    }

    #[test]
    fn a_panic_fails_one_delivery() {
        let queues = DeliveryQueues::default();
        let (done, result) = unbounded();
        push(&queues, ("a", None), || panic!("a bug"));
        push(&queues, ("a", None), move || done.send(()).unwrap());
        result.recv().unwrap();
    }

    #[test]
    fn unresponsive_destinations_use_bounded_resources_and_delay_no_other() {
        let queues = DeliveryQueues::default();
        let (_release, blocked) = unbounded::<()>();
        for number in 0..QUEUES_MAX + QUEUE_CAPACITY + 5 {
            let blocked = blocked.clone();
            push(
                &queues,
                (&format!("url {number}"), Some("host")),
                move || {
                    let _ = blocked.recv();
                },
            );
        }

        assert_eq!(queues.0.lock().len(), QUEUES_MAX + 1);
        assert_eq!(queues.0.lock()["host"].pending, QUEUE_CAPACITY);
        for key in [("operator", None), ("other url", Some("other host"))] {
            let (done, result) = unbounded();
            push(&queues, key, move || done.send(()).unwrap());
            result.recv().unwrap();
        }
    }
}
