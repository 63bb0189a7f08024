//! The parameters that a step sees: a persistent map whose join prefers the higher rank.
//!
//! The map is a treap with hashes of the keys as priorities. Its shape depends only on the set of
//! names, not on their order of arrival, so a join can skip subtrees that both sides share.
//!
//! Each step adds its outputs to the map that it saw, and a step with several predecessors joins
//! their maps. The writer that is later in topological order wins, so the result does not depend on
//! timing. A [`Scope`] stacks one map for each enclosing frame, such as an item of a map.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::artifact::{self, Artifact};
use crate::changed_files;
use crate::collections::SortedMap;
use crate::output::OutputKind;
use crate::value::Value;

/// A visitor of all values of a scope, with the number of frames around each and its rank.
type Visit<'v> = dyn FnMut(&Arc<str>, u32, Rank, &Value) + 'v;

/// The position of a node in the order of its section; of two writers the higher one is seen.
pub type Rank = u32;

/// An immutable map from name to rank and value. Clones and versions share memory.
#[derive(Clone, Debug, Default)]
pub struct ValueView(Option<Arc<Node>>);

#[derive(Debug)]
struct Node {
    name: Arc<str>,
    priority: u64,
    rank: Rank,
    value: Value,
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
            current = match name.cmp(&node.name) {
                Ordering::Less => &node.left,
                Ordering::Greater => &node.right,
                Ordering::Equal => return Some((node.rank, &node.value)),
            };
        }
        None
    }

    /// Returns a map with `value` written at `rank`, unless the name has a value of a higher rank.
    #[must_use]
    pub fn with(&self, name: &Arc<str>, rank: Rank, value: Value) -> ValueView {
        let priority = priority_of(name);
        let singleton = ValueView(Some(Arc::new(Node {
            name: name.clone(),
            priority,
            rank,
            value,
            left: ValueView(None),
            right: ValueView(None),
        })));
        self.join(&singleton)
    }

    /// Combines two maps; of two values for one name, the one with the higher rank counts. Values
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

        // The root with the higher priority stays the root. Split the other tree at its name, and
        // join the halves with its subtrees. The two cases mirror each other.
        if (b.priority, &b.name) > (a.priority, &a.name) {
            let (left, equal, right) = self.split(&b.name);
            let (rank, value) = match &equal {
                Some((rank, value)) if *rank >= b.rank => (*rank, value),
                _ => (b.rank, &b.value),
            };
            return b.replaced(other, rank, value, left.join(&b.left), right.join(&b.right));
        }

        let (left, equal, right) = other.split(&a.name);
        let (rank, value) = match &equal {
            Some((rank, value)) if *rank > a.rank => (*rank, value),
            _ => (a.rank, &a.value),
        };
        a.replaced(self, rank, value, a.left.join(&left), a.right.join(&right))
    }

    /// Divides the map into the names below `name`, its own entry, and the names above it.
    fn split(&self, name: &str) -> (ValueView, Option<(Rank, Value)>, ValueView) {
        let Some(node) = &self.0 else {
            return (ValueView(None), None, ValueView(None));
        };
        match name.cmp(&node.name) {
            Ordering::Equal => (
                node.left.clone(),
                Some((node.rank, node.value.clone())),
                node.right.clone(),
            ),
            Ordering::Less => {
                let (low, equal, high) = node.left.split(name);
                let right = node.replaced(self, node.rank, &node.value, high, node.right.clone());
                (low, equal, right)
            }
            Ordering::Greater => {
                let (low, equal, high) = node.right.split(name);
                let left = node.replaced(self, node.rank, &node.value, node.left.clone(), low);
                (left, equal, high)
            }
        }
    }

    /// The entries that are artifacts, or [`changed_files`].
    #[must_use]
    pub fn artifacts(&self) -> ValueView {
        self.with_prefix(&OutputKind::File.key(""))
    }

    /// The entries that are [`changed_files`].
    #[must_use]
    pub fn changed_files(&self) -> ValueView {
        self.with_prefix(&OutputKind::File.key(changed_files::PREFIX))
    }

    /// Cuts out the names with a prefix as one range, without visiting the other entries.
    fn with_prefix(&self, prefix: &str) -> ValueView {
        let (_, _, from_first) = self.split(prefix);
        // With its last character replaced by the next one, the prefix is above all these names.
        let mut end = prefix.to_owned();
        let next = end.pop().and_then(|last| (last..=char::MAX).nth(1));
        end.extend(next);
        let (entries, _, _) = from_first.split(&end);
        entries
    }

    /// Calls `visit` with every entry, in order of names.
    pub fn for_each(&self, visit: &mut dyn FnMut(&Arc<str>, Rank, &Value)) {
        if let Some(node) = &self.0 {
            node.left.for_each(visit);
            visit(&node.name, node.rank, &node.value);
            node.right.for_each(visit);
        }
    }

    /// Calls `visit` with the entries whose names start with `prefix`, in order of names, until it
    /// returns false. Returns false if it was stopped in that way. Subtrees that cannot contain the
    /// prefix are skipped.
    fn for_each_with_prefix(
        &self,
        prefix: &str,
        visit: &mut dyn FnMut(&str, &Value) -> bool,
    ) -> bool {
        let Some(node) = &self.0 else { return true };
        let name = &*node.name;
        let has_prefix = node.name.starts_with(prefix);
        if name >= prefix && !node.left.for_each_with_prefix(prefix, visit) {
            return false;
        }
        if has_prefix && !visit(name, &node.value) {
            return false;
        }

        let is_past_prefix = name > prefix && !has_prefix;
        if is_past_prefix {
            return true;
        }
        node.right.for_each_with_prefix(prefix, visit)
    }

    /// The entries added since `earlier`, in order of names; None if any of its entries was removed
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
        let (left, equal, right) = earlier.split(&node.name);
        if !node.left.collect_added(&left, added) {
            return false;
        }

        match equal {
            Some((_, value)) if !value.ptr_eq(&node.value) && value != node.value => return false,
            Some(_) => {}
            None => added.push((node.name.clone(), node.value.clone())),
        }
        node.right.collect_added(&right, added)
    }

    /// Counts the names by visiting all of them.
    pub fn count(&self) -> usize {
        self.0
            .as_ref()
            .map_or(0, |node| 1 + node.left.count() + node.right.count())
    }

    /// Calls `visit` with the names of the entries that no other view shares. While the views from
    /// which this one was just made still exist, these are the entries that making it has allocated.
    pub fn for_each_unshared(&self, visit: &mut impl FnMut(&str)) {
        if let Some(node) = &self.0
            && Arc::strong_count(node) == 1
        {
            visit(&node.name);
            node.left.for_each_unshared(visit);
            node.right.for_each_unshared(visit);
        }
    }

    /// The address of the root, with which snapshots find shared subtrees.
    pub fn identity(&self) -> Option<usize> {
        self.0.as_ref().map(|node| Arc::as_ptr(node) as usize)
    }

    /// The entry at the root and its two subtrees.
    pub fn parts(&self) -> Option<(&Arc<str>, Rank, &Value, &ValueView, &ValueView)> {
        let node = self.0.as_ref()?;
        Some((&node.name, node.rank, &node.value, &node.left, &node.right))
    }

    /// Rebuilds a node from the result of [`ValueView::parts`].
    pub fn from_parts(
        name: Arc<str>,
        rank: Rank,
        value: Value,
        left: ValueView,
        right: ValueView,
    ) -> ValueView {
        let priority = priority_of(&name);
        ValueView(Some(Arc::new(Node {
            name,
            priority,
            rank,
            value,
            left,
            right,
        })))
    }
}

