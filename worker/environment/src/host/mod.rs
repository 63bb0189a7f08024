//! What a worker does to its host: the rights of steps, their processes, and the records of those.
//!
//! Start with [`run_as`], through which every process starts and every submitter's path is used.
//! [`supervisor`] is the client of the process that owns the processes of steps, and
//! [`trial_records`] tells the next daemon which of them may still run.

pub mod cgroups;
pub mod confinement;
pub mod error_text;
pub mod gpu_monitor;
pub mod limits;
pub mod log_context;
pub mod remove_dir;
pub mod resources;
pub mod run_as;
pub mod step_socket;
pub mod supervisor;
pub mod trial_records;
pub mod untrusted_files;
