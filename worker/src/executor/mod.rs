//! Executors: they turn leased trials into processes, and their exits into outcomes.

pub mod gpus;
mod kept;
mod kills;
mod listen;
pub mod process;
mod trials;
mod unread;
mod words;

pub use trials::Report;
pub(crate) use trials::not_started;
pub(crate) use unread::wait_for_writer;
