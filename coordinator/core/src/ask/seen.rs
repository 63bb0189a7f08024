//! The values that an attempt saw, for its record: parameters that steps wrote, and files it got.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::data::{DataFile, Pattern};
use dagmar_common::limits::ATTEMPT_SEEN_BYTES_MAX;
use dagmar_common::output::OutputKind;
use dagmar_common::value::Value;
use dagmar_common::view::{Rank, View};

/// The memory of the records of one frame.
#[derive(Default)]
pub(super) struct Seen {
    /// Parameters already written to a record of this frame: name, and rank of the writer.
    told: BTreeSet<(Arc<str>, Rank)>,
    /// Subtrees of views already written whole, by identity; they are skipped.
    passed: BTreeSet<usize>,
    /// No other record of this frame is asked for. A watcher gets one at each change, so its cost
    /// must not grow with the number of parameters.
    pub is_alone: bool,
}

impl Seen {
    /// Notes the outputs that a record of this frame names.
    pub fn wrote<'a>(&mut self, outputs: impl Iterator<Item = (&'a Arc<str>, Rank)>) {
        self.told.extend(outputs.map(|(name, rank)| (name.clone(), rank)));
    }

    /// All that a step saw beyond the run's initial values. Where that is too much, only what no
    /// earlier record of this frame has written: a long chain would otherwise repeat it at every
    /// link. A record that stands alone has nothing of it then. Of files, only those that the
    /// patterns in `got` choose.
    pub fn by(&mut self, around: &[View], view: &View, got: &[Pattern]) -> Vec<(Arc<str>, Value)> {
        let (mut all, mut room) = (BTreeMap::new(), ATTEMPT_SEEN_BYTES_MAX);
        let mut views = around.iter().chain([view]);
        let is_whole = views.all(|view| gather(view, &mut all, &mut room));
        let mut untold = BTreeMap::new();
        if !self.is_alone {
            self.tell(view, &mut untold);
        }
        let mut seen = if is_whole { all } else { untold };
        if !got.is_empty() {
            let mut add = |name: &Arc<str>, _, value: &Value| {
                let file = DataFile::read(name, value);
                if file.is_some_and(|file| got.iter().any(|one| one.matches(&file.path))) {
                    seen.insert(name.clone(), value.clone());
                }
            };
            around.iter().chain([view]).for_each(|view| view.each(&mut add));
        }
        seen.into_iter().collect()
    }

    /// Collects what no record of this frame has written yet. Subtrees written whole are skipped by
    /// identity, so a view that many steps share costs once; the result does not depend on sharing.
    fn tell(&mut self, view: &View, untold: &mut BTreeMap<Arc<str>, Value>) {
        let (Some(identity), Some((name, rank, value, left, right))) =
            (view.identity(), view.parts())
        else {
            return;
        };
        if !self.passed.insert(identity) {
            return;
        }
        self.tell(left, untold);
        if !OutputKind::File.matches(name) && self.told.insert((name.clone(), rank)) {
            untold.insert(name.clone(), value.clone());
        }
        self.tell(right, untold);
    }
}

/// Overlays the parameters of `view` on `all`; false if they exceed the room left.
fn gather(view: &View, all: &mut BTreeMap<Arc<str>, Value>, room: &mut usize) -> bool {
    let Some((name, _, value, left, right)) = view.parts() else { return true };
    if !OutputKind::File.matches(name) {
        let Some(rest) = room.checked_sub(name.len() + value.spelled().len() + 1) else {
            return false;
        };
        *room = rest;
        all.insert(name.clone(), value.clone());
    }
    gather(left, all, room) && gather(right, all, room)
}
