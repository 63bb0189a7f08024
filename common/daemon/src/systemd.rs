//! The `sd_notify` protocol. Calls do nothing unless a service manager started this process.

use std::fmt::Display;

use sd_notify::NotifyState;

/// Reports readiness, which makes `systemctl start` return.
pub fn ready(status: impl Display) {
    notify(&[NotifyState::Ready, NotifyState::Status(&status.to_string())]);
}

/// Shown by `systemctl status`.
pub fn status(line: impl Display) {
    notify(&[NotifyState::Status(&line.to_string())]);
}

pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!("cannot notify the service manager: {error}");
    }
}
