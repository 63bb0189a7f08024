//! Finds the streams of a graph, and the steps from which they get their items.
//!
//! A map with `stream: true` starts on each item as soon as that item is known. Its `owner`, a task
//! or another map, writes the list. The two are joined by an ordinary edge, so a program that
//! ignores `stream` runs the map over the finished list, and gets the same result.
//!
//! Items can run before their owner has ended, so they never see its outputs. [`Graph::reader_of`]
//! finds the steps for which that would make a difference.

use super::{Composite, EdgeKind, Function, Graph, NodeKind, Task, TaskCommand};
use crate::collections::{SortedMap, SortedSet};
use crate::ids::{NodeNo, SectionNo};

/// The number of streams that one step can feed, directly and through other streams. It bounds the
/// work that a coordinator does for each item.
pub const STREAMS_PER_PRODUCER_MAX: usize = 64;

/// A map with `stream`, and its owner in the same section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stream {
    pub map: NodeNo,
    pub owner: NodeNo,
}

/// A step inside a composite, at any depth.
#[derive(Clone, Copy, Debug)]
pub struct NestedStep<'g> {
    pub section: SectionNo,
    pub node: NodeNo,
    pub name: &'g str,
    pub kind: NodeKind,
}

impl Composite {
    pub fn is_stream(&self) -> bool {
        self.items().is_some_and(|items| items.stream)
    }
}

impl Graph {
    /// The streams of a section, each after its owner. A map is left out if it has no owner, or
    /// exceeds [`STREAMS_PER_PRODUCER_MAX`]. The compiler refuses both.
    pub fn streams(&self, number: SectionNo) -> Vec<Stream> {
        let mut streams = self.streams_with_owners(number);
        streams.sort_by_key(|stream| self.section(number).rank(stream.map));

        // The producer of a stream is the first step of its chain of owners.
        let mut producers = SortedMap::new();
        let mut counts: SortedMap<NodeNo, usize> = SortedMap::new();
        streams.retain(|stream| {
            let producer = *producers.get(&stream.owner).unwrap_or(&stream.owner);
            producers.insert(stream.map, producer);
            let count = counts.entry(producer).or_default();
            *count += 1;
            *count <= STREAMS_PER_PRODUCER_MAX
        });
        streams
    }

    /// Pairs each stream with the direct predecessor that writes its list.
    fn streams_with_owners(&self, number: SectionNo) -> Vec<Stream> {
        let section = self.section(number);
        let list_of = |node| self.streamed_list(section.kind(node));
        if !section.nodes().any(|node| list_of(node).is_some()) {
            return Vec::new();
        }

        let mut owners = SortedMap::new();
        for source in section.nodes() {
            // Computed only if a stream follows, because it visits all steps inside `source`.
            let mut lists = None;
            for (edge, map) in section.edges(source).iter() {
                if !matches!(edge, EdgeKind::Next | EdgeKind::Needs) {
                    continue;
                }
                let Some(list) = list_of(map) else {
                    continue;
                };
                let lists = lists.get_or_insert_with(|| self.growing_lists(section.kind(source)));
                if lists.contains(list) {
                    // If two steps write the list, the later one in topological order wins.
                    let owner = owners.entry(map).or_insert(source);
                    if section.rank(source) > section.rank(*owner) {
                        *owner = source;
                    }
                }
            }
        }
        owners
            .into_iter()
            .map(|(map, owner)| Stream { map, owner })
            .collect()
    }

    /// The name of the list over which a step iterates, if it is a map with `stream`.
    pub fn streamed_list(&self, kind: NodeKind) -> Option<&str> {
        let NodeKind::Composite(number) = kind else {
            return None;
        };
        self.composite(number).items()?.streamed_list()
    }

    /// The outputs of a step whose elements can be known before it ends.
    fn growing_lists(&self, kind: NodeKind) -> SortedSet<&str> {
        let can_own_stream = match kind {
            NodeKind::Task(task) => self.task(task).returns.len() == 1,
            NodeKind::Composite(number) => {
                let composite = self.composite(number);
                composite.is_map() && composite.reducer().is_none()
            }
            _ => false,
        };
        if can_own_stream {
            self.returned_within(kind)
        } else {
            SortedSet::new()
        }
    }

