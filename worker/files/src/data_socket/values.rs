//! Handles the requests on the data socket that carry a JSON value.
//!
//! The data socket connects a running step (the client) to its worker. A step that calls other
//! tasks or yields items uses these requests to store an argument or an item, and to fetch the
//! result of a call. A value can refer to files and objects, and the JSON text of a large one is
//! stored as a blob.
//!
//! The value can be longer than a request, so the client sends it after a reply with `ready`.
//!
//! Results are sent as open files, which the step copies. Paths would not do: nothing can be
//! mounted into a running container, and the next daemon would not know that the step uses them.

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use dagmar_daemon::turns::{Turn, Turns};
use dagmar_environment::host::step_socket::send_first_reply;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{ContentReader, EntryKind, Tree};
use dagmar_types::collections::SortedSet;
use dagmar_types::data::{DataRef, FileContent};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use dagmar_types::limits::VALUES_BYTES_MAX;
use dagmar_types::value::Value;
use serde_json::{Value as Json, json};

use super::{Failure, Session, reply};
use crate::large_values::too_large;
use crate::step_channel::StepChannel;

/// Lets each namespace have one long value in memory. The total is unlimited, so that a slow step
/// delays no other namespace.
static LONG_VALUE: Turns = Turns::new(usize::MAX);
/// A value up to this size needs no turn of [`LONG_VALUE`].
const SHORT_VALUE_BYTES_MAX: usize = 256 << 10;
/// A client that is silent for this long is disconnected, so that others get their turn.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

struct ReceivedValue {
    value: Value,
    /// The permit from [`LONG_VALUE`], held while a long value is in memory.
    turn: Option<Turn<'static>>,
}

