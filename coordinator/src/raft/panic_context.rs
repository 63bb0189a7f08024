//! The current operation of this thread on a log, for the panic hook.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use dagmar_common::ids::LogIndex;

/// An operation that a panic message names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOperation {
    /// The log in this directory is read for the first time; a panic of redb means damage.
    Opening(PathBuf),
    Applying(LogIndex),
}

thread_local! {
    static HERE: RefCell<Option<LogOperation>> = const { RefCell::new(None) };
}

/// A guard that ends the operation when dropped; an unwinding panic drops it only after the panic
/// hook has run.
#[derive(Debug)]
pub struct Mark(());

impl Drop for Mark {
    fn drop(&mut self) {
        HERE.set(None);
    }
}

pub fn opening(directory: &Path) -> Mark {
    HERE.set(Some(LogOperation::Opening(directory.to_owned())));
    Mark(())
}

pub fn applying(index: LogIndex) -> Mark {
    HERE.set(Some(LogOperation::Applying(index)));
    Mark(())
}

pub fn here() -> Option<LogOperation> {
    HERE.with(|here| here.try_borrow().ok()?.clone())
}
