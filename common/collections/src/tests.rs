//! The collections of the standard library are the model.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::{SortedMap, SortedSet};

/// A map and its model, which get the same random operations.
struct Trial {
    map: SortedMap<u32, u32>,
    model: BTreeMap<u32, u32>,
    keys: u32,
    random: u64,
}

impl Trial {
    fn below(&mut self, bound: u32) -> u32 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as u32 % bound
    }

    fn bound(&mut self, key: u32) -> Bound<u32> {
        [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][self.below(3) as usize]
    }

    fn add(&mut self) {
        let key = self.below(self.keys);
        let value = self.below(100);
        if value < 50 {
            assert_eq!(self.map.insert(key, value), self.model.insert(key, value));
        } else {
            *self.map.entry(key).or_default() += value;
            *self.model.entry(key).or_default() += value;
        }
    }

    fn remove(&mut self) {
        let key = self.below(self.keys);
        match self.below(3) {
            0 => assert_eq!(self.map.pop_first(), self.model.pop_first()),
            1 => assert_eq!(self.map.pop_last(), self.model.pop_last()),
            _ => assert_eq!(self.map.remove(&key), self.model.remove(&key)),
        }
    }

    /// These operations sort the vector, so that the next change has to build a new index.
    fn change_all(&mut self) {
        let key = self.below(self.keys);
        match self.below(3) {
            0 => assert!(self.map.iter_mut().eq(&mut self.model)),
            1 => {
                self.map.retain(|_, value| *value != key);
                self.model.retain(|_, value| *value != key);
            }
            _ => {
                let mut upper = self.map.split_off(&key);
                assert!(upper.iter().eq(self.model.range(key..)));
                self.map.append(&mut upper);
            }
        }
        assert!(self.map.iter().eq(&self.model));
    }

    fn compare_near_a_key(&mut self) {
        let key = self.below(self.keys);
        assert_eq!(self.map.get(&key), self.model.get(&key));
        assert_eq!(self.map.len(), self.model.len());
        assert_eq!(self.map.last_key_value(), self.model.last_key_value());

        let end = key + 1 + self.below(5);
        let bounds = (self.bound(key), self.bound(end));
        let mut range = self.map.range(bounds);
        let mut expected = self.model.range(bounds);
        for _ in 0..3 {
            assert_eq!(range.next(), expected.next());
            assert_eq!(range.next_back(), expected.next_back());
        }
    }

    fn compare_all(&self) {
        assert!(self.map.iter().eq(&self.model));
        assert!(self.map.values().rev().eq(self.model.values().rev()));
        assert!(self.map.clone().into_iter().eq(self.model.clone()));
        assert_eq!(
            self.map.keys().skip(1).len(),
            self.model.keys().skip(1).len()
        );
        assert_eq!(self.map, SortedMap::from_iter(self.model.clone()));
    }
}

#[test]
fn a_map_behaves_like_a_btree_map() {
    // The map stays a sorted vector, crosses that limit, and gets several pages.
    for keys in [20, 80, 6_000] {
        let mut trial = Trial {
            map: SortedMap::new(),
            model: BTreeMap::new(),
            keys,
            random: keys.into(),
        };
        for step in 0..60_000 {
            let is_growing = (step / (2 * keys)).is_multiple_of(2);
            let percent_added = if is_growing { 80 } else { 15 };
            if trial.below(100) < percent_added {
                trial.add();
            } else {
                trial.remove();
            }
            if trial.below(keys / 4) == 0 {
                trial.compare_all();
                trial.change_all();
            }
            trial.compare_near_a_key();
        }
    }
}

#[test]
fn a_sorted_vector_of_whole_pages_takes_a_key_anywhere() {
    for key in [0, 2_047, 2_049, 4_097] {
        let mut set: SortedSet<u32> = (1..=2_048).map(|number| 2 * number).collect();
        let mut model: BTreeSet<u32> = set.iter().copied().collect();
        set.retain(|_| true);
        assert_eq!(set.insert(key), model.insert(key));
        assert!(set.iter().eq(&model));
    }
}

#[test]
fn sets_combine_like_btree_sets() {
    let multiples = |step| (0..200).step_by(step);
    for (left, right) in [(2, 3), (3, 2), (6, 2), (2, 6), (200, 7)] {
        let set = SortedSet::from_iter(multiples(left));
        let other = SortedSet::from_iter(multiples(right));
        let model = BTreeSet::from_iter(multiples(left));
        let other_model = BTreeSet::from_iter(multiples(right));

        assert!(set.union(&other).eq(model.union(&other_model)));
        assert!(set.difference(&other).eq(model.difference(&other_model)));
        assert!(
            set.intersection(&other)
                .eq(model.intersection(&other_model))
        );
        assert!(set.range(5..=60).eq(model.range(5..=60)));
        assert_eq!(set.is_subset(&other), model.is_subset(&other_model));
        assert_eq!(set.cmp(&other), model.cmp(&other_model));
    }
}

#[test]
fn the_encodings_are_those_of_the_standard_collections() {
    type Nested = SortedMap<String, SortedSet<u32>>;
    let mut map = Nested::new();
    let mut model = BTreeMap::<String, BTreeSet<u32>>::new();
    for number in (0..3_000).rev() {
        let key = (number % 50).to_string();
        map.entry(key.clone()).or_default().insert(number);
        model.entry(key).or_default().insert(number);
    }

    let config = bincode::config::standard().with_limit::<100_000>();
    let bytes = bincode::encode_to_vec(&model, config).unwrap();
    assert_eq!(bincode::encode_to_vec(&map, config).unwrap(), bytes);
    let (decoded, _) = bincode::decode_from_slice::<Nested, _>(&bytes, config).unwrap();
    assert_eq!(decoded, map);

    let json = serde_json::to_string(&model).unwrap();
    assert_eq!(serde_json::to_string(&map).unwrap(), json);
    assert_eq!(serde_json::from_str::<Nested>(&json).unwrap(), map);
    assert_eq!(format!("{map:?}"), format!("{model:?}"));
}
