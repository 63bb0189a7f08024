//! Records, for each thread, whether it is opening a Raft log or applying an entry. The panic hook
//! reads this to name the entry, or to report a damaged log instead of a bug.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use dagmar_types::ids::LogIndex;

/// An operation that a panic message names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOperation {
    /// The log in this directory is read for the first time; a panic of redb means damage.
    Opening(PathBuf),
    Applying(LogIndex),
}

thread_local! {
    static CURRENT: RefCell<Option<LogOperation>> = const { RefCell::new(None) };
}

/// A guard that ends the operation when dropped; an unwinding panic drops it only after the panic
/// hook has run.
#[derive(Debug)]
pub struct OperationGuard(());

impl Drop for OperationGuard {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}

pub fn opening(directory: &Path) -> OperationGuard {
    CURRENT.set(Some(LogOperation::Opening(directory.to_owned())));
    OperationGuard(())
}

pub fn applying(index: LogIndex) -> OperationGuard {
    CURRENT.set(Some(LogOperation::Applying(index)));
    OperationGuard(())
}

pub fn current() -> Option<LogOperation> {
    CURRENT.with(|current| current.try_borrow().ok()?.clone())
}
