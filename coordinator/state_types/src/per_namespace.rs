//! Maps from a namespace to its own part of the state, such as its runs.

use std::ops::{Deref, Index, IndexMut};

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::namespace::Namespace;

/// One `T` for each namespace, which is empty until it is first written. Whatever a user can name
/// is inside such a `T`, so it cannot be looked up without a namespace.
#[derive(Clone, Debug, Default)]
pub struct PerNamespace<T> {
    parts: SortedMap<Namespace, T>,
    empty: T,
}

impl<T> PerNamespace<T> {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Namespace, &T)> {
        self.parts.iter()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&Namespace, &mut T)> {
        self.parts.iter_mut()
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.parts.values()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.parts.values_mut()
    }

    pub fn remove(&mut self, namespace: &Namespace) {
        self.parts.remove(namespace);
    }
}

impl<T: Default> PerNamespace<T> {
    /// Copies each part for a snapshot.
    pub fn freeze(&mut self, freeze: impl Fn(&mut T) -> T) -> Self {
        self.parts
            .iter_mut()
            .map(|(namespace, part)| (namespace.clone(), freeze(part)))
            .collect()
    }
}

impl<T: Default> FromIterator<(Namespace, T)> for PerNamespace<T> {
    fn from_iter<I: IntoIterator<Item = (Namespace, T)>>(parts: I) -> Self {
        PerNamespace {
            parts: parts.into_iter().collect(),
            empty: T::default(),
        }
    }
}

impl<T> Index<&Namespace> for PerNamespace<T> {
    type Output = T;

    fn index(&self, namespace: &Namespace) -> &T {
        self.parts.get(namespace).unwrap_or(&self.empty)
    }
}

impl<T: Default> IndexMut<&Namespace> for PerNamespace<T> {
    fn index_mut(&mut self, namespace: &Namespace) -> &mut T {
        self.parts.entry(namespace.clone()).or_default()
    }
}

/// A [`PerNamespace`] that notes which namespaces are written, so that the work which follows a
/// change need not look at the others.
#[derive(Clone, Debug, Default)]
pub struct TrackedPerNamespace<T> {
    all: PerNamespace<T>,
    changed: SortedSet<Namespace>,
}

impl<T: Default> TrackedPerNamespace<T> {
    /// The namespaces that may have been written since the last call.
    pub fn take_changed(&mut self) -> SortedSet<Namespace> {
        std::mem::take(&mut self.changed)
    }

    /// The namespaces that may have been written since the last `take_changed`.
    pub fn changed(&self) -> &SortedSet<Namespace> {
        &self.changed
    }

    pub fn mark_all_changed(&mut self) {
        self.changed = self.all.parts.keys().cloned().collect();
    }

    /// For a write that needs no further work. None if the namespace has no part.
    pub fn get_untracked(&mut self, namespace: &Namespace) -> Option<&mut T> {
        self.all.parts.get_mut(namespace)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&Namespace, &mut T)> {
        self.mark_all_changed();
        self.all.iter_mut()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.mark_all_changed();
        self.all.values_mut()
    }

    pub fn remove(&mut self, namespace: &Namespace) {
        self.all.remove(namespace);
    }

    /// Copies each part for a snapshot.
    pub fn freeze(&mut self, freeze: impl Fn(&mut T) -> T) -> Self {
        self.all.freeze(freeze).into()
    }
}

/// Nothing is known about earlier writes, so every namespace counts as changed.
impl<T> From<PerNamespace<T>> for TrackedPerNamespace<T> {
    fn from(all: PerNamespace<T>) -> Self {
        let changed = all.parts.keys().cloned().collect();
        TrackedPerNamespace { all, changed }
    }
}

impl<T> Deref for TrackedPerNamespace<T> {
    type Target = PerNamespace<T>;

    fn deref(&self) -> &PerNamespace<T> {
        &self.all
    }
}

impl<T> Index<&Namespace> for TrackedPerNamespace<T> {
    type Output = T;

    fn index(&self, namespace: &Namespace) -> &T {
        &self.all[namespace]
    }
}

impl<T: Default> IndexMut<&Namespace> for TrackedPerNamespace<T> {
    fn index_mut(&mut self, namespace: &Namespace) -> &mut T {
        self.changed.insert(namespace.clone());
        &mut self.all[namespace]
    }
}
