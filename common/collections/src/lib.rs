//! An ordered map and an ordered set that are cheap to compile.
//!
//! They have the order, the encodings and most methods of `BTreeMap` and `BTreeSet`. The compiler
//! copies a whole B-tree for each pair of key and value types, and Dagmar has hundreds of them.
//! Here it copies little more than a vector, because the code that keeps the order is not generic.

mod encoding;
pub mod map;
mod order;
pub mod set;

pub use map::SortedMap;
pub use set::SortedSet;

#[cfg(test)]
mod tests;
