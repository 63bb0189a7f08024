//! Code identities that a worker finds out while a step runs, such as the digest of an image.

use crate::lease::{OutputValue, OutputWay};
use crate::output::OutputKind;
use crate::value::Value;

/// The kind of an identity that is the digest of a container image, in the words of the ancestors.
pub const IMAGE: &str = "docker";

/// The kind of an identity that is the hash of all packages of a Python environment.
pub const PACKAGES: &str = "python-packages";

/// The kind with which a container says that it was killed for lack of memory. No run log has it.
pub const OUT_OF_MEMORY: &str = "out-of-memory";

/// The environment variable with which a task asks for the image in which it ran before.
pub const EARLIER_IMAGE: &str = "_DAGMAR_EARLIER_IMAGE";

/// An identity as an output: its kind, and the text that identifies the code.
pub fn output(kind: &str, identifier: &str) -> OutputValue {
    let name = OutputKind::CodeIdentity.key(kind);
    OutputValue { name, value: Value::text(identifier), way: OutputWay::File }
}
