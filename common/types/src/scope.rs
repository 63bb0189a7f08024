//! The parameters and files that a step sees: a persistent map whose join prefers the higher rank.
//!
//! The map is a treap with hashes of the keys as priorities. Its shape depends only on the set of
//! keys, not on their order of arrival, so a join can skip subtrees that both sides share.
//!
//! Each step adds its outputs to the map that it saw, and a step with several predecessors joins
//! their maps. The writer that is later in topological order wins, so the result does not depend on
//! timing. A [`Scope`] stacks one map for each enclosing frame, such as an item of a map.

use std::cmp::Ordering;
use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::artifact::{Artifact, ArtifactKey};
use crate::changed_files::ChangedFiles;
use crate::collections::SortedMap;
use crate::value::Value;

/// The position of a node in the order of its section; of two writers the higher one is seen.
pub type Rank = u32;

/// One thing that a step passes on to later steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScopeEntry {
    Value(Arc<str>, Value),
    File(Arc<FileEntry>),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FileEntry {
    Artifact {
        artifact: Artifact,
        /// Steps after a composite see all of its artifacts under its rank. Among those, the greater
        /// position wins: `[3, 2]` means item 3, and within it the step with rank 2.
        position: Vec<u32>,
    },
    Changed(ChangedFiles),
}

/// The order of the variants keeps the entries of each kind together in a view.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Value(&'a str),
    Artifact(ArtifactKey<'a>),
    ChangedFiles(&'a str, &'a str),
}

impl<'a> Key<'a> {
    /// No artifact whose path starts with `prefix` is below this key.
    fn first_artifact(prefix: &'a str) -> Key<'a> {
        Key::Artifact(ArtifactKey {
            path: prefix,
            paths_in_tree: None,
        })
    }
}

impl ScopeEntry {
    /// The length of its texts and hashes.
    pub fn bytes(&self) -> usize {
        match self {
            ScopeEntry::Value(name, value) => name.len() + value.raw_json().len(),
            ScopeEntry::File(file) => file.bytes(),
        }
    }

    #[inline]
    fn key(&self) -> Key<'_> {
        match self {
            ScopeEntry::Value(name, _) => Key::Value(name),
            ScopeEntry::File(file) => match &**file {
                FileEntry::Artifact { artifact, .. } => Key::Artifact(artifact.key()),
                FileEntry::Changed(files) => Key::ChangedFiles(&files.first, &files.last),
            },
        }
    }
}

impl From<FileEntry> for ScopeEntry {
    fn from(file: FileEntry) -> ScopeEntry {
        ScopeEntry::File(Arc::new(file))
    }
}

impl FileEntry {
    pub fn artifact(artifact: Artifact) -> FileEntry {
        let position = Vec::new();
        FileEntry::Artifact { artifact, position }
    }

    /// The entry as steps see it after the composite in which it was written at `outer`.
    #[must_use]
    pub fn nested(&self, outer: &[u32]) -> FileEntry {
        let mut nested = self.clone();
        if let FileEntry::Artifact { position, .. } = &mut nested {
            *position = [outer, position].concat();
        }
        nested
    }

    /// The length of its texts and hashes.
    pub fn bytes(&self) -> usize {
        match self {
            FileEntry::Artifact { artifact, position } => {
                artifact.bytes() + size_of_val(&position[..])
            }
            FileEntry::Changed(files) => files.bytes(),
        }
    }
}

/// An immutable map of entries with ranks. Clones and versions share memory.
#[derive(Clone, Debug, Default)]
pub struct ValueView(Option<Arc<Node>>);

#[derive(Debug)]
struct Node {
    entry: ScopeEntry,
    priority: u64,
    rank: Rank,
    left: ValueView,
    right: ValueView,
}