    /// The names in the `returns` of a step, and of the steps inside it.
    pub fn returned_within(&self, kind: NodeKind) -> SortedSet<&str> {
        let mut names = SortedSet::new();
        let mut seen_tasks = SortedSet::new();
        let nested = self.steps_within(kind).into_iter().map(|step| step.kind);
        for kind in nested.chain([kind]) {
            match kind {
                NodeKind::Task(task) if seen_tasks.insert(task) => {
                    let returns = &self.task(task).returns;
                    names.extend(returns.iter().map(|output| output.name.as_str()));
                }
                NodeKind::Wait(wait) => names.extend(self.wait(wait).output()),
                _ => {}
            }
        }
        names
    }

    /// The steps inside a composite; none for any other step.
    pub fn steps_within(&self, kind: NodeKind) -> Vec<NestedStep<'_>> {
        let sections_of = |kind| match kind {
            NodeKind::Composite(number) => self.composite(number).sections(),
            _ => Vec::new(),
        };
        let mut steps = Vec::new();
        let mut pending = sections_of(kind);
        while let Some(number) = pending.pop() {
            let section = self.section(number);
            for node in section.nodes() {
                pending.extend(sections_of(section.kind(node)));
                steps.push(NestedStep {
                    section: number,
                    node,
                    name: section.name(node),
                    kind: section.kind(node),
                });
            }
        }
        steps
    }

    /// Whether the keys of a step, other than its `when`, refer to a parameter.
    pub fn refers_to(&self, kind: NodeKind, name: &str) -> bool {
        match kind {
            NodeKind::Task(task) => self.task(task).referenced_names().any(|own| own == name),
            NodeKind::Wait(wait) => self.wait(wait).referenced_names().any(|own| own == name),
            NodeKind::Composite(number) => {
                self.composite(number).referenced_names().contains(&name)
            }
            NodeKind::Stub | NodeKind::Success | NodeKind::Fail => false,
        }
    }

    /// The first of `steps` that could read a parameter.
    pub fn reader_of<'g>(&self, steps: &[NestedStep<'g>], name: &str) -> Option<&'g str> {
        let may_read = |step: &&NestedStep<'g>| match step.kind {
            NodeKind::Task(task) if receives_all_parameters(self.task(task)) => true,
            kind => self.refers_to(kind, name) || self.condition_mentions(step, name),
        };
        steps.iter().find(may_read).map(|step| step.name)
    }

    /// The first of `steps` that could read an artifact.
    pub fn reader_of_artifacts<'g>(&self, steps: &[NestedStep<'g>]) -> Option<&'g str> {
        let may_read = |step: &&NestedStep<'g>| match step.kind {
            NodeKind::Task(task) => may_fetch_artifacts(self.task(task)),
            _ => false,
        };
        steps.iter().find(may_read).map(|step| step.name)
    }

    /// The state machine does not parse conditions, so any occurrence of the word counts.
    fn condition_mentions(&self, step: &NestedStep<'_>, name: &str) -> bool {
        let condition = self.condition(step.section, step.node);
        let Some(text) = condition.and_then(|condition| condition.when.as_deref()) else {
            return false;
        };
        let is_in_word = |c: char| c.is_alphanumeric() || c == '_';
        text.match_indices(name).any(|(start, _)| {
            !text[..start].ends_with(is_in_word)
                && !text[start + name.len()..].starts_with(is_in_word)
        })
    }
}

fn receives_all_parameters(task: &Task) -> bool {
    task.arguments.is_none() && !is_reducer(task)
}

/// Python code can ask for an artifact while it runs. Any other step has to declare it.
fn may_fetch_artifacts(task: &Task) -> bool {
    !task.catalog.get.is_empty()
        || !task.catalog.requested.is_empty()
        || (task.conversion().is_some() && !is_reducer(task))
}

fn is_reducer(task: &Task) -> bool {
    matches!(&task.function, Function::Process(TaskCommand::Python(function)) if function.is_reducer)
}
