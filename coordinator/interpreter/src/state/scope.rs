//! The values that a node sees, by precedence: outputs of its ancestors, the values of its frame,
//! and the views of the enclosing composites.
//!
//! For example, a step in a map looks a name up in the outputs of the steps before it in the same
//! item, then in the item itself, then in what the map node saw, and finally in the parameters of
//! the run.

use std::sync::Arc;

use dagmar_types::graph::{CompositeMode, MapItems, NodeKind};
use dagmar_types::lease::MapNames;
use dagmar_types::scope::{Rank, Scope, ValueView};
use dagmar_types::value::Value;

use crate::state::composite::GroupRow;
use crate::state::frame::FrameRow;
use crate::state::run::RunRow;

/// Finds one value by name, as the node at `row` sees it.
pub fn find(run: &RunRow, row: u32, name: &str) -> Option<Value> {
    let node = run.nodes.get(row);
    match node.view.get(name) {
        Some((_, value)) => Some(value.clone()),
        None => find_inherited(run, run.frames.get(node.frame), name),
    }
}

/// Finds one value as a step after all others of the frame would see it.
pub(crate) fn find_at_end(run: &RunRow, frame: u32, name: &str) -> Option<Value> {
    let frame = run.frames.get(frame);
    match frame.result.get(name) {
        Some((_, value)) => Some(value.clone()),
        None => find_inherited(run, frame, name),
    }
}

/// Finds one value as the first step of the frame sees it.
fn find_inherited<'a>(run: &'a RunRow, mut frame: &'a FrameRow, name: &str) -> Option<Value> {
    while !frame.is_root() {
        let group = run.groups.get(frame.group);
        let node = run.nodes.get(group.node);
        let found = frame_value(run, group, frame, name)
            .or_else(|| group.view.get(name).map(|(_, value)| value.clone()));
        if found.is_some() {
            return found;
        }
        frame = run.frames.get(node.frame);
    }
    run.initial_scope.get(name).cloned()
}

/// The value that a frame gives to its steps under this name.
fn frame_value(run: &RunRow, group: &GroupRow, frame: &FrameRow, name: &str) -> Option<Value> {
    let (items, index_name) = item_names(run, group, frame);
    if let Some(position) = items.and_then(|items| items.item_names().position(|key| key == name)) {
        // The frame caches the values of a long item. A short item is read from the map's list.
        if let Some(value) = frame.item_values.get(position) {
            return Some(value.clone());
        }
        let (_, text) = item_bindings(items, group, frame).nth(position)?;
        return Some(Value::from_raw_json(text));
    }
    if index_name == Some(name) {
        return Some(Value::from_raw_json(frame.item.to_string()));
    }
    let inputs = group.initial_values(frame.item, run.composite(group).is_loop());
    inputs.get(name).map(|(_, value)| value.clone())
}

/// The full scope of the node at `row`, as a chain that shares its outer parts.
pub fn of_node(run: &RunRow, row: u32) -> Scope {
    let node = run.nodes.get(row);
    Scope {
        overlay: node.view.clone(),
        base: Some(frame_scope(run, node.frame)),
    }
}

/// The scope that the frames of a group inherit. A composite that starts early gains values when
/// the step before it ends, and its frames must not depend on whether they open before that.
fn of_group(run: &RunRow, group: &GroupRow) -> Scope {
    Scope {
        overlay: group.view.clone(),
        base: Some(frame_scope(run, run.nodes.get(group.node).frame)),
    }
}

/// The scope of a step that has `with`: its arguments, and the artifacts that it can see.
pub fn of_arguments(run: &RunRow, row: u32, arguments: &ValueView) -> Scope {
    let node = run.nodes.get(row);
    let frame = run.frames.get(node.frame);
    let base = if frame.is_root() {
        run.initial_scope.only_files()
    } else {
        let group = run.groups.get(frame.group);
        let shared = group
            .scope
            .files
            .get_or_init(|| of_group(run, group).only_files());
        Scope::stack(frame_values(run, frame).files(), shared.clone())
    };

    Scope {
        overlay: node.view.files().join(arguments),
        base,
    }
}

/// The scope with which every node of a frame starts.
fn frame_scope(run: &RunRow, frame: u32) -> Arc<Scope> {
    let frame = run.frames.get(frame);
    if frame.is_root() {
        return run.initial_scope.clone();
    }
    let group = run.groups.get(frame.group);
    let shared = group
        .scope
        .all
        .get_or_init(|| Arc::new(of_group(run, group)));
    Arc::new(Scope {
        overlay: frame_values(run, frame),
        base: Some(shared.clone()),
    })
}

