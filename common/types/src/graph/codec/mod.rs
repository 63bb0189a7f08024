//! Encodes a graph as one canonical protobuf message, which is stored, sent and hashed.
//!
//! Protobuf allows many encodings of one message. A graph is identified by the hash of its bytes,
//! so only the one that [`encode`] writes is accepted. This module and its submodules convert
//! between the generated `wire` types and the graph's own; `graph/decoder.rs` reads the byte
//! stream.

pub(super) mod composite;
pub(super) mod parameter;
mod secrets;
pub(super) mod step_options;
pub(super) mod task;

use prost::Message as _;

use self::composite::composite_to_wire;
use self::parameter::{parameter_from_wire, parameter_to_wire};
use self::task::{task_from_wire, task_to_wire};
use super::condition::condition_to_wire;
use super::decode_error::{DecodeError, malformed};
use super::{
    Graph, GraphAssembler, NodeKind, Parameter, ParameterKinds, PipelineSettings, Section,
    StepDescription, Task, Wait, wire,
};
use crate::ids::Digest;
use crate::value::Value;

impl Graph {
    /// Returns the hash of a graph's canonical bytes, which identifies it.
    pub fn hash(bytes: &[u8]) -> Digest {
        Digest::of(bytes)
    }
}

/// Encodes a graph. Equal graphs give equal bytes.
pub fn encode(graph: &Graph) -> Vec<u8> {
    to_wire(graph).encode_to_vec()
}

/// Decodes a graph. Rejects bytes that [`encode`] would not have written and graphs that do not
/// verify.
pub fn decode(bytes: &[u8]) -> Result<Graph, DecodeError> {
    let mut assembler = GraphAssembler::default();
    assembler.push(bytes)?;
    assembler.finish().map(|(graph, _)| graph)
}

fn to_wire(graph: &Graph) -> wire::Graph {
    wire::Graph {
        version: wire::VERSION,
        name: graph.name.clone(),
        description: graph.description.clone(),
        parameters: graph.parameters.iter().map(parameter_to_wire).collect(),
        tasks: graph.tasks.iter().map(task_to_wire).collect(),
        composites: graph.composites.iter().map(composite_to_wire).collect(),
        sections: graph.sections.iter().map(section_to_wire).collect(),
        time_limit_micros: graph.time_limit.map(|limit| limit.0),
        fail_fast: graph.fail_fast.iter().map(|section| section.0).collect(),
        conditions: graph.conditions.iter().map(condition_to_wire).collect(),
        waits: graph.waits.iter().map(Wait::to_wire).collect(),
        step_descriptions: graph
            .step_descriptions
            .iter()
            .map(StepDescription::to_wire)
            .collect(),
        result_json: graph.result.as_ref().map_or("", Value::raw_json).to_owned(),
        settings: graph.settings.to_wire(),
    }
}

fn section_to_wire(section: &Section) -> wire::Section {
    // A node's kind is split into two columns: a tag for every node, and a table index for only
    // those nodes that have one.
    let mut references = Vec::new();
    let mut kinds = Vec::with_capacity(section.kinds.len());
    for kind in &section.kinds {
        let (wire_kind, reference) = match *kind {
            NodeKind::Task(task) => (wire::NodeKind::Task, Some(task.0)),
            NodeKind::Composite(composite) => (wire::NodeKind::Composite, Some(composite.0)),
            NodeKind::Wait(wait) => (wire::NodeKind::Wait, Some(wait.0)),
            NodeKind::Stub => (wire::NodeKind::Stub, None),
            NodeKind::Success => (wire::NodeKind::Success, None),
            NodeKind::Fail => (wire::NodeKind::Fail, None),
        };
        kinds.push(wire_kind as u8);
        if let Some(reference) = reference {
            references.push(reference);
        }
    }

    wire::Section {
        names: section.names.clone(),
        name_lengths: lengths(&section.name_ends),
        kinds,
        references,
        heads: section.heads.iter().map(|head| u8::from(*head)).collect(),
        edge_counts: lengths(&section.edge_ends),
        targets: section.targets.iter().map(|target| target.0).collect(),
        edge_kinds: section.edge_kinds.iter().map(|kind| *kind as u8).collect(),
    }
}