impl ValueView {
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// True if both are the same object, and so equal. Equal maps can be different objects.
    pub fn ptr_eq(&self, other: &ValueView) -> bool {
        match (&self.0, &other.0) {
            (None, None) => true,
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }

    pub fn get(&self, name: &str) -> Option<(Rank, &Value)> {
        let mut current = self;
        while let Some(node) = &current.0 {
            let ScopeEntry::Value(own, value) = &node.entry else {
                current = &node.left;
                continue;
            };
            current = match name.cmp(own) {
                Ordering::Less => &node.left,
                Ordering::Greater => &node.right,
                Ordering::Equal => return Some((node.rank, value)),
            };
        }
        None
    }

    /// Returns a map with `value` written at `rank`, unless the name has a value of a higher rank.
    #[must_use]
    pub fn with(&self, name: &Arc<str>, rank: Rank, value: Value) -> ValueView {
        self.with_entry(ScopeEntry::Value(name.clone(), value), rank)
    }

    /// Like [`Self::with`], for any entry.
    #[must_use]
    pub fn with_entry(&self, entry: ScopeEntry, rank: Rank) -> ValueView {
        let leaf = ValueView::from_parts(entry, rank, ValueView(None), ValueView(None));
        self.join(&leaf)
    }

    /// Combines two maps; of two entries for one key, the one with the higher rank counts. Entries
    /// of equal rank are the same write.
    #[must_use]
    pub fn join(&self, other: &ValueView) -> ValueView {
        if self.ptr_eq(other) {
            return self.clone();
        }
        let (Some(a), Some(b)) = (&self.0, &other.0) else {
            return if self.is_empty() {
                other.clone()
            } else {
                self.clone()
            };
        };

        // The root with the higher priority stays the root. Split the other tree at its key, and
        // join the halves with its subtrees. The two cases mirror each other.
        if (b.priority, b.entry.key()) > (a.priority, a.entry.key()) {
            let (left, equal, right) = self.split(b.entry.key());
            let winner = equal.filter(|own| own.rank >= b.rank).unwrap_or(b);
            return b.replaced(other, winner, left.join(&b.left), right.join(&b.right));
        }

        let (left, equal, right) = other.split(a.entry.key());
        let winner = equal.filter(|other| other.rank > a.rank).unwrap_or(a);
        a.replaced(self, winner, a.left.join(&left), a.right.join(&right))
    }

    /// Divides the map into the entries below `key`, its own node, and the entries above it.
    fn split(&self, key: Key<'_>) -> (ValueView, Option<&Node>, ValueView) {
        let Some(node) = &self.0 else {
            return (ValueView(None), None, ValueView(None));
        };
        match key.cmp(&node.entry.key()) {
            Ordering::Equal => (node.left.clone(), Some(node), node.right.clone()),
            Ordering::Less => {
                let (low, equal, high) = node.left.split(key);
                let right = node.replaced(self, node, high, node.right.clone());
                (low, equal, right)
            }
            Ordering::Greater => {
                let (low, equal, high) = node.right.split(key);
                let left = node.replaced(self, node, node.left.clone(), low);
                (left, equal, high)
            }
        }
    }

    /// The map without its values.
    #[must_use]
    pub fn files(&self) -> ValueView {
        // No file has this key, since its path is empty.
        let (_, _, files) = self.split(Key::first_artifact(""));
        files
    }

    /// The entries that are [`ChangedFiles`].
    #[must_use]
    pub fn changed_files(&self) -> ValueView {
        let (_, _, changed) = self.split(Key::ChangedFiles("", ""));
        changed
    }

    /// Calls `visit` with every entry, in order of keys.
    pub fn for_each_entry(&self, visit: &mut dyn FnMut(&ScopeEntry, Rank)) {
        if let Some(node) = &self.0 {
            node.left.for_each_entry(visit);
            visit(&node.entry, node.rank);
            node.right.for_each_entry(visit);
        }
    }

    /// Calls `visit` with every value, in order of names.
    pub fn for_each_value(&self, visit: &mut dyn FnMut(&Arc<str>, Rank, &Value)) {
        self.visit_from(Key::Value(""), &mut |node| {
            let ScopeEntry::Value(name, value) = &node.entry else {
                return false;
            };
            visit(name, node.rank, value);
            true
        });
    }

    /// Calls `visit` with every entry that is not a value, in order of keys.
    pub fn for_each_file<'v>(&'v self, visit: &mut dyn FnMut(&'v FileEntry, Rank)) {
        self.visit_from(Key::first_artifact(""), &mut |node| {
            if let ScopeEntry::File(file) = &node.entry {
                visit(file, node.rank);
            }
            true
        });
    }

    /// Calls `visit` with the nodes from `first` on, in order of keys, until it returns false.
    /// Returns false if it was stopped in that way.
    fn visit_from<'v>(&'v self, first: Key<'_>, visit: &mut dyn FnMut(&'v Node) -> bool) -> bool {
        let Some(node) = &self.0 else { return true };
        if node.entry.key() < first {
            return node.right.visit_from(first, visit);
        }
        node.left.visit_from(first, visit) && visit(node) && node.right.visit_from(first, visit)
    }

    /// The values added since `earlier`, in order of names; None if any of its entries was removed
    /// or changed. Subtrees that both maps share are skipped.
    pub fn added_since(&self, earlier: &ValueView) -> Option<Vec<(Arc<str>, Value)>> {
        let mut added = Vec::new();
        self.collect_added(earlier, &mut added).then_some(added)
    }

    /// Returns false as soon as it finds an entry of `earlier` that was removed or changed.
    fn collect_added(&self, earlier: &ValueView, added: &mut Vec<(Arc<str>, Value)>) -> bool {
        if self.ptr_eq(earlier) {
            return true;
        }
        // Two empty views are `ptr_eq`, so here `earlier` has entries that were removed.
        let Some(node) = &self.0 else { return false };
        let (left, equal, right) = earlier.split(node.entry.key());
        if !node.left.collect_added(&left, added) {
            return false;
        }

        match (equal, &node.entry) {
            (Some(equal), entry) if equal.entry != *entry => return false,
            (None, ScopeEntry::Value(name, value)) => added.push((name.clone(), value.clone())),
            _ => {}
        }
        node.right.collect_added(&right, added)
    }

    /// Counts the entries by visiting all of them.
    pub fn count(&self) -> usize {
        self.0
            .as_ref()
            .map_or(0, |node| 1 + node.left.count() + node.right.count())
    }

    /// Calls `visit` with the entries that no other view shares. While the views from
    /// which this one was just made still exist, these are the entries that making it has allocated.
    pub fn for_each_unshared(&self, visit: &mut impl FnMut(&ScopeEntry)) {
        if let Some(node) = &self.0
            && Arc::strong_count(node) == 1
        {
            visit(&node.entry);
            node.left.for_each_unshared(visit);
            node.right.for_each_unshared(visit);
        }
    }

    /// The address of the root, with which snapshots find shared subtrees.
    pub fn identity(&self) -> Option<usize> {
        self.0.as_ref().map(|node| Arc::as_ptr(node) as usize)
    }

    /// The entry at the root and its two subtrees.
    pub fn parts(&self) -> Option<(&ScopeEntry, Rank, &ValueView, &ValueView)> {
        let node = self.0.as_ref()?;
        Some((&node.entry, node.rank, &node.left, &node.right))
    }

    /// Rebuilds a node from the result of [`ValueView::parts`].
    pub fn from_parts(entry: ScopeEntry, rank: Rank, left: ValueView, right: ValueView) -> Self {
        ValueView(Some(Arc::new(Node {
            priority: priority_of(entry.key()),
            entry,
            rank,
            left,
            right,
        })))
    }
}

