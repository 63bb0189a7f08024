//! News for the service manager, if one started this process: systemd, or one that speaks like it.

use std::fmt::Display;

use sd_notify::NotifyState;

/// The service can be used, and `systemctl start` returns. `status` is one line for people.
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
        tracing::warn!("the service manager cannot be reached: {error}");
    }
}
