//! Retirement of an ephemeral worker, after an idle timeout or at the end of its lifetime.

use dagmar_common::time::{BootTime, Span};

/// Decides when a worker exits on its own.
#[derive(Clone, Copy, Debug)]
pub struct Retirement {
    idle_timeout: Option<Span>,
    /// The end of its lifetime.
    until: Option<BootTime>,
    idle_since: BootTime,
    is_retired: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetirementAction {
    Work,
    /// Stop accepting steps. Returned only once.
    Retire,
    /// Nothing is left to do.
    End,
}

impl Retirement {
    pub fn new(now: BootTime, idle_timeout: Option<Span>, lifetime: Option<Span>) -> Self {
        let until = lifetime.map(|lifetime| now + lifetime);
        Retirement { idle_timeout, until, idle_since: now, is_retired: false }
    }

    /// Ends the lifetime now. Returns false for a permanent worker.
    pub fn leave(&mut self, now: BootTime) -> bool {
        let is_permanent = self.idle_timeout.is_none() && self.until.is_none();
        if !is_permanent {
            self.until = Some(now);
        }
        !is_permanent
    }

    pub fn next_action(&mut self, now: BootTime, is_idle: bool) -> RetirementAction {
        if !is_idle {
            self.idle_since = now;
        }
        let is_old = self.until.is_some_and(|until| now >= until);
        let is_idle_too_long =
            self.idle_timeout.is_some_and(|timeout| now >= self.idle_since + timeout);
        match (is_idle, is_old) {
            (true, true) => RetirementAction::End,
            (true, false) if is_idle_too_long => RetirementAction::End,
            (false, true) if !self.is_retired => {
                self.is_retired = true;
                RetirementAction::Retire
            }
            _ => RetirementAction::Work,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The actions of a worker at each second. `x` is a second in which it has work.
    fn duties(idle: Option<u64>, lifetime: Option<u64>, work: &str) -> String {
        let second = |second: u64| BootTime(0) + Span::from_secs(second);
        let mut retirement =
            Retirement::new(second(0), idle.map(Span::from_secs), lifetime.map(Span::from_secs));
        let next_action = |(at, has_work): (u64, char)| match retirement
            .next_action(second(at), has_work != 'x')
        {
            RetirementAction::Work => 'w',
            RetirementAction::Retire => 'r',
            RetirementAction::End => 'e',
        };
        (0..).zip(work.chars()).map(next_action).collect()
    }

    #[test]
    fn a_worker_ends_when_it_has_idled_or_is_old_and_never_with_work() {
        assert_eq!(duties(None, None, "--x---------"), "wwwwwwwwwwww");
        assert_eq!(duties(Some(3), None, "--xx----"), "wwwwwwee");
        assert_eq!(duties(None, Some(2), "xxxxx-"), "wwrwwe");
        assert_eq!(duties(Some(9), Some(2), "---"), "wwe");
        let mut for_a_while = Retirement::new(BootTime(0), Some(Span::from_secs(9)), None);
        assert!(for_a_while.leave(BootTime(1)));
        assert_eq!(for_a_while.next_action(BootTime(1), false), RetirementAction::Retire);
        assert!(!Retirement::new(BootTime(0), None, None).leave(BootTime(1)));
    }
}