impl Session<'_> {
    pub(super) fn store_data(&self, name: &str) -> Result<(), Failure> {
        let channel = self.channel()?;
        let received = self.receive_value(name)?;
        let value = self.mask(channel, &received.value)?;
        let stored = self
            .workspaces
            .store_step_data(&self.attempt, channel, name, &value)?;
        self.send(&json!({ "value": stored.raw_json() }), None)
    }

    pub(super) fn store_text(&self, name: &str) -> Result<(), Failure> {
        let channel = self.channel()?;
        let mut received = self.receive_value(name)?;
        // The texts to which the value refers become a part of it.
        if large_value::has_references(&received.value) {
            received.turn.get_or_insert_with(|| self.wait_for_turn());
        }
        let value = self.mask(channel, &received.value)?;
        let stored = self
            .workspaces
            .store_step_text(&self.attempt, name, &value)?;
        self.send(&json!({ "value": stored.raw_json() }), None)
    }

    pub(super) fn send_result_texts(&self, signature: &str) -> Result<(), Failure> {
        let received = self.receive_result(signature)?;
        self.send_texts(&received.value)
    }

    pub(super) fn send_result_data(&self, signature: &str) -> Result<(), Failure> {
        let received = self.receive_result(signature)?;
        self.send_texts(&received.value)?;

        let reader = self.workspaces.value_reader(&self.attempt.start);
        for list in reader.data_lists(&received.value) {
            self.send_contents(&list?.references)?;
        }
        Ok(())
    }

    fn channel(&self) -> Result<&StepChannel, Failure> {
        self.attempt
            .channel()
            .ok_or_else(|| refusal("this step cannot add work to its run"))
    }

    fn wait_for_turn(&self) -> Turn<'static> {
        LONG_VALUE.wait(&self.attempt.start.name.namespace)
    }

    fn receive_value(&self, name: &str) -> Result<ReceivedValue, Failure> {
        if self.value_bytes > VALUES_BYTES_MAX {
            return Err(Failure::Data(too_large(name)));
        }
        let is_long = self.value_bytes > SHORT_VALUE_BYTES_MAX;
        let turn = is_long.then(|| self.wait_for_turn());

        let mut stream = self.stream;
        stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        // `reply` would discard the start of the value.
        send_first_reply(stream, &json!({ "ready": true }));
        let mut bytes = vec![0; self.value_bytes];
        stream.read_exact(&mut bytes)?;
        // From here on the client may be silent for a good reason, while it copies a large file.
        stream.set_read_timeout(None)?;

        let text = str::from_utf8(&bytes).map_err(|_| refusal("the value is not valid UTF-8"))?;
        let value = Value::parse(text).map_err(|_| refusal("the value is not valid JSON"))?;
        Ok(ReceivedValue { value, turn })
    }

    /// Receives a value, and verifies that the worker has signed it as a result for this step.
    /// Otherwise a step could fetch any blob whose hash it knows.
    fn receive_result(&self, signature: &str) -> Result<ReceivedValue, Failure> {
        let received = self.receive_value("result")?;
        let expected = self
            .key
            .sign(self.attempt.start.fence, received.value.raw_json());
        // Comparing hashes reveals nothing about the signature through timing.
        if Digest::of(signature.as_bytes()) != Digest::of(expected.to_string().as_bytes()) {
            return Err(refusal(
                "the value is not the result of a call of this step",
            ));
        }
        Ok(received)
    }

    /// Masks the step's secrets, and tells the client if there were any.
    fn mask(&self, channel: &StepChannel, value: &Value) -> Result<Value, Failure> {
        let Some(masked) = channel.masked(value) else {
            return Ok(value.clone());
        };
        self.send(&json!({ "has_secret": true }), None)?;
        Ok(masked)
    }

    fn send_texts(&self, value: &Value) -> Result<(), Failure> {
        let texts = large_value::references_in(value);
        self.retry(|| self.workspaces.prefetch(&texts))?;
        for text in SortedSet::from_iter(texts) {
            let file = self.retry(|| self.workspaces.open_blob(text))?;
            self.send(&json!({ "text": text.to_string() }), Some(&file))?;
        }
        Ok(())
    }

    /// Sends each reference, followed by the entries of its file or directory.
    fn send_contents(&self, references: &[DataRef]) -> Result<(), Failure> {
        let mut reader = ContentReader::new(self.workspaces);
        self.prefetch_contents(&mut reader, references)?;

        for reference in references {
            let mut message = json!({ "reference": reference.to_value().to_json() });
            match reference {
                DataRef::Object { blob, .. } => {
                    let file = self.retry(|| self.workspaces.open_blob(*blob))?;
                    self.send(&message, Some(&file))?;
                }
                DataRef::File { name, content } => {
                    message["path"] = path_json(name);
                    self.send(&message, None)?;
                    self.send_file(&mut reader, name, content)?;
                }
                DataRef::Dir { name, tree } => {
                    message["path"] = path_json(name);
                    self.send(&message, None)?;
                    self.send_directory(&mut reader, name, tree.root)?;
                }
            }
        }
        Ok(())
    }

    /// Downloads all objects and single files side by side.
    fn prefetch_contents(
        &self,
        reader: &mut ContentReader<'_>,
        references: &[DataRef],
    ) -> Result<(), Failure> {
        let mut objects = Vec::new();
        let mut files = Vec::new();
        for reference in references {
            match reference {
                DataRef::Object { blob, .. } => objects.push(*blob),
                DataRef::File { content, .. } => files.push(content),
                DataRef::Dir { .. } => {}
            }
        }
        self.retry(|| self.workspaces.prefetch(&objects))?;
        self.retry(|| reader.prefetch(files.iter().copied()))
    }

    fn send_directory(
        &self,
        reader: &mut ContentReader<'_>,
        name: &Path,
        root: Digest,
    ) -> Result<(), Failure> {
        let tree = self.retry(|| Tree::load_root(self.workspaces, root))?;
        self.retry(|| reader.prefetch(tree.files().map(|(_, content)| content)))?;

        self.send(&json!({ "path": path_json(name) }), None)?;
        for entry in tree.entries() {
            let path = name.join(&entry.path);
            match &entry.kind {
                EntryKind::File(content) => self.send_file(reader, &path, content)?,
                EntryKind::Link(target) => {
                    let message = json!({ "path": path_json(&path), "target": path_json(target) });
                    self.send(&message, None)?;
                }
                EntryKind::EmptyDir => self.send(&json!({ "path": path_json(&path) }), None)?,
            }
        }
        Ok(())
    }

    pub(super) fn send_file(
        &self,
        reader: &mut ContentReader<'_>,
        path: &Path,
        content: &FileContent,
    ) -> Result<(), Failure> {
        let file = self.retry(|| reader.open(content))?;
        let message = json!({ "path": path_json(path), "is_executable": content.is_executable });
        self.send(&message, Some(&file))
    }

    pub(super) fn send(&self, message: &Json, file: Option<&File>) -> Result<(), Failure> {
        reply(self.stream, message, file).map_err(Failure::Connection)
    }
}

fn path_json(path: &Path) -> Json {
    json!(path.as_os_str().as_bytes())
}

fn refusal(message: &str) -> Failure {
    Failure::Data(Error::new(Code::BadProject, message))
}
