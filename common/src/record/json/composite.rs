//! The composites of a `dag` in a run log: the keys of their modes, and their branches.

use std::io::{self, Write};

use super::JsonWriter;
use super::configuration::write_section;
use crate::graph::{
    Branch, CompositeMode, Function, Graph, NodeKind, SectionArgument, TaskCommand,
};
use crate::ids::{CompositeNo, NodeNo, SectionNo};

/// Writes the fields of a composite; `internal_name` is the path of its node.
pub(super) fn write_composite<W: Write>(
    json: &mut JsonWriter<W>,
    graph: &Graph,
    number: CompositeNo,
    internal_name: &str,
) -> io::Result<()> {
    let composite = graph.composite(number);
    if composite.fail_fast {
        json.field("fail_fast", true)?;
    }
    if let Some(max) = composite.max_parallel() {
        json.field("max_parallel", max)?;
    }
    match &composite.mode {
        CompositeMode::Map { body, iterate_on, iterate_as, index_as, reducer, .. } => {
            json.text_field("iterate_on", iterate_on)?;
            json.text_field("iterate_as", iterate_as)?;
            write_optional(json, "index_as", index_as.as_deref())?;
            write_optional(
                json,
                "reducer",
                reducer.and_then(|section| reducer_of(graph, section)),
            )?;
            json.key("branch")?;
            write_section(json, graph, *body, &format!("{internal_name}.map_variable_placeholder"))
        }
        CompositeMode::Parallel { branches, .. } => {
            write_branches(json, graph, branches, internal_name)
        }
        CompositeMode::Nested { body, arguments } => {
            write_arguments(json, arguments)?;
            json.key("branch")?;
            write_section(
                json,
                graph,
                *body,
                &format!("{internal_name}.{}", composite.frame_key(0, *body)),
            )
        }
        CompositeMode::Dynamic { parameter, arguments, sections, .. } => {
            json.text_field("from", parameter)?;
            write_arguments(json, arguments)?;
            json.object_field("branches")?;
            for dynamic in sections {
                json.key(&dynamic.source_digest.to_string())?;
                write_section(json, graph, dynamic.body, &format!("{internal_name}.dag"))?;
            }
            json.end_object()
        }
        CompositeMode::Conditional { parameter, branches, has_default } => {
            json.text_field("parameter", parameter)?;
            json.field("has_default", has_default)?;
            write_branches(json, graph, branches, internal_name)
        }
        CompositeMode::Loop { body, max_iterations, break_on, index_as } => {
            json.field("max_iterations", max_iterations)?;
            write_optional(json, "break_on", break_on.as_deref())?;
            write_optional(json, "index_as", index_as.as_deref())?;
            json.key("branch")?;
            write_section(json, graph, *body, &format!("{internal_name}.loop_variable_placeholder"))
        }
    }
}

fn write_arguments<W: Write>(
    json: &mut JsonWriter<W>,
    arguments: &[SectionArgument],
) -> io::Result<()> {
    if arguments.is_empty() {
        return Ok(());
    }
    json.object_field("with")?;
    for argument in arguments {
        match argument {
            SectionArgument::Value { name, value } => json.field(name, value.raw_json())?,
            SectionArgument::Parameter { name, from } => {
                json.text_field(name, &format!("${from}"))?
            }
        }
    }
    json.end_object()
}

/// The function that reduces the lists of a map.
fn reducer_of(graph: &Graph, section: SectionNo) -> Option<&str> {
    let NodeKind::Task(task) = graph.section(section).kind(NodeNo(0)) else { return None };
    match &graph.task(task).function {
        Function::Process(TaskCommand::Python(function)) => Some(&function.path),
        _ => None,
    }
}

fn write_optional<W: Write>(
    json: &mut JsonWriter<W>,
    key: &str,
    text: Option<&str>,
) -> io::Result<()> {
    text.map_or(Ok(()), |text| json.text_field(key, text))
}

fn write_branches<W: Write>(
    json: &mut JsonWriter<W>,
    graph: &Graph,
    branches: &[Branch],
    internal_name: &str,
) -> io::Result<()> {
    json.object_field("branches")?;
    for Branch { name, body } in branches {
        json.key(name)?;
        write_section(json, graph, *body, &format!("{internal_name}.{name}"))?;
    }
    json.end_object()
}
