//! The namespaces of a cluster.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use dagmar_common::namespace::{Namespace, NamespaceSettings};

/// Always contains `default`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NamespaceTable {
    pub(crate) settings: BTreeMap<Namespace, NamespaceSettings>,
}

impl Default for NamespaceTable {
    fn default() -> Self {
        NamespaceTable { settings: [(Namespace::DEFAULT, NamespaceSettings::default())].into() }
    }
}

impl NamespaceTable {
    pub fn get(&self, namespace: &Namespace) -> Option<&NamespaceSettings> {
        self.settings.get(namespace)
    }

    pub fn names(&self) -> impl Iterator<Item = &Namespace> {
        self.settings.keys()
    }

    pub fn has_only_default(&self) -> bool {
        self.settings.len() == 1
    }
}
