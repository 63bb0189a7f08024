//! The JSON run log, in the shape of Magnus's run logs with additional fields.
//!
//! Magnus is a workflow engine whose format Dagmar keeps. That format is nested: a composite step
//! has `branches`, one for each frame, and each of those has `steps`. Our entries are a flat,
//! depth-first stream, so the writer keeps a stack of open objects, and closes them when an entry's
//! path shows that they have ended.

mod attempt;
mod data_catalog;
mod references;
mod run_config;
mod step;
mod step_index;
mod summary;
mod writer;

use std::io::{self, Write};

use dagmar_types::artifact_listing::ArtifactLister;
use dagmar_types::collections::SortedSet;
use dagmar_types::context::CodeIdentity;
use dagmar_types::graph::Graph;
use dagmar_types::host_environment::HostEnvironment;
use dagmar_types::ids::Digest;
use serde_json::{Value as Json, json};

use self::references::references;
use self::step::{FrameHead, StepHead, StepTail, parameters};
pub use self::step_index::StepIndex;
pub use self::summary::SummaryJson;
pub use self::writer::{JsonWriter, RawJson};
use super::{FrameRecord, NodeRecord, RunLogEntry, RunRecord, display, unfold};

/// The data for the header and the trailer of a run log.
#[derive(Clone, Copy, Debug)]
pub struct RunLogHeader<'a> {
    pub record: &'a RunRecord,
    pub graph: &'a Graph,
    pub code: &'a [CodeIdentity],
}

/// Writes a run log entry by entry. Memory use does not depend on its length.
pub struct RunLogWriter<'a> {
    json: JsonWriter<'a>,
    header: RunLogHeader<'a>,
    steps: StepIndex<'a>,
    lister: &'a dyn ArtifactLister,
    /// Composites and frames whose JSON objects are still open, outermost first.
    open: Vec<OpenObject>,
    /// The environments that the steps so far refer to.
    environments: SortedSet<Digest>,
    read_environment: ReadEnvironment<'a>,
    /// Suggested options of `cache`, which are written after the steps.
    pub cache_advice: Vec<Json>,
}

/// Reads an environment from the catalog; None if it is not there.
pub type ReadEnvironment<'a> = &'a dyn Fn(Digest) -> Option<HostEnvironment>;

enum OpenObject {
    /// A composite whose `branches` are being written; its remaining fields follow them.
    Composite(NodeRecord),
    /// A frame whose `steps` are being written.
    Frame { path: std::sync::Arc<str> },
}

impl OpenObject {
    fn is_composite_at(&self, wanted: &str) -> bool {
        matches!(self, OpenObject::Composite(node) if &*node.path == wanted)
    }

    fn is_frame_at(&self, wanted: &str) -> bool {
        matches!(self, OpenObject::Frame { path } if &**path == wanted)
    }
}

impl<'a> RunLogWriter<'a> {
    pub fn begin(
        out: &'a mut dyn Write,
        header: RunLogHeader<'a>,
        lister: &'a dyn ArtifactLister,
    ) -> io::Result<Self> {
        let mut json = JsonWriter::new(out);
        let record = header.record;
        json.begin_object()?;
        let context = &record.context;
        json.fields(json!({
            "run_id": record.run_id.as_str(),
            "dag_hash": record.graph.to_string(),
            "use_cached": context.original_run_id.is_some(),
            "tag": record.tag,
            "original_run_id": context.original_run_id(),
            "status": display::run_state(record.state()),
        }))?;
        json.optional("references", references(context))?;
        json.object_field("steps")?;
        Ok(RunLogWriter {
            json,
            header,
            steps: StepIndex::of(header.graph),
            lister,
            open: Vec::new(),
            environments: SortedSet::new(),
            read_environment: &|_| None,
            cache_advice: Vec::new(),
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
            RunLogEntry::Node(node) => self.write_node(node),
            RunLogEntry::Frame(frame) => self.begin_frame(frame),
            // `unfold` has already expanded these into frames and nodes.
            RunLogEntry::Repeated(_) => Ok(()),
        })
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.close_all()?;
        // This ends `steps`, which `begin` has opened.
        self.json.end_object()?;

        let record = self.header.record;
        self.json
            .field("parameters", parameters(&record.final_parameters))?;
        if let Some(result) = &self.header.graph.result {
            self.json.field("result", RawJson(result.raw_json()))?;
        }
        run_config::write(&mut self.json, self.header)?;
        self.write_environments()?;

        let mut json = self.json;
        if !self.cache_advice.is_empty() {
            json.field("cache_advice", &self.cache_advice)?;
        }
        json.field("generation", record.generation)?;
        json.field("state", record.state().as_str())?;
        json.field("reason", &record.reason)?;
        json.fields(Json::from_iter(record.context.origin_fields()))?;
        json.field(
            "parameters_at_start",
            parameters(&record.initial_parameters),
        )?;
        json.fields(json!({
            "submitted": display::format_time(record.submitted_at),
            "ended": record.ended_at.map(display::format_time),
            "counts": record.counts,
            "log_indices": { "first": record.first_index.0, "last": record.last_index.0 },
        }))?;
        json.end_object()?;
        json.finish()
    }