impl Node {
    /// Builds a map whose root has the entry of `winner`, which has this node's key, and the given
    /// subtrees. `original` must be the map whose root is this node. It is returned if nothing has
    /// changed, so that shared subtrees stay shared.
    fn replaced(
        &self,
        original: &ValueView,
        winner: &Node,
        left: ValueView,
        right: ValueView,
    ) -> ValueView {
        // The entries need no comparison, because an equal rank means the same write.
        if winner.rank == self.rank && left.ptr_eq(&self.left) && right.ptr_eq(&self.right) {
            return original.clone();
        }
        ValueView(Some(Arc::new(Node {
            entry: winner.entry.clone(),
            priority: self.priority,
            rank: winner.rank,
            left,
            right,
        })))
    }
}

/// FNV-1a, followed by the SplitMix64 step that `Fence::hash` implements. Short names hash badly
/// without that step.
fn priority_of(key: Key<'_>) -> u64 {
    let (name, rest): (&str, &[u8]) = match key {
        Key::Value(name) => (name, &[]),
        Key::Artifact(key) => (key.path, key.paths_in_tree.map_or(&[], |paths| &paths.0)),
        Key::ChangedFiles(first, last) => (first, last.as_bytes()),
    };
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in name.as_bytes().iter().chain(rest) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    crate::ids::Fence(hash).hash()
}

/// The parameters of one frame: an overlay of its own values over the scope of its composite.
///
/// Joins touch overlays only; all steps of a frame share its base.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    pub overlay: ValueView,
    pub base: Option<Arc<Scope>>,
}

impl Scope {
    pub fn get(&self, name: &str) -> Option<&Value> {
        let mut current = Some(self);
        while let Some(scope) = current {
            if let Some((_, value)) = scope.overlay.get(name) {
                return Some(value);
            }
            current = scope.base.as_deref();
        }
        None
    }

    /// Returns every parameter with its innermost value, in order of names.
    pub fn flatten(&self) -> SortedMap<Arc<str>, Value> {
        let mut all = SortedMap::new();
        // Inner values are visited later, so they overwrite outer ones.
        self.for_each(&mut |name, value| {
            all.insert(name.clone(), value.clone());
        });
        all
    }

