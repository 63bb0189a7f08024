//! An ordered map that can be copied in constant time.
//!
//! Snapshots and readers on other threads need a copy of some tables while `apply` goes on changing
//! them. This map is a B+ tree whose copies share their nodes. A write copies only those nodes on
//! its path that are still shared.

use std::fmt;
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

/// A node with more items is split. Nodes are never merged, but an empty one is dropped.
const NODE_ITEMS_MAX: usize = 16;

#[derive(Clone)]
pub struct CowMap<K, V> {
    root: Arc<Node<K, V>>,
    len: usize,
}

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

#[derive(Clone)]
struct Child<K, V> {
    /// Lower keys belong to earlier children. The first child takes them whatever its `start` is.
    start: K,
    node: Arc<Node<K, V>>,
}

impl<K, V> CowMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn first(&self) -> Option<(&K, &V)> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(children) => node = &children[0].node,
                Node::Leaf(entries) => return entries.first().map(|(key, value)| (key, value)),
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        let mut entries = Entries::empty();
        entries.enter(&self.root);
        entries
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> CowMap<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(children) => node = &children[child_index(children, key)].node,
                Node::Leaf(entries) => return Some(&entries[entry_index(entries, key).ok()?].1),
            }
        }
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The entries whose keys are `start` or higher, in order.
    pub fn iter_from<'a>(
        &'a self,
        start: &K,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + Clone + use<'a, K, V> {
        let mut rest = Entries::empty();
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(children) => {
                    let index = child_index(children, start);
                    rest.branches.push(children[index + 1..].iter());
                    node = &children[index].node;
                }
                Node::Leaf(entries) => {
                    let (Ok(index) | Err(index)) = entry_index(entries, start);
                    rest.leaf = entries[index..].iter();
                    return rest;
                }
            }
        }
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let mut node = &mut self.root;
        loop {
            match Arc::make_mut(node) {
                Node::Branch(children) => {
                    let index = child_index(children, key);
                    node = &mut children[index].node;
                }
                Node::Leaf(entries) => {
                    let index = entry_index(entries, key).ok()?;
                    return Some(&mut entries[index].1);
                }
            }
        }
    }

    /// Returns the value that the key had before.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = Arc::make_mut(&mut self.root);
        let previous = root.insert(key, value);
        if let Some(upper) = root.split_if_full() {
            let lower = Child {
                start: root.start().clone(),
                node: self.root.clone(),
            };
            self.root = Arc::new(Node::Branch(vec![lower, upper]));
        }
        self.len += usize::from(previous.is_none());
        previous
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let value = Arc::make_mut(&mut self.root).remove(key)?;
        self.len -= 1;
        // A branch at the root keeps at least two children, so it never becomes empty.
        while let Node::Branch(children) = &*self.root
            && let [only] = children.as_slice()
        {
            self.root = only.node.clone();
        }
        Some(value)
    }
}

/// The child below which the key is, or would be inserted.
fn child_index<K: Ord, V>(children: &[Child<K, V>], key: &K) -> usize {
    children[1..].partition_point(|child| child.start <= *key)
}

fn entry_index<K: Ord, V>(entries: &[(K, V)], key: &K) -> Result<usize, usize> {
    entries.binary_search_by(|(other, _)| other.cmp(key))
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn item_count(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Branch(children) => children.len(),
        }
    }

    fn start(&self) -> &K {
        match self {
            Node::Leaf(entries) => &entries[0].0,
            Node::Branch(children) => &children[0].start,
        }
    }

    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Node::Leaf(entries) => match entry_index(entries, &key) {
                Ok(index) => Some(std::mem::replace(&mut entries[index].1, value)),
                Err(index) => {
                    entries.insert(index, (key, value));
                    None
                }
            },
            Node::Branch(children) => {
                let index = child_index(children, &key);
                let child = Arc::make_mut(&mut children[index].node);
                let previous = child.insert(key, value);
                if let Some(upper) = child.split_if_full() {
                    children.insert(index + 1, upper);
                }
                previous
            }
        }
    }

    /// Moves the upper half of a node with too many items into a new node.
    fn split_if_full(&mut self) -> Option<Child<K, V>> {
        if self.item_count() <= NODE_ITEMS_MAX {
            return None;
        }
        let upper = match self {
            Node::Leaf(entries) => Node::Leaf(take_upper_half(entries)),
            Node::Branch(children) => Node::Branch(take_upper_half(children)),
        };
        Some(Child {
            start: upper.start().clone(),
            node: Arc::new(upper),
        })
    }

    fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Node::Leaf(entries) => {
                let index = entry_index(entries, key).ok()?;
                Some(entries.remove(index).1)
            }
            Node::Branch(children) => {
                let index = child_index(children, key);
                let child = Arc::make_mut(&mut children[index].node);
                let value = child.remove(key);
                if child.item_count() == 0 {
                    children.remove(index);
                }
                value
            }
        }
    }
}

