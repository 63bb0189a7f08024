//! Encoding of trials to start. Shared tasks and parameters are sent once per stream.
//!
//! The items of a map usually share their task and most of their parameters. The leader defines
//! each under a number, to which trials refer. It may redefine a number later, so the worker must
//! decode every message of the stream, in order.
//!
//! A leader has thousands of streams, so none of them may hold a copy of anything large. A batch of
//! trials therefore travels as a series of small messages, each of which is encoded only when the
//! connection can take it.

mod decoder;
mod encoder;
mod long_tasks;
mod numbering;
#[cfg(test)]
mod tests;

pub use decoder::{StartDecoder, UndecodableTrial};
pub use encoder::{LongValue, StartEncoder};

/// A matrix has several names of items and of lists, which are sent joined with this separator. It
/// cannot occur in the name of a parameter.
const NAME_SEPARATOR: &str = " ";
