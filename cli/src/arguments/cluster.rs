//! Arguments of `dagmar cluster`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::OutputFormat;

#[derive(Clone, Debug, Args)]
pub struct ClusterArguments {
    #[command(subcommand)]
    pub action: ClusterAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterAction {
    /// Say who leads, and how much there is to do
    Status,
    /// List the coordinators
    #[command(visible_alias = "ls")]
    Members {
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        output: OutputFormat,
    },
    /// Let another coordinator lead, before you stop the one that does
    Transfer {
        /// Address of the coordinator, or the beginning of its id
        to: String,
    },
    /// Wait for the vote of a new coordinator; if it has not joined yet, say how to start it
    Add {
        /// Address of the new coordinator, HOST:PORT
        new: String,
    },
    /// Remove a coordinator that will not come back
    #[command(visible_alias = "rm")]
    Remove {
        /// Address of the coordinator, or the beginning of its id
        member: String,
    },
    /// Replace a coordinator whose host is gone for good by another one
    Replace {
        /// Address of the old coordinator, or the beginning of its id
        old: String,
        /// Address of the new one; nothing changes until that one has joined
        #[arg(long, value_name = "ADDRESS")]
        by: Option<String>,
    },
    /// Write all live runs to a file, for `coordinator restore`
    Backup {
        /// The new file
        file: PathBuf,
    },
}
