//! Starts a map with `stream: true`, and decides which values its items see.
//!
//! A stream starts early once the step that writes its list (`owner`) has sent an element and is
//! the only step that it still waits for. Otherwise it starts like any other step. In both cases
//! its items see no output of the owner, so that their inputs do not depend on timing.

use dagmar_types::error::sanitize;
use dagmar_types::graph::{EdgeKind, NestedStep};
use dagmar_types::ids::CompositeNo;
use dagmar_types::output::OutputSource;
use dagmar_types::scope::{Rank, ValueView};

use crate::rules::RunTurn;
use crate::rules::node_end::rank_of;
use crate::state::node::NodeFlags;
use crate::state::run::RunRow;
use crate::state::stream::{StreamItems, StreamPhase};
use crate::state::{footprint, scope};

impl RunTurn<'_> {
    pub(super) fn try_to_start_early(&mut self, row: u32) {
        let Some(owner) = self.run.stream_owner(row) else {
            return;
        };
        if !self.waits_only_for(row, owner) || self.inbox(row).has_tried_to_start {
            return;
        }
        self.inbox(row).has_tried_to_start = true;

        // The edge from the owner will bring these values and this flag only when it ends.
        let inherited = self.run.nodes.get(owner).view.clone();
        self.extend_view(row, &inherited);
        if self.continues_handler(owner, row) {
            self.run.nodes.get_mut(row).flags.set(NodeFlags::IN_HANDLER);
        }

        // A map that will not run is skipped later, when the edge ends.
        let is_disabled = self
            .run
            .condition(row)
            .is_some_and(|condition| condition.when.is_none());
        if !is_disabled && !self.is_stopped(row) {
            self.start_if_condition_holds(row);
        }
    }

    /// Whether the edges will let the node at `row` run if, and only if, `owner` succeeds.
    fn waits_only_for(&self, row: u32, owner: u32) -> bool {
        self.run.pending_edges(row) == 1
            && !self.run.nodes.get(owner).status.has_ended()
            && !self.run.nodes.get(row).flags.has(NodeFlags::NEEDS_UNMET)
            && !self.condition_overrides_join(row)
    }

    /// Whether `owner` belongs to a failure handler, and `row` is its `next`.
    fn continues_handler(&self, owner: u32, row: u32) -> bool {
        let (section, source) = self.run.locate(owner);
        let (_, target) = self.run.locate(row);
        let mut edges = self.run.graph.graph.section(section).edges(source).iter();
        self.run.nodes.get(owner).flags.has(NodeFlags::IN_HANDLER)
            && edges.any(|edge| edge == (EdgeKind::Next, target))
    }

    /// Starts a stream whose condition holds.
    pub(in crate::rules) fn start_stream(&mut self, row: u32, composite: CompositeNo) {
        // A node is started again when the leader has computed the list that it asked for.
        if let Some(group) = self.run.started_group(row) {
            return self.read_final_list(row, group);
        }

        let group = self.start_open_ended(row, composite);
        let view = self.run.view_without_owners(row);
        let items = self.run.earlier_stream_items(row);
        self.units += (view.count() + items.keys.len()) as u32 / self.ruleset.edges_per_unit;
        self.charge(footprint::GROUP + footprint::of_new_view(&view));
        self.charge(footprint::STREAM_ITEM * items.keys.len() as u64);

        let group = self.run.groups.get_mut(group);
        group.view = view;
        group.stream = Some(Box::new(items));
        if self.run.pending_edges(row) == 0 {
            self.inbox(row).phase = StreamPhase::Draining;
        }
        self.wake_stream(row);
        self.report_yield_limit(row);
    }
}

impl RunRow {
    /// After `dagmar retry`, gives each earlier item its earlier number. Kept results are looked up
    /// by path, and the path of an item contains its number.
    fn earlier_stream_items(&self, row: u32) -> StreamItems {
        let mut items = StreamItems::default();
        let Some(imported) = &self.imported else {
            return items;
        };
        for frame in imported.added_frames(&self.path(row)) {
            if let Some(added) = &frame.added
                && let Some(number) = frame.number()
            {
                items.reserve(number, added.key);
            }
        }
        items
    }

    /// The values that the stream at `row` has inherited, except those from its chain of owners.
    fn view_without_owners(&self, row: u32) -> ValueView {
        let owners: Vec<u32> = self.stream_owners(row).collect();
        let mut view = ValueView::default();
        self.nodes.get(row).view.for_each_entry(&mut |entry, rank| {
            if !owners.iter().any(|owner| self.has_written(*owner, rank)) {
                view = view.with_entry(entry.clone(), rank);
            }
        });
        view
    }

    /// Whether a value that has this rank in a view is an output of the node at `row`.
    pub(super) fn has_written(&self, row: u32, value_rank: Rank) -> bool {
        let (section, node) = self.locate(row);
        [OutputSource::File, OutputSource::Variable]
            .map(|source| rank_of(self.rank(section, node), source))
            .contains(&value_rank)
    }

    /// Returns an error message if a generated step, or its condition, could read the list of an
    /// enclosing stream.
    pub(in crate::rules) fn describe_missed_list(&self, row: u32) -> Option<String> {
        let graph = &self.graph.graph;
        let could_read = |list: &&str| {
            let (section, node) = self.locate(row);
            let step = NestedStep {
                section,
                node,
                name: graph.section(section).name(node),
                kind: self.kind(row),
            };
            graph.reader_of(&[step], list).is_some()
        };
        let lists = scope::lists_missed_by_generated_step(self, row);
        let list = sanitize(lists.into_iter().find(could_read)?);
        Some(format!(
            "this step could read `{list}`, which exists only after the step that feeds its stream \
             has ended; list only its other inputs under `with`, or remove `stream`"
        ))
    }

    /// Why the step at `row` must not run in a stream. The compiler checks the same, but cannot know
    /// the steps that are generated while the run goes on.
    pub(in crate::rules) fn refusal_inside_stream(&self, row: u32) -> Option<&'static str> {
        let is_refused = self.graph.graph.runs_once(self.kind(row)) && self.is_inside_stream(row);
        is_refused.then_some(
            "a step with `idempotent: false` cannot run in a stream, whose items may be dropped \
             later; move it to a later map, or remove `stream`",
        )
    }
}
