//! The versions of one pipeline, and which of them a rollback has declared bad.

use dagmar_types::collections::SortedMap;

use crate::partitions::definition::Definition;

#[derive(Debug, Default)]
pub struct Versions {
    /// Their numbers start at 1.
    definitions: Vec<Definition>,
    current: u32,
    /// With whether somebody has adopted its builds.
    rolled_back: SortedMap<u32, bool>,
}

impl Versions {
    pub fn add(&mut self, definition: Definition) {
        self.definitions.push(definition);
        self.current = self.definitions.len() as u32;
    }

    pub fn select(&mut self, number: u32) -> Definition {
        self.current = number;
        self.definitions[number as usize - 1].clone()
    }

    /// Rolls back the versions after `target`, up to the current one.
    pub fn roll_back(&mut self, target: u32) {
        for number in target + 1..=self.current {
            self.rolled_back.entry(number).or_insert(false);
        }
    }

    pub fn adopt_version(&mut self, number: u32) {
        self.rolled_back.insert(number, true);
    }

    /// Somebody wants the current version to run, even if it was rolled back once.
    pub fn trust_current(&mut self) {
        self.rolled_back.remove(&self.current);
    }

    pub fn may_run(&self, number: u32) -> bool {
        !self.rolled_back.contains_key(&number)
    }

    pub fn is_current_bad(&self) -> bool {
        self.has_bad_builds(self.current)
    }

    pub fn has_bad_builds(&self, number: u32) -> bool {
        self.rolled_back.get(&number) == Some(&false)
    }
}