    fn write_environments(&mut self) -> io::Result<()> {
        if self.environments.is_empty() {
            return Ok(());
        }
        self.json.object_field("environments")?;
        for blob in &self.environments {
            let environment =
                (self.read_environment)(*blob).map(|environment| environment.to_json());
            self.json
                .field(&HostEnvironment::run_log_key(*blob), environment)?;
        }
        self.json.end_object()
    }

    fn write_node(&mut self, node: NodeRecord) -> io::Result<()> {
        self.environments.extend(node.metadata.environment);
        match parent_path(&node.path) {
            Some(frame) => self.close_until(|open| open.is_frame_at(frame))?,
            None => self.close_all()?,
        }

        self.json.object_field(&node.path)?;
        self.json
            .fields(StepHead::of(&node, &self.steps, self.header))?;
        self.json.object_field("branches")?;
        if node.frame_count > 0 {
            self.open.push(OpenObject::Composite(node));
            return Ok(());
        }
        self.end_step(&node)
    }

    /// Closes the `branches` of a step, and writes the rest of it.
    fn end_step(&mut self, node: &NodeRecord) -> io::Result<()> {
        self.json.end_object()?;
        data_catalog::write(&mut self.json, node, &self.steps, self.lister)?;
        self.json.fields(StepTail::of(node))?;
        self.json.end_object()
    }

    fn begin_frame(&mut self, frame: FrameRecord) -> io::Result<()> {
        let composite = parent_path(&frame.path);
        self.close_until(|open| composite.is_some_and(|path| open.is_composite_at(path)))?;

        self.json.object_field(&frame.path)?;
        self.json.fields(FrameHead::of(&frame))?;
        self.json.object_field("steps")?;
        self.open.push(OpenObject::Frame { path: frame.path });
        Ok(())
    }

    /// Closes open objects until `is_parent` holds for the innermost.
    fn close_until(&mut self, is_parent: impl Fn(&OpenObject) -> bool) -> io::Result<()> {
        while !self.open.last().is_some_and(&is_parent) {
            let Some(innermost) = self.open.pop() else {
                let message = "the run log lists a step before its parent section";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            };
            self.close(innermost)?;
        }
        Ok(())
    }

    fn close_all(&mut self) -> io::Result<()> {
        while let Some(innermost) = self.open.pop() {
            self.close(innermost)?;
        }
        Ok(())
    }

    fn close(&mut self, object: OpenObject) -> io::Result<()> {
        match object {
            OpenObject::Composite(node) => self.end_step(&node),
            OpenObject::Frame { .. } => {
                // Its `steps`, and then the frame itself.
                self.json.end_object()?;
                self.json.end_object()
            }
        }
    }
}

/// The frame of a step, or the composite of a frame. None for a step at the top of the pipeline.
fn parent_path(path: &str) -> Option<&str> {
    path.rsplit_once('.').map(|(parent, _)| parent)
}

#[cfg(test)]
pub(super) mod tests;