impl Node {
    /// Builds a map whose root has this node's name, and the given entry and subtrees. `original`
    /// must be the map whose root is this node. It is returned if nothing has changed, so that
    /// shared subtrees stay shared.
    fn replaced(
        &self,
        original: &ValueView,
        rank: Rank,
        value: &Value,
        left: ValueView,
        right: ValueView,
    ) -> ValueView {
        // The values need no comparison, because an equal rank means the same write.
        if rank == self.rank && left.ptr_eq(&self.left) && right.ptr_eq(&self.right) {
            return original.clone();
        }
        ValueView(Some(Arc::new(Node {
            name: self.name.clone(),
            priority: self.priority,
            rank,
            value: value.clone(),
            left,
            right,
        })))
    }
}

/// FNV-1a, followed by the SplitMix64 step that `Fence::hash` implements. Short names hash badly
/// without that step.
fn priority_of(name: &str) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in name.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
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
            if !OutputKind::File.matches(name) {
                all.insert(name.clone(), value.clone());
            }
        });
        all
    }

    /// The scope without its parameters; None if it has no artifacts either.
    pub fn only_artifacts(&self) -> Option<Arc<Scope>> {
        Scope::stack(
            self.overlay.artifacts(),
            self.base.as_ref().and_then(|base| base.only_artifacts()),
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

    /// Returns the artifacts of earlier steps in order of precedence: where several contain a path,
    /// the last one counts.
    pub fn artifacts(&self) -> Vec<Artifact> {
        self.artifacts_where(&|_| true)
    }

    /// Like [`Self::artifacts`], but decodes only those whose [path](Artifact::path) is wanted.
    pub fn artifacts_where(&self, is_wanted: &dyn Fn(&str) -> bool) -> Vec<Artifact> {
        let mut all = SortedMap::new();
        self.for_each_ranked(&mut |name, depth, rank, value| {
            if artifact::path_in_key(name).is_some_and(is_wanted)
                && let Some(artifact) = Artifact::from_output(name, value)
            {
                let precedence = (depth, rank, artifact::position(value));
                all.insert(name.clone(), (precedence, artifact));
            }
        });
        let mut all: Vec<_> = all.into_values().collect();
        all.sort_by(|(a, _), (b, _)| a.cmp(b));
        all.into_iter().map(|(_, artifact)| artifact).collect()
    }

    /// Calls `visit` with the artifacts whose paths start with `prefix`, the innermost first, until it
    /// returns false.
    pub fn artifacts_with_prefix(&self, prefix: &str, visit: &mut dyn FnMut(Artifact) -> bool) {
        let prefix = OutputKind::File.key(prefix);
        let mut current = Some(self);
        let mut read = |name: &str, value: &Value| match Artifact::from_output(name, value) {
            Some(artifact) => visit(artifact),
            None => true,
        };
        while let Some(scope) = current {
            if !scope.overlay.for_each_with_prefix(&prefix, &mut read) {
                return;
            }
            current = scope.base.as_deref();
        }
    }

    /// Calls `visit` with the keys and values of the [`changed_files`] of earlier steps.
    pub fn for_each_changed_file(&self, visit: &mut dyn FnMut(&str, &Value)) {
        let prefix = OutputKind::File.key(changed_files::PREFIX);
        self.overlay
            .for_each_with_prefix(&prefix, &mut |key, value| {
                visit(key, value);
                true
            });
        if let Some(base) = &self.base {
            base.for_each_changed_file(visit);
        }
    }

    /// Calls `visit` with all values, the innermost first, until it returns false.
    pub fn for_each_while(&self, visit: &mut dyn FnMut(&Value) -> bool) {
        let goes_on = self
            .overlay
            .for_each_with_prefix("", &mut |_, value| visit(value));
        if goes_on && let Some(base) = &self.base {
            base.for_each_while(visit);
        }
    }

    /// Visits all entries, the outermost first.
    pub fn for_each(&self, visit: &mut dyn FnMut(&Arc<str>, &Value)) {
        self.for_each_ranked(&mut |name, _, _, value| visit(name, value));
    }

    /// Like [`Self::for_each`], with the depth and rank of each entry. Returns this scope's depth.
    fn for_each_ranked(&self, visit: &mut Visit<'_>) -> u32 {
        let depth = self
            .base
            .as_ref()
            .map_or(0, |base| 1 + base.for_each_ranked(visit));
        self.overlay
            .for_each(&mut |name, rank, value| visit(name, depth, rank, value));
        depth
    }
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
        view.for_each(&mut |name, rank, value| {
            all.push((name.to_string(), rank, value.unquoted()))
        });
        all
    }

    #[test]
    fn artifacts_are_ordered_by_rank() {
        let file = |path: &str| {
            let blob = crate::ids::Digest::of(path.as_bytes());
            artifact::ArtifactFile {
                path: path.into(),
                blob,
                size: 1,
                is_executable: false,
                is_stored: true,
            }
        };

        let seen = |files: &[(&str, Rank)]| {
            let overlay = files
                .iter()
                .fold(ValueView::default(), |view, (path, rank)| {
                    let output = file(path).to_output();
                    view.with(&output.key, *rank, output.value)
                });
            let files = Scope {
                overlay,
                base: None,
            }
            .artifacts();
            files
                .iter()
                .map(|file| file.path().to_owned())
                .collect::<Vec<_>>()
        };

        assert_eq!(
            seen(&[("a", 1), ("a/b", 2), ("a.c", 1)]),
            ["a", "a.c", "a/b"]
        );
        assert_eq!(
            seen(&[("a", 3), ("a/b", 2), ("a/c/d", 1)]),
            ["a/c/d", "a/b", "a"]
        );
    }

    #[test]
    fn artifacts_are_separated_from_parameters_with_similar_names() {
        let files = [("file a", 3, "1"), ("file é/b", 2, "2")];
        let parameters = [
            ("a", 1, ""),
            ("file", 1, ""),
            ("file!", 1, ""),
            ("file_a", 1, ""),
        ];
        assert_eq!(
            text(&view(&parameters).join(&view(&files)).artifacts()),
            text(&view(&files))
        );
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
