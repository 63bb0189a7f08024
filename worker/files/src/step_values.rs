//! Stores the values that a running step passes to a call, or yields as items.
//!
//! The step asks for this on the data socket before it sends a value to the leader, because the
//! replicated log holds only references to files and large values. Until then, each file or object
//! in the value is represented by a [`Marker`]. An upload protects its blobs from garbage
//! collection until the run ends.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use dagmar_storage::BlobSource;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use dagmar_types::limits::VALUES_BYTES_MAX;
use dagmar_types::markers::{Marker, markers_in};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;

use super::attempts::Attempt;
use super::catalog_put::{OutputWriter, PutSource};
use super::large_values::too_large;
use super::returned_data::ReturnedDataWriter;
use super::shared_inputs::InputGuard;
use super::step_channel::StepChannel;
use super::workspaces::Workspaces;

impl Workspaces {
    /// Stores the files and objects that a value names, and returns it with references to them.
    pub(super) fn store_step_data(
        &self,
        attempt: &Attempt,
        channel: &StepChannel,
        name: &str,
        value: &Value,
    ) -> Result<Value, Error> {
        let inputs = inputs_named_by(attempt, value);
        let input_paths: Vec<PathBuf> = inputs
            .iter()
            .flat_map(|input| input.path.canonicalize())
            .collect();
        let mut allowed = input_paths.clone();
        for directory in [
            &*channel.project,
            &*attempt.scratch,
            attempt.checkpoint.path(),
        ] {
            // The step may have replaced its directory with a link to files of the host.
            if !directory.is_symlink() {
                allowed.extend(directory.canonicalize());
            }
        }

        let data_writer = ReturnedDataWriter {
            workspaces: self,
            fence: attempt.start.fence,
            task: &attempt.start.task,
            kinds: &attempt.start.kinds,
            step: PutSource {
                has_succeeded: true,
                inputs: &input_paths,
                masks: channel.masks.as_ref(),
                ..PutSource::live(&channel.project)
            },
            scratch: &attempt.scratch,
            has_ended: false,
            inputs: &inputs,
            allowed: &allowed,
            listings: RefCell::default(),
            stored_paths: RefCell::default(),
            stored_objects: RefCell::default(),
        };
        let mut writer = OutputWriter::new(self.store()?);
        let stored = data_writer.store_markers(&mut writer, name, value)?;
        self.commit_and_send(attempt, writer)?;
        Ok(stored)
    }

    /// Stores the text of a value, and returns the reference to it.
    pub(super) fn store_step_text(
        &self,
        attempt: &Attempt,
        name: &str,
        value: &Value,
    ) -> Result<Value, Error> {
        // An argument can contain the large results of other calls. Nobody would resolve their
        // references inside a stored text, so they are resolved now.
        self.prefetch(&large_value::references_in(value))?;
        let mut text = String::new();
        let reader = self.value_reader(&attempt.start);
        let fits = reader.for_each_part(value, &Value::clone, &mut |part| {
            text.push_str(part);
            text.len() <= VALUES_BYTES_MAX
        })?;
        if !fits {
            return Err(too_large(name));
        }

        let digest = Digest::of(text.as_bytes());
        let mut writer = OutputWriter::new(self.store()?);
        let is_last_chunk = true;
        writer
            .blobs()?
            .append(digest, text.as_bytes(), is_last_chunk)?;
        self.commit_and_send(attempt, writer)?;
        Ok(large_value::reference(digest, text.len()))
    }

    /// Commits the blobs, and uploads them on a cluster. This fails during an outage of the store.
    /// The step then asks again, so that no thread has to wait here.
    fn commit_and_send(&self, attempt: &Attempt, writer: OutputWriter<'_>) -> Result<(), Error> {
        let blobs = writer.commit()?;
        if let Some(remote) = &self.remote
            && !blobs.is_empty()
        {
            remote.send(attempt.start.fence, self.store()?, &blobs)?;
        }
        Ok(())
    }
}

/// The inputs of an attempt to which the paths in a value can lead. A generator may have thousands
/// of inputs, and must not pay for all of them with each item.
fn inputs_named_by(attempt: &Attempt, value: &Value) -> Vec<InputGuard> {
    let mut inputs = Vec::new();
    for marker in markers_in(value) {
        let Marker::Path { location, kind } = marker else {
            continue;
        };
        match attempt.input_at(Path::new(&location)) {
            Some(input) => inputs.push(input),
            // A directory that the step has made can contain links to any input.
            None if kind == ParameterKind::Dir => return attempt.inputs(),
            None => {}
        }
    }
    inputs
}
