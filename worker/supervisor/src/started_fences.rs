//! The fences that were ever started here, as ranges, so that none is started twice.
//!
//! A fence is the unique number of a trial's lease. Ranges keep the set small: 1, 2, 3 and 7 are
//! stored as `1..=3` and `7..=7`.

use std::collections::BTreeMap;

use crate::limits::FENCE_RANGES_MAX;

/// First and last fence of each range; ranges neither touch nor overlap.
#[derive(Debug, Default)]
pub struct StartedFences(BTreeMap<u64, u64>);

impl StartedFences {
    /// Adds a fence; false if it was there already.
    pub fn insert(&mut self, fence: u64) -> bool {
        let below = self
            .0
            .range(..=fence)
            .next_back()
            .map(|(first, last)| (*first, *last));
        if below.is_some_and(|(_, last)| fence <= last) {
            return false;
        }

        // Join the fence with the ranges that start right above it and end right below it.
        let last = fence
            .checked_add(1)
            .and_then(|next| self.0.remove(&next))
            .unwrap_or(fence);
        let first = match below {
            Some((first, end)) if end + 1 == fence => first,
            _ => fence,
        };
        self.0.insert(first, last);
        if self.0.len() > FENCE_RANGES_MAX {
            self.merge_lowest();
        }
        true
    }

    /// Merges the two lowest ranges: fences only grow, so the lowest are the least likely to be
    /// requested again.
    fn merge_lowest(&mut self) {
        let Some((lowest, _)) = self.0.pop_first() else {
            return;
        };
        if let Some((_, last)) = self.0.pop_first() {
            self.0.insert(lowest, last);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn matches_a_btree_set() {
        let mut started = StartedFences::default();
        let mut model = BTreeSet::new();
        let mut seed = 3_u64;
        for _ in 0..5_000 {
            seed = seed
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            let fence = (seed >> 33) % 3_000;
            assert_eq!(started.insert(fence), model.insert(fence), "{fence}");
        }
        assert!(started.insert(u64::MAX));
        assert!(!started.insert(u64::MAX));
    }

    #[test]
    fn a_full_set_forgets_no_fence() {
        let mut started = StartedFences::default();
        for fence in 0..FENCE_RANGES_MAX as u64 + 10 {
            assert!(started.insert(fence * 2));
        }
        assert_eq!(started.0.len(), FENCE_RANGES_MAX);
        for fence in 0..FENCE_RANGES_MAX as u64 + 10 {
            assert!(!started.insert(fence * 2));
        }
    }
}