    /// The scope without its parameters; None if it has no files either.
    pub fn only_files(&self) -> Option<Arc<Scope>> {
        Scope::stack(
            self.overlay.files(),
            self.base.as_ref().and_then(|base| base.only_files()),
        )
    }

    /// `overlay` on top of `base`, without an empty level.
    pub fn stack(overlay: ValueView, base: Option<Arc<Scope>>) -> Option<Arc<Scope>> {
        if overlay.is_empty() {
            base
        } else {
            Some(Arc::new(Scope { overlay, base }))
        }
    }

    /// The maps of this scope, the innermost first.
    fn views(&self) -> impl Iterator<Item = &ValueView> {
        let scopes = std::iter::successors(Some(self), |scope| scope.base.as_deref());
        scopes.map(|scope| &scope.overlay)
    }

    /// The artifacts of earlier steps.
    pub fn artifacts(&self) -> Vec<Artifact> {
        self.artifacts_where(&|_| true)
    }

    pub fn artifacts_where(&self, is_wanted: &dyn Fn(&Artifact) -> bool) -> Vec<Artifact> {
        let mut views = Vec::from_iter(self.views());
        views.reverse();
        artifacts_in(&views, is_wanted)
    }

    /// Calls `visit` with the artifacts whose paths start with `prefix`, the innermost first, until it
    /// returns false.
    pub fn artifacts_with_prefix(&self, prefix: &str, visit: &mut dyn FnMut(&Artifact) -> bool) {
        let mut goes_on = true;
        for view in self.views() {
            view.visit_from(Key::first_artifact(prefix), &mut |node| {
                if let ScopeEntry::File(file) = &node.entry
                    && let FileEntry::Artifact { artifact, .. } = &**file
                    && artifact.path().starts_with(prefix)
                {
                    goes_on = visit(artifact);
                    return goes_on;
                }
                false
            });
            if !goes_on {
                return;
            }
        }
    }

    /// The files of the project that earlier steps have changed.
    pub fn changed_files(&self) -> Vec<ChangedFiles> {
        let mut all = Vec::new();
        for view in self.views() {
            view.changed_files().for_each_file(&mut |file, _| {
                if let FileEntry::Changed(files) = file {
                    all.push(files.clone());
                }
            });
        }
        all
    }

    /// Calls `visit` with all values, the innermost first, until it returns false.
    pub fn for_each_while(&self, visit: &mut dyn FnMut(&Value) -> bool) {
        let mut goes_on = true;
        for view in self.views() {
            view.visit_from(Key::Value(""), &mut |node| {
                let ScopeEntry::Value(_, value) = &node.entry else {
                    return false;
                };
                goes_on = visit(value);
                goes_on
            });
            if !goes_on {
                return;
            }
        }
    }

    /// Visits all values, the outermost first.
    pub fn for_each(&self, visit: &mut dyn FnMut(&Arc<str>, &Value)) {
        if let Some(base) = &self.base {
            base.for_each(visit);
        }
        self.overlay
            .for_each_value(&mut |name, _, value| visit(name, value));
    }
}

