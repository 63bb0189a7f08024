//! The table of a cluster's namespaces, and the changes to it.
//!
//! A namespace holds the runs and pipelines of one team. Its settings are a weight for fair
//! scheduling, and quotas on resources and live runs.

use bincode::{Decode, Encode};
use dagmar_state_types::reply::NamespaceRefusal;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::namespace::{Namespace, NamespaceSettings, Quota};

/// Always contains `default`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NamespaceTable {
    pub(crate) settings: SortedMap<Namespace, NamespaceSettings>,
    /// Never used again, because configuration files, buckets and workers may still refer to them.
    removed: SortedSet<Namespace>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NamespaceChange {
    /// With the settings that differ from the defaults.
    Create(Vec<NamespaceSetting>),
    Update(Vec<NamespaceSetting>),
    Remove,
}

/// The new value of one of the [`NamespaceSettings`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NamespaceSetting {
    Description(String),
    Weight(u32),
    CpuMillis(Option<u64>),
    Gpus(Option<u64>),
    Memory(Option<u64>),
    LiveRuns(Option<u64>),
}

impl NamespaceSetting {
    fn apply_to(self, settings: &mut NamespaceSettings) {
        match self {
            NamespaceSetting::Description(text) => settings.description = text,
            NamespaceSetting::Weight(weight) => settings.weight = weight.max(1),
            NamespaceSetting::CpuMillis(limit) => settings.quota.cpu_millis = limit,
            NamespaceSetting::Gpus(limit) => settings.quota.gpus = limit,
            NamespaceSetting::Memory(limit) => settings.quota.memory = limit,
            NamespaceSetting::LiveRuns(limit) => settings.quota.live_runs = limit,
        }
    }
}

impl Default for NamespaceTable {
    fn default() -> Self {
        NamespaceTable {
            settings: [(Namespace::DEFAULT, NamespaceSettings::default())].into(),
            removed: SortedSet::new(),
        }
    }
}

impl NamespaceTable {
    pub fn get(&self, namespace: &Namespace) -> Option<&NamespaceSettings> {
        self.settings.get(namespace)
    }

    pub fn names(&self) -> impl Iterator<Item = &Namespace> {
        self.settings.keys()
    }

    /// Counts how often a namespace has been created or removed. A removed one counts for both.
    pub fn name_changes(&self) -> usize {
        self.settings.len() + 2 * self.removed.len()
    }

    pub fn has_only_default(&self) -> bool {
        self.settings.len() == 1
    }

    pub fn removed(&self) -> &SortedSet<Namespace> {
        &self.removed
    }

    pub fn weight(&self, namespace: &Namespace) -> u32 {
        self.get(namespace).map_or(1, |settings| settings.weight)
    }

    pub fn quota(&self, namespace: &Namespace) -> Quota {
        self.get(namespace)
            .map(|settings| settings.quota)
            .unwrap_or_default()
    }

    pub(crate) fn create(
        &mut self,
        namespace: &Namespace,
        changes: Vec<NamespaceSetting>,
    ) -> Result<(), NamespaceRefusal> {
        if self.removed.contains(namespace) {
            return Err(NamespaceRefusal::WasRemoved);
        }
        if self.settings.contains_key(namespace) {
            return Err(NamespaceRefusal::Exists);
        }
        self.settings
            .insert(namespace.clone(), NamespaceSettings::default());
        self.update(namespace, changes)
    }

    pub(crate) fn update(
        &mut self,
        namespace: &Namespace,
        changes: Vec<NamespaceSetting>,
    ) -> Result<(), NamespaceRefusal> {
        let settings = self
            .settings
            .get_mut(namespace)
            .ok_or(NamespaceRefusal::NotFound)?;
        for change in changes {
            change.apply_to(settings);
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, namespace: &Namespace) -> Result<(), NamespaceRefusal> {
        self.settings
            .remove(namespace)
            .ok_or(NamespaceRefusal::NotFound)?;
        self.removed.insert(namespace.clone());
        Ok(())
    }
}
