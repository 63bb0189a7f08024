//! A bounded queue and a thread per destination, so that an unresponsive one delays only itself.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_daemon::panics;

/// The backoff schedule.
const PAUSES: [Duration; 5] = [
    Duration::from_secs(1),
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3600),
];
/// The queue capacity per destination. Further deliveries are dropped with a warning.
const WAITING_MAX: usize = 10_000;
/// With this many queues, further URLs of runs share one for each host. Submitters can invent any
/// number of URLs, but the allow-list limits their hosts.
const QUEUES_MAX: usize = 64;

/// The queues that have work. A queue and its thread end when it is empty.
#[derive(Clone, Default)]
pub struct Queues(Arc<Mutex<HashMap<String, Queue>>>);

struct Queue {
    new: Sender<Delivery>,
    /// Deliveries that are new, in progress, or due for another attempt.
    waiting: usize,
}

/// The queue of a destination. The names can contain secrets.
pub struct Address {
    pub queue: String,
    /// The queue to use if there are too many; None if the destination always gets its own.
    pub shared: Option<String>,
}

/// One attempt at a delivery. Each client that it uses has a deadline.
pub type Attempt = Box<dyn Fn() -> Result<(), Error> + Send>;

pub struct Delivery {
    run: Option<RunId>,
    attempt: Attempt,
    failures: usize,
}

impl Queues {
    pub fn push(&self, address: Address, delivery: Delivery) {
        let run = delivery.run.clone();
        let run = run.as_ref().map(RunId::as_str);
        let mut all = self.lock();
        let is_crowded = all.len() >= QUEUES_MAX && !all.contains_key(&address.queue);
        let name = address.shared.filter(|_| is_crowded).unwrap_or(address.queue);
        if !all.contains_key(&name) {
            let (new, deliveries) = unbounded();
            let (queues, own) = (self.clone(), name.clone());
            let work = move || queues.serve(&own, &deliveries);
            if let Err(error) = std::thread::Builder::new().name("delivery".to_owned()).spawn(work)
            {
                tracing::warn!(run, %error, "not delivered: a thread cannot be started");
                return;
            }
            all.insert(name.clone(), Queue { new, waiting: 0 });
        }
        let Some(queue) = all.get_mut(&name).filter(|queue| queue.waiting < WAITING_MAX) else {
            tracing::warn!(run, "not delivered: {WAITING_MAX} others wait for its destination");
            return;
        };
        queue.waiting += 1;
        // The thread ends only after it has removed its queue.
        let _ = queue.new.send(delivery);
    }

    fn serve(&self, name: &str, new: &Receiver<Delivery>) {
        let mut retries = BTreeMap::<(Instant, u64), Delivery>::new();
        for turn in 0.. {
            let next = match retries.first_key_value() {
                Some(((due, _), _)) => new.recv_deadline(*due).ok(),
                None => new.recv().ok(),
            };
            let next = next.or_else(|| retries.pop_first().map(|(_, delivery)| delivery));
            let Some(mut delivery) = next else { return };
            match delivery.attempt() {
                Some(pause) => drop(retries.insert((Instant::now() + pause, turn), delivery)),
                None => self.finish(name),
            }
        }
    }

    /// Removing the queue disconnects its thread.
    fn finish(&self, name: &str) {
        let mut all = self.lock();
        let Some(queue) = all.get_mut(name) else { return };
        queue.waiting -= 1;
        if queue.waiting == 0 {
            all.remove(name);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Delivery {
    pub fn new(run: Option<RunId>, attempt: Attempt) -> Delivery {
        Delivery { run, attempt, failures: 0 }
    }

    /// Returns the pause before the next attempt, if there is to be one.
    fn attempt(&mut self) -> Option<Duration> {
        let run = self.run.as_ref().map(RunId::as_str);
        let error = match panics::isolate(&self.attempt) {
            Ok(result) => result.err()?,
            Err(panicked) => {
                tracing::error!(run, "not delivered: {panicked}");
                return None;
            }
        };
        let pause = PAUSES.get(self.failures).copied();
        self.failures += 1;
        match pause {
            Some(pause) => tracing::warn!(run, "{error}; next attempt in {} s", pause.as_secs()),
            None => tracing::warn!(run, "not delivered: {error}"),
        }
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queues: &Queues, (name, host): (&str, Option<&str>), work: impl Fn() + Send + 'static) {
        let address = Address { queue: name.to_owned(), shared: host.map(str::to_owned) };
        let attempt = move || {
            work();
            Ok(())
        };
        queues.push(address, Delivery::new(None, Box::new(attempt)));
    }

    #[test]
    fn a_panic_fails_one_delivery() {
        let (queues, (done, result)) = (Queues::default(), unbounded());
        push(&queues, ("a", None), || panic!("a bug"));
        push(&queues, ("a", None), move || done.send(()).unwrap());
        result.recv().unwrap();
    }

    #[test]
    fn unresponsive_destinations_use_bounded_resources_and_delay_no_other() {
        let (queues, (_release, silence)) = (Queues::default(), unbounded::<()>());
        for number in 0..QUEUES_MAX + WAITING_MAX + 5 {
            let silence = silence.clone();
            push(&queues, (&format!("url {number}"), Some("host")), move || _ = silence.recv());
        }
        assert_eq!(queues.lock().len(), QUEUES_MAX + 1);
        assert_eq!(queues.lock()["host"].waiting, WAITING_MAX);
        for address in [("operator", None), ("other url", Some("other host"))] {
            let (done, result) = unbounded();
            push(&queues, address, move || done.send(()).unwrap());
            result.recv().unwrap();
        }
    }
}
