//! Frees the thread of an API call whose caller has gone away.
//!
//! A thread cannot be cancelled like a future. Without this, each call that times out behind a lock
//! would keep its thread, and later do work that nobody wants. A call gives up only while it waits
//! for a lock, so a change that it has proposed still completes.

use std::time::Duration;

use dagmar_types::error::{Code, Error};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// Nothing is ever sent. The channel closes when the caller goes away.
    static CURRENT: Option<watch::Receiver<()>>;
}

/// Held by the future that the server drops when the caller goes away.
#[derive(Default)]
pub struct WaitingCaller(watch::Sender<()>);

impl WaitingCaller {
    /// Runs a handler, which counts as abandoned once `self` is dropped.
    pub fn scope<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(Some(self.0.subscribe()), handler)
    }

    /// Lets work that moves to another task stay in the current scope.
    pub fn inherit_in_task<F: Future>(work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(current(), work)
    }

    /// Lets work that moves to another thread stay in the current scope.
    pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let caller = current();
        move || CURRENT.sync_scope(caller, work)
    }
}

fn current() -> Option<watch::Receiver<()>> {
    CURRENT.try_with(Option::clone).ok().flatten()
}

/// Waits for a lock until the current call is abandoned. Outside a call, this cannot fail.
pub fn lock_unless_abandoned<T>(mutex: &Mutex<T>) -> Result<MutexGuard<'_, T>, Error> {
    let Some(caller) = current() else {
        return Ok(mutex.lock());
    };
    loop {
        if let Some(guard) = mutex.try_lock_for(POLL_INTERVAL) {
            return Ok(guard);
        }
        if caller.has_changed().is_err() {
            return Err(abandoned_error());
        }
    }
}

/// Completes once the current call is abandoned, and never outside a call.
pub async fn wait_until_abandoned() -> Error {
    let Some(mut caller) = current() else {
        return std::future::pending().await;
    };
    while caller.changed().await.is_ok() {}
    abandoned_error()
}

fn abandoned_error() -> Error {
    Error::new(
        Code::Busy,
        "the caller went away while its request was waiting",
    )
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::task::{Context, Poll, Waker};
    use std::thread::JoinHandle;

    use super::*;

    /// Takes the lock on another thread, as the blocking work of a handler would.
    fn spawn_locker(caller: &WaitingCaller, mutex: &Arc<Mutex<()>>) -> JoinHandle<bool> {
        let mutex = mutex.clone();
        let handler = caller.scope(async move {
            let work = move || lock_unless_abandoned(&mutex).is_ok();
            std::thread::spawn(WaitingCaller::inherit(work))
        });
        match pin!(handler).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(thread) => thread,
            Poll::Pending => unreachable!("the handler awaits nothing"),
        }
    }

    #[test]
    fn only_an_abandoned_call_stops_waiting_for_a_lock() {
        let mutex = Arc::new(Mutex::new(()));
        let guard = mutex.lock();
        let patient_caller = WaitingCaller::default();
        let patient = spawn_locker(&patient_caller, &mutex);
        let abandoned = spawn_locker(&WaitingCaller::default(), &mutex);
        assert!(!abandoned.join().unwrap());

        drop(guard);
        assert!(patient.join().unwrap());
    }
}
