//! A balanced search tree (AVL) in which every node also summarises all entries below it.
//!
//! The scheduler asks questions such as "which is the first worker with 4 CPUs and 8 GB free?". If
//! a summary says that no worker in a subtree has more than 2 CPUs free, the search skips that
//! subtree. Similar entries are sorted next to each other, so that summaries say a lot.
//!
//! The shape of a tree depends on the order of insertions, and so differs between replicas. No
//! result does: ties are broken by id.

use std::cmp::Ordering;

use dagmar_types::collections::SortedMap;

/// Describes one entry, or the best case of several.
pub(super) trait Summary: Clone + PartialEq {
    /// The order of entries in the tree. It affects only the speed of searches.
    fn compare(&self, other: &Self) -> Ordering;

    /// Widens this summary, so that it also stands for the entries of `other`.
    fn merge(&mut self, other: &Self);
}

#[derive(Clone, Debug)]
pub(super) struct SummaryTree<Id, S> {
    entries: SortedMap<Id, S>,
    root: Link<Id, S>,
}

type Link<Id, S> = Option<Box<Node<Id, S>>>;

#[derive(Clone, Debug)]
struct Node<Id, S> {
    id: Id,
    entry: S,
    /// The summary, the lowest id and the height of the subtree that starts at this node.
    summary: S,
    lowest_id: Id,
    height: u8,
    left: Link<Id, S>,
    right: Link<Id, S>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Ranked<R, Id> {
    rank: R,
    id: Id,
}

/// A subtree of a node, or the node's own entry if `subtree` is None.
struct Part<'a, R, Id, S> {
    /// None if nothing in it has a rank.
    best_case: Option<Ranked<R, Id>>,
    subtree: Option<&'a Node<Id, S>>,
}

impl<Id, S> Default for SummaryTree<Id, S> {
    fn default() -> Self {
        SummaryTree {
            entries: SortedMap::new(),
            root: None,
        }
    }
}

impl<Id: PartialEq, S: PartialEq> PartialEq for SummaryTree<Id, S> {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl<Id: Copy + Ord, S: Summary> SummaryTree<Id, S> {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn get(&self, id: Id) -> Option<&S> {
        self.entries.get(&id)
    }

    /// The summary of all entries.
    pub fn summary(&self) -> Option<&S> {
        self.root.as_ref().map(|root| &root.summary)
    }

    /// Adds or replaces an entry, or removes it (None).
    pub fn set(&mut self, id: Id, entry: Option<S>) {
        if self.get(id) == entry.as_ref() {
            return;
        }
        let previous = match &entry {
            Some(entry) => self.entries.insert(id, entry.clone()),
            None => self.entries.remove(&id),
        };

        if let Some(previous) = previous {
            let keeps_position = entry
                .as_ref()
                .is_some_and(|entry| entry.compare(&previous).is_eq());
            if !keeps_position {
                remove(&mut self.root, id, &previous);
            }
        }
        if let Some(entry) = entry {
            insert(&mut self.root, id, entry);
        }
    }

    /// The entry with the lowest rank among those that have a rank and are accepted.
    ///
    /// `rank` is also called with summaries. It must rank a summary no higher than any of its
    /// entries, and may return None only if it does so for all of them. Which entries `accept` sees
    /// depends on the shape of the tree, except that it sees all ranked ones if it accepts none.
    pub fn best<R: Ord>(
        &self,
        rank: impl Fn(&S) -> Option<R>,
        mut accept: impl FnMut(Id) -> bool,
    ) -> Option<Id> {
        let mut best = None;
        self.root.as_ref()?.improve(&mut best, &rank, &mut accept);
        best.map(|best| best.id)
    }

