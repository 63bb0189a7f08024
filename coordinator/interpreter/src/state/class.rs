//! The numbers by which the rows of a run refer to what the scheduler has derived from its tasks.

use std::fmt;
use std::ops::{Index, IndexMut};

use dagmar_types::ids::Digest;

/// The position of a scheduling class, a set of tasks with equal requirements, in the scheduler's
/// list of classes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClassNo(pub u32);

impl fmt::Display for ClassNo {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl<T> Index<ClassNo> for Vec<T> {
    type Output = T;

    #[inline]
    fn index(&self, class: ClassNo) -> &T {
        &self[class.0 as usize]
    }
}

impl<T> IndexMut<ClassNo> for Vec<T> {
    #[inline]
    fn index_mut(&mut self, class: ClassNo) -> &mut T {
        &mut self[class.0 as usize]
    }
}

/// A short hash of a setup. Collisions are harmless, because the worker compares setups itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetupId {
    pub(crate) hash: u64,
}

impl SetupId {
    pub fn of(setup: &[u8]) -> SetupId {
        let Digest(digest) = Digest::of(setup);
        let first_bytes = std::array::from_fn(|index| digest[index]);
        SetupId {
            hash: u64::from_le_bytes(first_bytes),
        }
    }
}
