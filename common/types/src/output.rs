//! The values that a step returns, which later steps see as parameters.
//!
//! The files that it stores are its [artifacts](crate::artifact), and whatever else it reports is in
//! its [metadata](crate::metadata).

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::value::Value;

/// One output of a trial.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputValue {
    pub name: Arc<str>,
    pub value: Value,
    pub source: OutputSource,
}

/// How an output was written, which decides how the items of a map are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum OutputSource {
    /// A line in the file `$DAGMAR_OUTPUT`: the items of a map make a list.
    File,
    /// An exported `*_PRM_*` variable whose text has changed: the last item of a map wins.
    Variable,
}
