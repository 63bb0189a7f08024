//! The JSON run log, in the shape of Magnus's run logs with additional fields.
//!
//! Magnus is a workflow engine whose format Dagmar keeps. That format is nested: a composite step
//! has `branches`, one for each *frame* (item, branch or iteration), and each of those has `steps`.
//! Our entries are a flat, depth-first stream, so the writer keeps a stack of open objects, and
//! closes them when an entry's path shows that they have ended.

mod data_catalog;
mod run_config;
mod step;
mod step_index;
mod summary;
mod writer;

use std::collections::BTreeSet;
use std::io::{self, Write};

pub use summary::write_summary;
pub use writer::JsonWriter;

pub use self::step_index::StepIndex;
use super::artifacts::ArtifactLister;
use super::{CodeIdentity, NodeCounts, NodeRecord, RunLogEntry, RunRecord, display, unfold};
use crate::graph::Graph;
use crate::host_environment::HostEnvironment;
use crate::ids::Digest;
use crate::time::WallTime;

/// The data for the header and the trailer of a run log.
#[derive(Clone, Copy, Debug)]
pub struct RunLogHeader<'a> {
    pub record: &'a RunRecord,
    pub graph: &'a Graph,
    pub code: &'a [CodeIdentity],
}

/// Writes a run log entry by entry. Memory use does not depend on its length.
pub struct RunLogWriter<'a, W> {
    json: JsonWriter<W>,
    header: RunLogHeader<'a>,
    names: StepIndex<'a>,
    lister: &'a dyn ArtifactLister,
    /// Composites and frames whose JSON objects are still open, outermost first.
    open: Vec<OpenObject>,
    /// The environments that the steps so far refer to.
    environments: BTreeSet<Digest>,
    read_environment: ReadEnvironment<'a>,
}

/// Reads an environment from the catalog; None if it is not there.
pub type ReadEnvironment<'a> = &'a dyn Fn(Digest) -> Option<HostEnvironment>;

enum OpenObject {
    /// A composite whose `branches` are being written; its remaining fields follow them.
    Composite(NodeRecord),
    /// A frame whose `steps` are being written.
    Frame { path: std::sync::Arc<str> },
}

impl<'a, W: Write> RunLogWriter<'a, W> {
    pub fn begin(
        out: W,
        header: RunLogHeader<'a>,
        lister: &'a dyn ArtifactLister,
    ) -> io::Result<Self> {
        let mut json = JsonWriter::new(out);
        let record = header.record;
        json.begin_object()?;
        json.text_field("run_id", record.run_id.as_str())?;
        json.text_field("dag_hash", &record.graph.to_string())?;
        let original_run_id = record.context.original_run_id.as_deref();
        json.field("use_cached", original_run_id.is_some())?;
        json.text_field("tag", &record.tag)?;
        json.text_field("original_run_id", original_run_id.unwrap_or_default())?;
        json.text_field("status", display::run_state(record.state()))?;
        json.object_field("steps")?;
        Ok(RunLogWriter {
            json,
            header,
            names: StepIndex::of(header.graph),
            lister,
            open: Vec::new(),
            environments: BTreeSet::new(),
            read_environment: &|_| None,
        })
    }

    /// Without this, the environments of steps are written as `null`.
    pub fn with_environments(self, read_environment: ReadEnvironment<'a>) -> Self {
        RunLogWriter {
            read_environment,
            ..self
        }
    }

    pub fn entry(&mut self, entry: RunLogEntry) -> io::Result<()> {
        unfold(entry, &mut |entry| match entry {
            RunLogEntry::Node(node) => self.node(node),
            RunLogEntry::Frame(frame) => self.frame(frame.path, &frame.label, frame.status),
            // `unfold` has already expanded these into frames and nodes.
            RunLogEntry::Repeated(_) => Ok(()),
        })
    }

