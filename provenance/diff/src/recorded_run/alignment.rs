//! Gives the calls and streamed items of two runs the same paths, so that they can be compared.
//!
//! Each call that a `@dynamic` function has made, and each item of a streamed map, is a frame. Its
//! number, such as the 3 in `each.3.fit`, says when it was first added, which depends on timing and
//! on retries. Calls are therefore paired by their keys, and items by their positions in the list.
//! One run keeps its numbers, and the frames of the other are renumbered to match.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use dagmar_run_log::{FrameContent, FrameRecord};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Digest;

/// The calls and streamed items of a run, without their values.
#[derive(Default)]
pub(super) struct FrameIdentities {
    /// By the dot path of a composite, and then by the number of the frame.
    composites: SortedMap<String, SortedMap<u32, Identity>>,
    dropped: HashSet<Arc<str>>,
}

/// Identifies a frame independently of the order in which frames were added.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Identity {
    Key(Digest),
    Position(u32),
}

impl FrameIdentities {
    pub fn push(&mut self, frame: &FrameRecord) {
        let (Some(added), Some(number)) = (&frame.added, frame.number()) else {
            return;
        };
        if added.is_dropped {
            self.dropped.insert(frame.path.clone());
            return;
        }
        let position = match &added.content {
            FrameContent::Item(item) => item.position,
            FrameContent::Call(_) => None,
        };
        let identity = position.map_or(Identity::Key(added.key), Identity::Position);
        let frames = self
            .composites
            .entry(frame.composite().to_owned())
            .or_default();
        frames.insert(number, identity);
    }

    /// Whether the step at a dot path is in a frame that is no part of the run's result.
    pub fn is_dropped(&self, path: &str) -> bool {
        path.match_indices('.')
            .any(|(end, _)| self.dropped.contains(&path[..end]))
    }
}

/// Translates the paths of the `source` run into those of the `target` run.
pub(super) struct Renumbering<'a> {
    source: &'a FrameIdentities,
    target: &'a FrameIdentities,
    /// The new numbers of frames, by the path of their composite in the source run.
    numbers: HashMap<String, HashMap<u32, u32>>,
}

impl<'a> Renumbering<'a> {
    pub fn new(source: &'a FrameIdentities, target: &'a FrameIdentities) -> Self {
        Renumbering {
            source,
            target,
            numbers: HashMap::new(),
        }
    }

    pub fn translate(&mut self, path: &str) -> String {
        let old: Vec<&str> = path.split('.').collect();
        let mut new: Vec<String> = old.iter().map(ToString::to_string).collect();
        // Names of steps alternate with keys of frames.
        for index in (1..old.len()).step_by(2) {
            let composite = old[..index].join(".");
            let Some(own) = self.source.composites.get(&composite) else {
                continue;
            };
            let other = self.target.composites.get(&new[..index].join("."));
            let numbers = self
                .numbers
                .entry(composite)
                .or_insert_with(|| pair_frames(own, other.unwrap_or(&SortedMap::new())));
            if let Ok(number) = old[index].parse::<u32>()
                && let Some(paired) = numbers.get(&number)
            {
                new[index] = paired.to_string();
            }
        }
        new.join(".")
    }
}

/// Gives each of the `own` frames a distinct number: that of its partner, if it has one.
fn pair_frames(
    own: &SortedMap<u32, Identity>,
    other: &SortedMap<u32, Identity>,
) -> HashMap<u32, u32> {
    let mut partners: HashMap<Identity, u32> = other
        .iter()
        .map(|(number, identity)| (*identity, *number))
        .collect();
    let mut numbers = HashMap::new();
    let mut unpaired = Vec::new();
    for (&number, identity) in own {
        if let Some(partner) = partners.remove(identity) {
            numbers.insert(number, partner);
        } else {
            unpaired.push(number);
        }
    }

    // The rest is paired in order, so that a call with other arguments shows as one difference. If
    // the other run has an ordinary map here, this order numbers the items by their positions.
    unpaired.sort_by_key(|number| match own[number] {
        Identity::Position(position) => position,
        Identity::Key(_) => *number,
    });
    let remaining: SortedSet<u32> = partners.into_values().collect();
    let unused = (0..u32::MAX).filter(|number| !other.contains_key(number));
    numbers.extend(
        unpaired
            .into_iter()
            .zip(remaining.into_iter().chain(unused)),
    );
    numbers
}
