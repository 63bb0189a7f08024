//! Limits how many records refused calls can add to the log. Beyond the limit they are counted.
//!
//! Without a limit, anybody who reaches the port could fill the Raft log. At the end of each time
//! window, the outbox writes one summary for each caller or address. Anonymous refusals, whose
//! `caller` is empty, appear only in summaries.

use std::mem::take;

use dagmar_state_machine::audit::AuditRecord;
use dagmar_types::collections::SortedMap;

/// Refusals of one authenticated caller that get a record each, in one window.
const RECORDS_PER_CALLER: u32 = 100;
/// Addresses whose unauthenticated calls are counted separately, in one window.
const ADDRESSES_MAX: usize = 16;

#[derive(Default)]
pub struct RefusalLimiter {
    /// How many refusals of each authenticated caller got a record of their own in this window.
    recorded: SortedMap<String, u32>,
    /// The summary of the other refusals of each authenticated caller.
    by_caller: SortedMap<String, AuditRecord>,
    /// The summaries of anonymous refusals. Addresses beyond [`ADDRESSES_MAX`] share the empty key.
    by_address: SortedMap<String, AuditRecord>,
}

impl RefusalLimiter {
    /// Returns the refusal if it gets a record of its own, and counts it otherwise.
    pub fn admit(&mut self, refusal: AuditRecord) -> Option<AuditRecord> {
        if !refusal.caller.is_empty() {
            let recorded = self.recorded.entry(refusal.caller.clone()).or_default();
            if *recorded < RECORDS_PER_CALLER {
                *recorded += 1;
                return Some(refusal);
            }
        }
        self.count(refusal);
        None
    }

    /// Adds the refusal to the summary of its caller or address.
    pub fn count(&mut self, refusal: AuditRecord) {
        let addresses = &mut self.by_address;
        let summary = if !refusal.caller.is_empty() {
            self.by_caller.entry(refusal.caller.clone())
        } else if addresses.len() < ADDRESSES_MAX || addresses.contains_key(&refusal.address) {
            addresses.entry(refusal.address.clone())
        } else {
            addresses.entry(String::new())
        };
        summary
            .and_modify(|summary| summary.absorb(&refusal))
            .or_insert(refusal);
    }

    /// Returns the summaries, and starts the next window.
    pub fn end_window(&mut self) -> Vec<AuditRecord> {
        let RefusalLimiter {
            by_caller,
            by_address,
            ..
        } = take(self);
        by_caller
            .into_values()
            .chain(by_address.into_values())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(caller: &str, host: u32) -> AuditRecord {
        let caller = caller.to_owned();
        let address = format!("2001:db8::{host:x}");
        AuditRecord {
            caller,
            address,
            count: 1,
            ..AuditRecord::default()
        }
    }

    #[test]
    fn unauthenticated_calls_from_any_number_of_addresses_make_few_records() {
        let mut limiter = RefusalLimiter::default();
        assert!((0..10_000).all(|call| limiter.admit(refusal("", call % 1_000)).is_none()));
        let summaries = limiter.end_window();
        assert_eq!(summaries.len(), ADDRESSES_MAX + 1);
        assert_eq!(
            summaries.iter().map(|summary| summary.count).sum::<u64>(),
            10_000
        );
        assert_eq!((&*summaries[0].address, summaries[1].count), ("", 10));
        assert_eq!(limiter.end_window(), []);
    }

    #[test]
    fn one_caller_cannot_use_up_the_records_of_another() {
        let mut limiter = RefusalLimiter::default();
        assert_eq!(
            (0..150)
                .filter_map(|_| limiter.admit(refusal("bob", 1)))
                .count(),
            100
        );
        assert!(limiter.admit(refusal("anna", 1)).is_some());
        assert_eq!(
            limiter.end_window(),
            [AuditRecord {
                count: 50,
                ..refusal("bob", 1)
            }]
        );
        assert!(limiter.admit(refusal("bob", 1)).is_some());
    }
}