    pub fn finish(mut self) -> io::Result<W> {
        while self.close_last()? {}
        self.json.end_object()?;
        let record = self.header.record;
        step::write_parameters(&mut self.json, "parameters", &record.final_parameters)?;
        if let Some(result) = &self.header.graph.result {
            self.json.field("result", result.raw_json())?;
        }

        run_config::write(&mut self.json, self.header)?;
        self.write_environments()?;
        self.json.field("generation", record.generation)?;
        self.json.text_field("state", record.state().as_str())?;
        self.json.text_field("reason", &record.reason)?;
        for (name, value) in record.context.origin_fields() {
            run_config::write_field(&mut self.json, name, &value)?;
        }

        step::write_parameters(
            &mut self.json,
            "parameters_at_start",
            &record.initial_parameters,
        )?;
        self.json
            .text_field("submitted", &display::format_time(record.submitted_at))?;
        write_time(&mut self.json, "ended", record.ended_at)?;
        write_counts(&mut self.json, &record.counts)?;
        self.json.object_field("log_indices")?;
        self.json.field("first", record.first_index)?;
        self.json.field("last", record.last_index)?;
        self.json.end_object()?;
        self.json.end_object()?;
        self.json.finish()
    }

    fn write_environments(&mut self) -> io::Result<()> {
        if self.environments.is_empty() {
            return Ok(());
        }
        self.json.object_field("environments")?;
        for blob in &self.environments {
            let environment =
                (self.read_environment)(*blob).map(|environment| environment.to_json());
            self.json.key(&HostEnvironment::run_log_key(*blob))?;
            self.json.value(&environment.unwrap_or_default())?;
        }
        self.json.end_object()
    }

    fn node(&mut self, node: NodeRecord) -> io::Result<()> {
        self.environments
            .extend(HostEnvironment::named_in(&node.outputs));
        let parent = node.path.rsplit_once('.').map(|(parent, _)| parent);
        self.close_until(|open| match (open, parent) {
            (Some(OpenObject::Frame { path }), Some(parent)) => &**path == parent,
            (None, None) => true,
            _ => false,
        })?;
        step::write_head(&mut self.json, &node, &self.names, self.header)?;
        if node.frame_count > 0 {
            self.open.push(OpenObject::Composite(node));
            return Ok(());
        }
        // Close the empty `branches`, which `write_head` has left open.
        self.json.end_object()?;
        step::write_tail(&mut self.json, &node, &self.names, self.lister)
    }

    fn frame(
        &mut self,
        path: std::sync::Arc<str>,
        label: &str,
        status: super::NodeStatus,
    ) -> io::Result<()> {
        let composite = path.rsplit_once('.').map(|(composite, _)| composite);
        self.close_until(|open| match (open, composite) {
            (Some(OpenObject::Composite(node)), Some(composite)) => &*node.path == composite,
            _ => false,
        })?;
        self.json.object_field(&path)?;
        self.json.text_field("internal_name", &path)?;
        self.json
            .text_field("status", display::node_status(status))?;
        self.json.text_field("label", label)?;
        self.json.object_field("steps")?;
        self.open.push(OpenObject::Frame { path });
        Ok(())
    }

    /// Closes open objects until `is_parent` holds for the innermost.
    fn close_until(&mut self, is_parent: impl Fn(Option<&OpenObject>) -> bool) -> io::Result<()> {
        while !is_parent(self.open.last()) {
            if !self.close_last()? {
                let message = "the run log lists a step before its parent section";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(())
    }

    fn close_last(&mut self) -> io::Result<bool> {
        match self.open.pop() {
            None => return Ok(false),
            Some(OpenObject::Composite(node)) => {
                self.json.end_object()?;
                step::write_tail(&mut self.json, &node, &self.names, self.lister)?;
            }
            Some(OpenObject::Frame { .. }) => {
                // Its `steps`, and then the frame itself.
                self.json.end_object()?;
                self.json.end_object()?;
            }
        }
        Ok(true)
    }
}

fn write_time<W: Write>(
    json: &mut JsonWriter<W>,
    name: &str,
    at: Option<WallTime>,
) -> io::Result<()> {
    match at {
        Some(at) => json.text_field(name, &display::format_time(at)),
        None => json.field(name, "null"),
    }
}

/// Writes the field `counts`, which is the same in all JSON output.
pub fn write_counts<W: Write>(json: &mut JsonWriter<W>, counts: &NodeCounts) -> io::Result<()> {
    json.object_field("counts")?;
    json.field("waiting", counts.waiting)?;
    json.field("active", counts.active)?;
    json.field("succeeded", counts.succeeded)?;
    json.field("failed", counts.failed)?;
    json.field("skipped", counts.skipped)?;
    json.field("cancelled", counts.cancelled)?;
    json.end_object()
}

#[cfg(test)]
pub(super) mod tests;
