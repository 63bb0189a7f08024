//! Decides when a worker with `--exit-when-idle` or `--max-lifetime` exits.
//!
//! The worker first stops accepting steps and tells the leader. It exits once its remaining steps
//! have ended. The daemon's loop polls [`Retirement::next_action`]; there is no I/O here.

use dagmar_types::time::{BootTime, Span};

/// How long an idle worker tries to announce its exit to the leader.
const ANNOUNCEMENT_TIMEOUT: Span = Span::from_secs(2);

/// Decides when a worker exits on its own.
#[derive(Clone, Copy, Debug)]
pub struct Retirement {
    idle_timeout: Option<Span>,
    /// The end of its lifetime.
    expires_at: Option<BootTime>,
    idle_since: BootTime,
    retired_at: Option<BootTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetirementAction {
    Continue,
    /// Stop accepting steps. The worker ends its session, and tells the leader in the hello of the
    /// next one. Returned once, before any `Exit`.
    Retire,
    /// Nothing is left to do.
    Exit,
}

impl Retirement {
    pub fn new(now: BootTime, idle_timeout: Option<Span>, lifetime: Option<Span>) -> Self {
        let expires_at = lifetime.map(|lifetime| now + lifetime);
        Retirement {
            idle_timeout,
            expires_at,
            idle_since: now,
            retired_at: None,
        }
    }

    pub fn is_permanent(&self) -> bool {
        self.idle_timeout.is_none() && self.expires_at.is_none()
    }

    /// Ends the lifetime now, also for a permanent worker.
    pub fn expire_now(&mut self, now: BootTime) {
        self.expires_at = Some(now);
    }

    pub fn next_action(
        &mut self,
        now: BootTime,
        is_idle: bool,
        has_session: bool,
    ) -> RetirementAction {
        if !is_idle {
            self.idle_since = now;
        }
        let is_expired = self.expires_at.is_some_and(|expires_at| now >= expires_at);
        let is_idle_too_long = is_idle
            && self
                .idle_timeout
                .is_some_and(|timeout| now >= self.idle_since + timeout);
        match self.retired_at {
            None if is_expired || is_idle_too_long => {
                self.retired_at = Some(now);
                RetirementAction::Retire
            }
            // Retiring has ended the old session, so a session now means that the leader knows.
            Some(at) if is_idle && (has_session || now >= at + ANNOUNCEMENT_TIMEOUT) => {
                RetirementAction::Exit
            }
            _ => RetirementAction::Continue,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The actions of a worker at each second. It has work at `x`, and no session at `!`.
    fn actions(idle: Option<u64>, lifetime: Option<u64>, work: &str) -> String {
        let second = |second: u64| BootTime(0) + Span::from_secs(second);
        let mut retirement = Retirement::new(
            second(0),
            idle.map(Span::from_secs),
            lifetime.map(Span::from_secs),
        );
        let next_action = |(at, state): (u64, char)| match retirement.next_action(
            second(at),
            state != 'x',
            state != '!',
        ) {
            RetirementAction::Continue => 'w',
            RetirementAction::Retire => 'r',
            RetirementAction::Exit => 'e',
        };
        (0..).zip(work.chars()).map(next_action).collect()
    }

    #[test]
    fn a_worker_exits_after_its_idle_timeout_or_lifetime_but_never_while_busy() {
        assert_eq!(actions(None, None, "--x---------"), "wwwwwwwwwwww");
        assert_eq!(actions(Some(3), None, "--xx----"), "wwwwwwre");
        assert_eq!(actions(None, Some(2), "xxxxx-"), "wwrwwe");
        assert_eq!(actions(Some(9), Some(2), "----"), "wwre");
        assert_eq!(actions(Some(1), None, "--!!"), "wrwe");
        let mut ephemeral = Retirement::new(BootTime(0), Some(Span::from_secs(9)), None);
        ephemeral.expire_now(BootTime(1));
        assert_eq!(
            ephemeral.next_action(BootTime(1), false, true),
            RetirementAction::Retire
        );
        assert!(Retirement::new(BootTime(0), None, None).is_permanent());
    }
}
