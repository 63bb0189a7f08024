//! A deadline for each of many things, so that those that are due can be found without a scan.

use crate::cow_map::CowMap;

/// Each key has at most one time. Like a [`CowMap`], this can be copied in constant time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deadlines<K, T> {
    by_key: CowMap<K, T>,
    by_time: CowMap<(T, K), ()>,
}

impl<K: Ord + Clone, T: Ord + Copy> Deadlines<K, T> {
    pub fn get(&self, key: &K) -> Option<T> {
        self.by_key.get(key).copied()
    }

    pub fn by_key(&self) -> &CowMap<K, T> {
        &self.by_key
    }

    pub fn earliest(&self) -> Option<T> {
        self.by_time.first().map(|((time, _), ())| *time)
    }

    /// The earliest deadline at `start` or later. No key may be lower than `lowest_key`.
    pub fn earliest_from(&self, start: T, lowest_key: K) -> Option<T> {
        let mut later = self.by_time.iter_from(&(start, lowest_key));
        later.next().map(|((time, _), ())| *time)
    }

    /// Replaces the deadline of the key.
    pub fn set(&mut self, key: K, time: T) {
        if let Some(previous) = self.by_key.insert(key.clone(), time) {
            self.by_time.remove(&(previous, key.clone()));
        }
        self.by_time.insert((time, key), ());
    }

    pub fn remove(&mut self, key: &K) {
        if let Some(time) = self.by_key.remove(key) {
            self.by_time.remove(&(time, key.clone()));
        }
    }

    /// Takes the key with the earliest deadline, if that is `now` or earlier.
    pub fn pop_due(&mut self, now: T) -> Option<K> {
        let ((time, key), ()) = self.by_time.first()?;
        if *time > now {
            return None;
        }
        let key = key.clone();
        self.remove(&key);
        Some(key)
    }

    /// Like [`Deadlines::pop_due`], but leaves a key whose deadline is exactly `now`.
    pub fn pop_before(&mut self, now: T) -> Option<K> {
        if self.earliest()? == now {
            return None;
        }
        self.pop_due(now)
    }
}

impl<K, T> Default for Deadlines<K, T> {
    fn default() -> Self {
        Deadlines {
            by_key: CowMap::default(),
            by_time: CowMap::default(),
        }
    }
}

impl<K: Ord + Clone, T: Ord + Copy> From<CowMap<K, T>> for Deadlines<K, T> {
    fn from(by_key: CowMap<K, T>) -> Self {
        let by_time = by_key
            .iter()
            .map(|(key, time)| ((*time, key.clone()), ()))
            .collect();
        Deadlines { by_key, by_time }
    }
}