fn take_upper_half<T>(items: &mut Vec<T>) -> Vec<T> {
    let upper = items.split_off(items.len() / 2);
    // Keys often arrive in ascending order, and then the lower half never grows again.
    items.shrink_to_fit();
    upper
}

/// What is left to visit of a leaf, and of each branch above it.
struct Entries<'a, K, V> {
    branches: Vec<std::slice::Iter<'a, Child<K, V>>>,
    leaf: std::slice::Iter<'a, (K, V)>,
}

impl<'a, K, V> Entries<'a, K, V> {
    fn empty() -> Self {
        Entries {
            branches: Vec::new(),
            leaf: std::slice::Iter::default(),
        }
    }

    fn enter(&mut self, node: &'a Node<K, V>) {
        match node {
            Node::Leaf(entries) => self.leaf = entries.iter(),
            Node::Branch(children) => self.branches.push(children.iter()),
        }
    }
}

impl<K, V> Clone for Entries<'_, K, V> {
    fn clone(&self) -> Self {
        Entries {
            branches: self.branches.clone(),
            leaf: self.leaf.clone(),
        }
    }
}

impl<'a, K, V> Iterator for Entries<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.leaf.next() {
                return Some((key, value));
            }
            if let Some(child) = self.branches.last_mut()?.next() {
                self.enter(&child.node);
            } else {
                self.branches.pop();
            }
        }
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        CowMap {
            root: Arc::new(Node::Leaf(Vec::new())),
            len: 0,
        }
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for CowMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = CowMap::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for CowMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for CowMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}

/// The encoding is that of a `SortedMap`, or that of a `SortedSet` if the values are `()`.
impl<K: Encode, V: Encode> Encode for CowMap<K, V> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.len.encode(encoder)?;
        for entry in self.iter() {
            entry.encode(encoder)?;
        }
        Ok(())
    }
}

impl<C, K: Decode<C> + Ord + Clone, V: Decode<C> + Clone> Decode<C> for CowMap<K, V> {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let entries = dagmar_types::collections::SortedMap::<K, V>::decode(decoder)?;
        Ok(entries.into_iter().collect())
    }
}

impl<'de, C, K, V> bincode::BorrowDecode<'de, C> for CowMap<K, V>
where
    Self: Decode<C>,
{
    fn borrow_decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Self::decode(decoder)
    }
}

#[cfg(test)]
mod tests {

    use dagmar_types::collections::SortedMap;
    use dagmar_types::ids::Fence;

    use super::*;

    #[test]
    fn it_behaves_like_a_btree_map_and_its_copies_never_change() {
        const KEYS: u64 = 700;
        let mut map = CowMap::default();
        let mut model = SortedMap::new();
        let mut copies = Vec::new();
        for step in 0..24_000 {
            let key = Fence(step).hash() % KEYS;
            // The phases let the tree grow, lose whole branches, and become empty.
            match step / 1_000 % 6 {
                0 | 2 => assert_eq!(map.insert(key, step), model.insert(key, step)),
                1 => assert_eq!(map.remove(&(step % 400)), model.remove(&(step % 400))),
                3 => assert_eq!(map.remove(&key), model.remove(&key)),
                4 => assert_eq!(
                    map.get_mut(&key).map(std::mem::take),
                    model.get_mut(&key).map(std::mem::take)
                ),
                _ => assert_eq!(map.remove(&(step % KEYS)), model.remove(&(step % KEYS))),
            }

            assert_eq!(map.len(), model.len());
            assert_eq!(map.get(&key), model.get(&key));
            assert_eq!(map.first(), model.first_key_value());
            if step % 97 == 0 {
                assert!(map.iter_from(&key).eq(model.range(key..)));
                copies.push((map.clone(), model.clone()));
            }
        }

        for (map, model) in copies {
            assert!(map.iter().eq(&model));
        }
    }
}