    /// Like [`Self::best`], but returns all such entries on demand, the best one first.
    pub fn ranked<R: Ord>(
        &self,
        rank: impl Fn(&S) -> Option<R>,
        accept: impl Fn(Id) -> bool,
    ) -> impl Iterator<Item = Id> {
        // Single entries (None), and subtrees that have not been opened, by their best case.
        let mut pending = SortedMap::new();
        let mut to_open = self.root.as_deref();
        std::iter::from_fn(move || {
            loop {
                if let Some(node) = to_open.take() {
                    for Part { best_case, subtree } in node.parts(&rank) {
                        pending.extend(best_case.map(|best_case| (best_case, subtree)));
                    }
                }
                let (best, subtree) = pending.pop_first()?;
                to_open = subtree;
                if subtree.is_none() && accept(best.id) {
                    return Some(best.id);
                }
            }
        })
    }

    /// Whether an entry passes both tests. `may_match` must hold for the summaries above it too.
    pub fn any(&self, may_match: impl Fn(&S) -> bool, mut accept: impl FnMut(Id) -> bool) -> bool {
        self.root
            .as_ref()
            .is_some_and(|root| root.any(&may_match, &mut accept))
    }

    /// All entries that pass the test, in order of their ids.
    pub fn matching(&self, may_match: impl Fn(&S) -> bool) -> Vec<Id> {
        let mut found = Vec::new();
        self.any(may_match, |id| {
            found.push(id);
            false
        });
        found.sort_unstable();
        found
    }
}

impl<Id: Copy + Ord, S: Summary> Node<Id, S> {
    fn any(&self, may_match: &impl Fn(&S) -> bool, accept: &mut impl FnMut(Id) -> bool) -> bool {
        if !may_match(&self.summary) {
            return false;
        }
        if may_match(&self.entry) && accept(self.id) {
            return true;
        }
        let mut children = self.left.iter().chain(&self.right);
        children.any(|child| child.any(may_match, accept))
    }

    fn parts<R>(&self, rank: &impl Fn(&S) -> Option<R>) -> [Part<'_, R, Id, S>; 3] {
        let ranked = |summary: &S, id: Id| rank(summary).map(|rank| Ranked { rank, id });
        let own = Part {
            best_case: ranked(&self.entry, self.id),
            subtree: None,
        };
        let [left, right] = [self.left.as_deref(), self.right.as_deref()].map(|subtree| Part {
            best_case: subtree.and_then(|node| ranked(&node.summary, node.lowest_id)),
            subtree,
        });
        [own, left, right]
    }

    /// Replaces `best` if this subtree has a better entry.
    fn improve<R: Ord>(
        &self,
        best: &mut Option<Ranked<R, Id>>,
        rank: &impl Fn(&S) -> Option<R>,
        accept: &mut impl FnMut(Id) -> bool,
    ) {
        let mut parts = self.parts(rank);
        // The most promising part goes first, because its result usually rules out the others.
        parts.sort_unstable_by(|first, second| first.best_case.cmp(&second.best_case));

        for part in parts {
            let Some(best_case) = part.best_case else {
                continue;
            };
            if best.as_ref().is_some_and(|best| *best <= best_case) {
                return;
            }
            if let Some(child) = part.subtree {
                child.improve(best, rank, accept);
            } else if accept(self.id) {
                *best = Some(best_case);
            }
        }
    }

    /// On which side of this node an entry belongs.
    fn side_of(&self, id: Id, entry: &S) -> Ordering {
        entry.compare(&self.entry).then(id.cmp(&self.id))
    }

    fn summarise(&mut self) {
        self.summary = self.entry.clone();
        self.lowest_id = self.id;
        self.height = 1;
        for child in self.left.iter().chain(&self.right) {
            self.summary.merge(&child.summary);
            self.lowest_id = self.lowest_id.min(child.lowest_id);
            self.height = self.height.max(child.height + 1);
        }
    }

    /// By how much the right subtree is higher than the left one.
    fn balance_factor(&self) -> i16 {
        let height = |link: &Link<Id, S>| link.as_ref().map_or(0, |node| i16::from(node.height));
        height(&self.right) - height(&self.left)
    }

