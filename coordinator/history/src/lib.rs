//! How ended runs are stored: their archives, and the history that holds and indexes them.
//!
//! Start at [`Archive`], which is one generation of a run, and at [`store::RunHistory`], which
//! finds archives. An archive only refers to the files and the output of its run: [`blobs`] follows
//! the references to files, and [`logs`] reads the output. [`cluster`] has the stores of a
//! coordinator.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
pub mod blobs;
pub mod cluster;
pub mod data_parameters;
pub mod logs;
pub mod store;
pub mod sweep;
#[cfg(test)]
mod testing;
pub mod threads;

use dagmar_run_log::delivery::{DeliveryChange, DeliveryLedger};
use dagmar_types::error::Error;

pub use archive::{Archive, MANIFEST_FILE, copy_into, encode, is_archive_file, write};

/// The results and earlier attempts that a run starts with.
pub struct ImportedSteps {
    /// 0 for a new run.
    pub generation: u32,
    /// Encoded for the state machine's import command.
    pub steps: Vec<u8>,
}

/// Where the ledger of a namespace or a project is kept.
pub trait LedgerStore {
    fn ledger(&self) -> Result<DeliveryLedger, Error>;

    /// Returns when the change is durable.
    fn change_ledger(&self, change: DeliveryChange) -> Result<(), Error>;
}
