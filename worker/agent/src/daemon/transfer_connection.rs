//! The connection on which a tenant transfers files, which closes when it is idle.
//!
//! A tenant is the part of the worker that runs one namespace. Its transfers have a connection of
//! their own, so that they do not delay lease messages. If these stayed open, the leader would need
//! a descriptor for each namespace on each worker.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use dagmar_api::client::connection::{self, Address, AddressList, Connection, Credentials};
use dagmar_daemon::tasks;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::Error;

const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct TransferConnection {
    endpoints: AddressList,
    credentials: Credentials,
    /// The connection is kept alive only by its users, and by the task in [`keep_until_idle`].
    current: Mutex<Weak<OpenConnection>>,
    /// Held while connecting, so that steps that start together share one connection. It contains
    /// the last failure, which they share too.
    connecting: tokio::sync::Mutex<Option<ConnectFailure>>,
}

pub struct OpenConnection {
    pub(crate) connection: Connection,
    address: Address,
    last_used_at: Mutex<Instant>,
}

struct ConnectFailure {
    error: Error,
    at: Instant,
}

impl TransferConnection {
    pub fn new(endpoints: AddressList, credentials: Credentials) -> TransferConnection {
        TransferConnection {
            endpoints,
            credentials,
            current: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the connection if it is still open, and leads to the right coordinator.
    pub fn reuse(&self) -> Option<Arc<OpenConnection>> {
        let open = lock(&self.current).upgrade()?;
        // The lease stream makes the leader the first address.
        if open.address != self.endpoints.first() {
            return None;
        }
        *lock(&open.last_used_at) = Instant::now();
        Some(open)
    }

    /// Stops reusing a connection, unless another thread has replaced it already.
    pub fn discard(&self, broken: &Arc<OpenConnection>) {
        let mut current = lock(&self.current);
        if current.ptr_eq(&Arc::downgrade(broken)) {
            *current = Weak::new();
        }
    }

    pub async fn connect(&self) -> Result<Arc<OpenConnection>, Error> {
        let asked_at = Instant::now();
        let mut last_failure = self.connecting.lock().await;
        // Another thread may have tried while this one waited for the lock.
        if let Some(open) = self.reuse() {
            return Ok(open);
        }
        if let Some(failure) = &*last_failure
            && failure.at > asked_at
        {
            return Err(failure.error.clone());
        }

        let connected = connection::connect(&self.endpoints, &self.credentials).await;
        *last_failure = connected.as_ref().err().map(|error| ConnectFailure {
            error: error.clone(),
            at: Instant::now(),
        });
        let open = Arc::new(OpenConnection {
            connection: connected?,
            address: self.endpoints.first(),
            last_used_at: Mutex::new(Instant::now()),
        });
        *lock(&self.current) = Arc::downgrade(&open);
        tasks::spawn(keep_until_idle(open.clone()));
        Ok(open)
    }
}

async fn keep_until_idle(open: Arc<OpenConnection>) {
    let mut remaining = IDLE_TIMEOUT;
    while !remaining.is_zero() {
        tokio::time::sleep(remaining).await;
        let is_in_use = Arc::strong_count(&open) > 1;
        remaining = if is_in_use {
            IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT.saturating_sub(lock(&open.last_used_at).elapsed())
        };
    }
}
