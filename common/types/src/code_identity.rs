//! Code identities that a worker determines while a step runs, such as the digest of an image.
//!
//! They are part of the step's metadata. A container uses the same channel to tell its
//! worker about OOM kills and resource usage, which is why two of the kinds are not identities.

/// The identity kind for the digest of a container image, as Magnus and runnable name it.
pub const IMAGE: &str = "docker";

/// The kind for an attempt that has continued from a checkpoint. Another version of the code may
/// have written that checkpoint, and so have affected the result.
pub const CHECKPOINT: &str = "checkpoint";

/// The kind with which a container reports an OOM kill. It never appears in a run log.
pub const OUT_OF_MEMORY: &str = "out-of-memory";

/// The kind with which a container reports its CPU time in microseconds and its peak memory in
/// bytes, separated by a space. It never appears in a run log either.
pub const USAGE: &str = "usage";

/// The environment variable that pins a task to the image in which it ran before.
pub const PINNED_IMAGE_VARIABLE: &str = "_DAGMAR_EARLIER_IMAGE";