/// The wanted artifacts of nested maps, which start with the outermost, in order of precedence.
pub fn artifacts_in(views: &[&ValueView], is_wanted: &dyn Fn(&Artifact) -> bool) -> Vec<Artifact> {
    let mut by_key = SortedMap::new();
    for (depth, view) in views.iter().enumerate() {
        view.for_each_file(&mut |file, rank| {
            if let FileEntry::Artifact { artifact, position } = file
                && is_wanted(artifact)
            {
                by_key.insert(artifact.key(), ((depth, rank, position), artifact));
            }
        });
    }
    let mut all = Vec::from_iter(by_key.into_values());
    all.sort_by_key(|(precedence, _)| *precedence);
    Vec::from_iter(all.into_iter().map(|(_, artifact)| artifact.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_random::Random;

    fn view(entries: &[(&str, Rank, &str)]) -> ValueView {
        entries
            .iter()
            .fold(ValueView::default(), |view, (name, rank, value)| {
                view.with(&Arc::from(*name), *rank, Value::text(value))
            })
    }

    fn text(view: &ValueView) -> Vec<(String, Rank, String)> {
        let mut all = Vec::new();
        view.for_each_value(&mut |name, rank, value| {
            all.push((name.to_string(), rank, value.unquoted()))
        });
        all
    }

    fn file(path: &str) -> FileEntry {
        FileEntry::artifact(Artifact::File(crate::artifact::ArtifactFile {
            path: path.into(),
            blob: crate::ids::Digest::of(path.as_bytes()),
            size: 1,
            is_executable: false,
            is_stored: true,
        }))
    }

    fn scope(values: ValueView, files: &[(FileEntry, Rank)]) -> Scope {
        let mut overlay = values;
        for (file, rank) in files {
            overlay = overlay.with_entry(file.clone().into(), *rank);
        }
        Scope {
            overlay,
            base: None,
        }
    }

    fn paths(artifacts: &[Artifact]) -> Vec<&str> {
        artifacts.iter().map(Artifact::path).collect()
    }

    #[test]
    fn artifacts_are_ordered_by_rank_and_then_by_position() {
        let files = [
            (file("a"), 3),
            (file("a/b").nested(&[1]).nested(&[10]), 2),
            (file("a/c").nested(&[7]).nested(&[9]), 2),
            (file("z"), 1),
            (file("y"), 1),
        ];
        let artifacts = scope(ValueView::default(), &files).artifacts();
        assert_eq!(paths(&artifacts), ["y", "z", "a/c", "a/b", "a"]);
    }

    #[test]
    fn entries_of_different_kinds_may_have_the_same_name() {
        let changed = ChangedFiles {
            first: "b".into(),
            last: "b".into(),
            step: "load".into(),
        };
        let values = view(&[("a", 1, "x"), ("b", 1, "y"), ("z", 1, "z")]);
        let files = ["a", "b", "b/c", "ba", "c"].map(|path| (file(path), 2));
        let mut scope = scope(values.clone(), &files);
        let entry = FileEntry::Changed(changed.clone());
        scope.overlay = scope.overlay.with_entry(entry.into(), 3);

        assert_eq!(text(&scope.overlay), text(&values));
        assert_eq!(scope.get("z"), Some(&Value::text("z")));
        assert_eq!(scope.get("c"), None);
        assert_eq!(scope.changed_files(), [changed]);
        assert_eq!(scope.overlay.files().count(), 6);

        let mut found = Vec::new();
        scope.artifacts_with_prefix("b", &mut |artifact| {
            found.push(artifact.clone());
            true
        });
        assert_eq!(paths(&found), ["b", "b/c", "ba"]);
    }

    #[test]
    fn the_higher_rank_wins_in_either_order() {
        let a = view(&[("x", 1, "old"), ("y", 5, "kept")]);
        let b = view(&[("x", 2, "new"), ("y", 3, "low")]);
        assert_eq!(text(&a.join(&b)), text(&b.join(&a)));
        assert_eq!(
            a.join(&b).get("x").map(|(_, value)| value.unquoted()),
            Some("new".into())
        );
        assert_eq!(a.join(&b).get("y").map(|(rank, _)| rank), Some(5));
    }

    #[test]
    fn joining_agrees_with_a_plain_map_and_keeps_one_shape() {
        let mut random = Random(7);
        for _ in 0..300 {
            let mut plain: SortedMap<String, (Rank, String)> = SortedMap::new();
            let mut sides = [ValueView::default(), ValueView::default()];
            for _ in 0..random.below(60) {
                let name = format!("n{}", random.below(25));
                let rank = random.below(50);
                let value = format!("{name}@{rank}");
                let side = random.below(2) as usize;
                sides[side] = sides[side].with(&name.as_str().into(), rank, Value::text(&value));
                let winner = plain.entry(name).or_insert((rank, value.clone()));
                if rank > winner.0 {
                    *winner = (rank, value);
                }
            }

            let [a, b] = sides;
            let joined = a.join(&b);
            let expected: Vec<_> = plain.into_iter().map(|(n, (r, v))| (n, r, v)).collect();
            assert_eq!(text(&joined), expected);
            assert_eq!(format!("{joined:?}"), format!("{:?}", b.join(&a)));
            assert!(
                joined.join(&a).ptr_eq(&joined),
                "joining a subset changes nothing"
            );

            let is_superset = text(&a).iter().all(|entry| text(&joined).contains(entry));
            let expected_added = text(&joined)
                .into_iter()
                .filter(|(name, ..)| a.get(name).is_none());
            let expected_added =
                is_superset.then(|| expected_added.map(|(name, ..)| name).collect::<Vec<_>>());
            let added = joined.added_since(&a);
            assert_eq!(
                added.map(|all| all.iter().map(|(name, _)| name.to_string()).collect()),
                expected_added
            );
        }
    }
}
