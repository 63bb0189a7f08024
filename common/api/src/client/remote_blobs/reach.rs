//! Decides whether this host uses presigned URLs, or lets the coordinator carry its bytes.
//!
//! A failed request does not say whether the store is down, or only out of this host's reach. The
//! difference matters: during an outage, relaying would only move the load to the coordinators. So
//! after a failure, both the coordinator and this host probe the store by reading its ID.
//!
//! If only the coordinator succeeds, this host sends and receives blobs through the coordinator for
//! a minute, and then probes again.

use std::time::{Duration, Instant};

use dagmar_types::error::Error;
use tokio::sync::Mutex;

/// How long the coordinator carries the bytes before this host tries URLs again.
const VIA_COORDINATOR_TIME: Duration = Duration::from_secs(60);
/// If this many probes in a row succeed and no transfer does, something on the way lets only small
/// requests through.
const FRUITLESS_PROBES_MAX: u32 = 3;

/// Tracks whether this host reaches the store directly, for either uploads or downloads.
#[derive(Default)]
pub(super) struct Reach(Mutex<State>);

#[derive(Default)]
struct State {
    route: Route,
    /// When the last probe ended.
    probed_at: Option<Instant>,
    /// The successful probes since the last successful transfer.
    fruitless_probes: u32,
}

#[derive(Default)]
enum Route {
    #[default]
    Unknown,
    Direct,
    ViaCoordinator {
        until: Instant,
    },
    /// The coordinator could not use the store either.
    Outage(Error),
}

impl Reach {
    /// Whether the next request should go to a URL. `probe` is awaited only if that is not known.
    /// It returns whether this host reaches the store, and fails if the coordinator does not.
    pub async fn is_direct(
        &self,
        probe: impl Future<Output = Result<bool, Error>>,
    ) -> Result<bool, Error> {
        let asked_at = Instant::now();
        // The lock is held during a probe, whose result then serves all who have waited for it.
        let mut state = self.0.lock().await;
        match &state.route {
            Route::Direct => return Ok(true),
            Route::ViaCoordinator { until } if asked_at < *until => return Ok(false),
            Route::Outage(error) if state.probed_at > Some(asked_at) => return Err(error.clone()),
            _ => {}
        }

        let probed;
        if let Route::ViaCoordinator { until } = &mut state.route {
            // This probe will probably time out again, so the others keep using the coordinator
            // meanwhile.
            *until = asked_at + VIA_COORDINATOR_TIME;
            drop(state);
            probed = probe.await;
            state = self.0.lock().await;
        } else {
            probed = probe.await;
        }

        state.probed_at = Some(Instant::now());
        let earlier_probes = std::mem::take(&mut state.fruitless_probes);
        match probed {
            Ok(true) if earlier_probes < FRUITLESS_PROBES_MAX => {
                state.fruitless_probes = earlier_probes + 1;
                state.route = Route::Direct;
                Ok(true)
            }
            Ok(_) => {
                tracing::info!("presigned URLs do not work here; the coordinator streams files");
                let until = Instant::now() + VIA_COORDINATOR_TIME;
                state.route = Route::ViaCoordinator { until };
                Ok(false)
            }
            Err(error) => {
                state.route = Route::Outage(error.clone());
                Err(error)
            }
        }
    }

    pub async fn record_success(&self) {
        self.0.lock().await.fruitless_probes = 0;
    }

    pub async fn record_failure(&self, started_at: Instant) {
        let mut state = self.0.lock().await;
        // Requests that run side by side fail together, and need only one probe.
        if state.probed_at <= Some(started_at) {
            state.route = Route::Unknown;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use dagmar_types::error::Code;

    use super::*;

    #[test]
    fn only_failures_that_the_coordinator_does_not_share_route_through_it() {
        crate::client::runtime().unwrap().block_on(async {
            let reach = Reach::default();
            for _ in 0..2 * FRUITLESS_PROBES_MAX {
                assert_eq!(reach.is_direct(ready(Ok(true))).await, Ok(true));
                reach.record_failure(Instant::now()).await;
                let outage = Error::new(Code::StoreUnavailable, "down");
                assert!(reach.is_direct(ready(Err(outage))).await.is_err());
            }

            for _ in 0..FRUITLESS_PROBES_MAX {
                assert_eq!(reach.is_direct(ready(Ok(true))).await, Ok(true));
                reach.record_failure(Instant::now()).await;
            }
            assert_eq!(reach.is_direct(ready(Ok(true))).await, Ok(false));
        });
    }
}