/// Converts end offsets to lengths, which take one byte each where offsets take four.
fn lengths(ends: &[u32]) -> Vec<u32> {
    let mut previous_end = 0;
    let mut lengths = Vec::with_capacity(ends.len());
    for &end in ends {
        lengths.push(end - previous_end);
        previous_end = end;
    }
    lengths
}

/// The canonical bytes of one task.
pub fn encode_task(task: &Task) -> Vec<u8> {
    task_to_wire(task).encode_to_vec()
}

pub fn decode_task(bytes: &[u8]) -> Result<Task, DecodeError> {
    let message = wire::Task::decode(bytes)?;
    task_from_wire(message)
}

/// Encodes the declared types of a pipeline's parameters, with which workers parse outputs.
pub fn encode_kinds(kinds: &ParameterKinds) -> Vec<u8> {
    let mut parameters = Vec::new();
    for (name, kind) in kinds.iter() {
        parameters.push(parameter_to_wire(&Parameter {
            name: name.clone(),
            kind: *kind,
            ..Parameter::default()
        }));
    }
    wire::DeclaredTypes { parameters }.encode_to_vec()
}

pub fn decode_kinds(bytes: &[u8]) -> Result<ParameterKinds, DecodeError> {
    let message = wire::DeclaredTypes::decode(bytes)?;
    let parameters = message.parameters.into_iter().map(parameter_from_wire);
    parameters
        .map(|parameter| parameter.map(|parameter| (parameter.name, parameter.kind)))
        .collect()
}

/// The declared parameters of an encoded graph. Its other fields, which can be large, are skipped.
pub fn decode_parameters(graph: &[u8]) -> Result<Vec<Parameter>, DecodeError> {
    #[derive(prost::Message)]
    struct GraphParameters {
        #[prost(message, repeated, tag = "4")]
        parameters: Vec<wire::Parameter>,
    }
    let message = GraphParameters::decode(graph)?;
    message
        .parameters
        .into_iter()
        .map(parameter_from_wire)
        .collect()
}

/// Decodes only the settings of a graph.
pub fn decode_settings(graph: &[u8]) -> Result<PipelineSettings, DecodeError> {
    #[derive(prost::Message)]
    struct GraphSettings {
        #[prost(message, optional, tag = "14")]
        settings: Option<wire::PipelineSettings>,
    }
    let message = GraphSettings::decode(graph)?;
    match message.settings {
        Some(settings) => PipelineSettings::from_wire(settings),
        None => Ok(PipelineSettings::default()),
    }
}

/// Decodes only the result of a graph.
pub fn decode_result(graph: &[u8]) -> Result<Option<Value>, DecodeError> {
    #[derive(prost::Message)]
    struct GraphResult {
        #[prost(string, optional, tag = "13")]
        json: Option<String>,
    }
    let message = GraphResult::decode(graph)?;
    message.json.map(result_from_wire).transpose()
}

pub(super) fn result_from_wire(json: String) -> Result<Value, DecodeError> {
    if json.len() > crate::limits::RESULT_BYTES_MAX {
        return Err(malformed("the result is too large"));
    }
    value_from_wire(&json, "the result")
}

/// Embedded JSON must be canonical too, or `[1,2]` and `[1, 2]` would make different graphs.
fn value_from_wire(json: &str, what: &str) -> Result<Value, DecodeError> {
    match Value::parse(json) {
        Ok(value) if value.raw_json() == json => Ok(value),
        Ok(_) => Err(DecodeError::NotCanonical),
        Err(error) => Err(malformed(&format!("{what} is not valid JSON: {error}"))),
    }
}