/// The values that a frame provides to its steps: an item and its index, the outputs of earlier
/// iterations, or the arguments of a section.
pub(crate) fn frame_values(run: &RunRow, frame: &FrameRow) -> ValueView {
    let group = run.groups.get(frame.group);
    let (items, index_name) = item_names(run, group, frame);
    let mut view = group.initial_values(frame.item, run.composite(group).is_loop());

    // The highest rank makes the item and index replace initial values of the same name. Between
    // equal ranks `with` keeps the first value, so the item wins if the index has the same name.
    for (position, (name, text)) in item_bindings(items, group, frame).enumerate() {
        view = view.with(&name.into(), Rank::MAX, item_value(frame, position, text));
    }
    if let Some(name) = index_name {
        view = view.with(
            &name.into(),
            Rank::MAX,
            Value::from_raw_json(frame.item.to_string()),
        );
    }
    view
}

/// The names under which a frame finds its item and its number.
fn item_names<'a>(
    run: &'a RunRow,
    group: &GroupRow,
    frame: &FrameRow,
) -> (Option<&'a MapItems>, Option<&'a str>) {
    match run.mode(group) {
        _ if group.is_reducer(frame.item) => (None, None),
        CompositeMode::Map {
            items, index_as, ..
        } => (Some(items), index_as.as_deref()),
        CompositeMode::Loop { index_as, .. } => (None, index_as.as_deref()),
        _ => (None, None),
    }
}

/// The names that the composites around a frame give to their lists and items, outermost first;
/// empty for those that have no items.
pub fn map_names(run: &RunRow, frame: u32) -> Arc<[MapNames]> {
    let mut frame = run.frames.get(frame);
    if frame.is_root() {
        // This does not allocate.
        return Arc::default();
    }

    let mut names = Vec::new();
    while !frame.is_root() {
        let group = run.groups.get(frame.group);
        let (items, _) = item_names(run, group, frame);
        names.push(items.map_or_else(MapNames::default, |items| MapNames {
            lists: items.source_names().map(Arc::from).collect(),
            items: items.item_names().map(Arc::from).collect(),
        }));
        frame = run.frames.get(run.nodes.get(group.node).frame);
    }
    names.reverse();
    names.into()
}

/// The lists that a generated step would find, if the maps around its section did not have `stream`.
/// Empty for a step that was compiled together with those maps.
pub(crate) fn lists_missed_by_generated_step(run: &RunRow, mut row: u32) -> Vec<&str> {
    let mut lists = Vec::new();
    if !run.is_inside_stream(row) {
        return lists;
    }

    let mut inner_rows = Vec::new();
    let mut is_generated = false;
    loop {
        let frame = run.frames.get(run.nodes.get(row).frame);
        if frame.is_root() {
            return lists;
        }
        let group = run.groups.get(frame.group);
        inner_rows.push(row);
        row = group.node;
        is_generated |= run.composite(group).is_dynamic();
        if !is_generated || group.is_reducer(frame.item) {
            continue;
        }
        for name in run.lists_of_owners(row) {
            // A value from inside the stream hides a list of the same name.
            if !inner_rows.iter().any(|inner| is_local(run, *inner, name)) {
                lists.push(name);
            }
        }
    }
}

/// Whether a node inside a composite gets this value from its own frame, or from a step in it.
fn is_local(run: &RunRow, row: u32, name: &str) -> bool {
    let node = run.nodes.get(row);
    let frame = run.frames.get(node.frame);
    node.view.get(name).is_some()
        || frame_value(run, run.groups.get(frame.group), frame, name).is_some()
}

/// Whether any of the composites around a frame is a loop.
pub fn is_in_loop(run: &RunRow, frame: u32) -> bool {
    let mut frame = run.frames.get(frame);
    while !frame.is_root() {
        let group = run.groups.get(frame.group);
        if matches!(run.mode(group), CompositeMode::Loop { .. }) {
            return true;
        }
        frame = run.frames.get(run.nodes.get(group.node).frame);
    }
    false
}

/// The numbers of the items and iterations around a frame, outermost first.
pub fn item_numbers(run: &RunRow, frame: u32) -> Arc<[u32]> {
    let frame = run.frames.get(frame);
    let graph = &run.graph.graph;
    let mut numbers = Vec::new();
    let mut section = frame.section;
    for index in frame.indices.iter().rev() {
        let Some((parent, node)) = graph.section(section).parent() else {
            break;
        };
        if let NodeKind::Composite(composite) = graph.section(parent).kind(node)
            && graph.composite(composite).is_numbered()
            && graph.composite(composite).reducer() != Some(section)
        {
            numbers.push(*index);
        }
        section = parent;
    }
    numbers.reverse();
    numbers.into()
}

/// The parameters that hold the item of a frame and its parts, as JSON.
fn item_bindings<'a>(
    items: Option<&'a MapItems>,
    group: &'a GroupRow,
    frame: &FrameRow,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    items
        .map(|items| items.bindings(group.item_text(frame)))
        .into_iter()
        .flatten()
}

/// The binding at `position` as a value: the frame's cached copy if it has one, or else `text`.
fn item_value(frame: &FrameRow, position: usize, text: &str) -> Value {
    frame
        .item_values
        .get(position)
        .cloned()
        .unwrap_or_else(|| Value::from_raw_json(text))
}