    /// Restores the balance and the summary after a change below this node.
    fn rebalance(&mut self) {
        let balance_factor = self.balance_factor();
        if balance_factor > 1 {
            if let Some(right) = &mut self.right
                && right.balance_factor() < 0
            {
                right.rotate_right();
            }
            self.rotate_left();
        } else if balance_factor < -1 {
            if let Some(left) = &mut self.left
                && left.balance_factor() > 0
            {
                left.rotate_left();
            }
            self.rotate_right();
        } else {
            self.summarise();
        }
    }

    fn rotate_left(&mut self) {
        let Some(mut other) = self.right.take() else {
            return;
        };
        self.right = other.left.take();
        self.summarise();
        std::mem::swap(self, &mut other);
        self.left = Some(other);
        self.summarise();
    }

    fn rotate_right(&mut self) {
        let Some(mut other) = self.left.take() else {
            return;
        };
        self.left = other.right.take();
        self.summarise();
        std::mem::swap(self, &mut other);
        self.right = Some(other);
        self.summarise();
    }
}

fn insert<Id: Copy + Ord, S: Summary>(link: &mut Link<Id, S>, id: Id, entry: S) {
    let Some(node) = link else {
        *link = Some(Box::new(Node {
            id,
            summary: entry.clone(),
            entry,
            lowest_id: id,
            height: 1,
            left: None,
            right: None,
        }));
        return;
    };
    match node.side_of(id, &entry) {
        Ordering::Less => insert(&mut node.left, id, entry),
        Ordering::Greater => insert(&mut node.right, id, entry),
        Ordering::Equal => node.entry = entry,
    }
    node.rebalance();
}

fn remove<Id: Copy + Ord, S: Summary>(link: &mut Link<Id, S>, id: Id, entry: &S) {
    let Some(node) = link else { return };
    match node.side_of(id, entry) {
        Ordering::Less => remove(&mut node.left, id, entry),
        Ordering::Greater => remove(&mut node.right, id, entry),
        Ordering::Equal => {
            let Some(successor) = take_first(&mut node.right) else {
                *link = node.left.take();
                return;
            };
            node.id = successor.id;
            node.entry = successor.entry;
        }
    }
    node.rebalance();
}

/// Removes the leftmost node of a subtree, and returns it.
fn take_first<Id: Copy + Ord, S: Summary>(link: &mut Link<Id, S>) -> Link<Id, S> {
    let node = link.as_mut()?;
    if let Some(first) = take_first(&mut node.left) {
        node.rebalance();
        return Some(first);
    }
    let rest = node.right.take();
    std::mem::replace(link, rest)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use dagmar_state_types::effect::mix_hash;

    impl Summary for u64 {
        fn compare(&self, other: &Self) -> Ordering {
            self.cmp(other)
        }

        fn merge(&mut self, other: &Self) {
            *self = (*self).max(*other);
        }
    }

    #[test]
    fn a_search_agrees_with_a_scan_and_visits_few_nodes() {
        let mut tree = SummaryTree::default();
        // Ascending entries would turn an unbalanced tree into a list.
        for id in 0..1_000_u64 {
            tree.set(id, Some(id));
        }

        for round in 0..3_000 {
            let random = |salt: u64| mix_hash(salt << 32, round) % 1_000;
            tree.set(random(1), (round % 3 > 0).then(|| random(2)));
            let needed = random(3);
            let visits = Cell::new(0);
            let rank = |free: &u64| {
                visits.set(visits.get() + 1);
                (*free >= needed).then_some(())
            };
            let scanned = tree.entries.iter().find(|(_, free)| **free >= needed);
            assert_eq!(tree.best(rank, |_| true), scanned.map(|(id, _)| *id));
            assert!(visits.get() < 200, "{visits:?}");
            let all = tree
                .entries
                .keys()
                .copied()
                .filter(|id| tree.entries[id] >= needed);
            assert!(tree.ranked(rank, |_| true).take(3).eq(all.take(3)));
        }
    }
}
