//! Arguments of `dagmar execute-step`, as exported workflows write them.

use std::path::PathBuf;

use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct ExecuteStepArguments {
    /// The dot path of the step; without it, the run ends: closing steps run, and its archive is
    /// written
    pub step: Option<String>,
    /// Run nothing, and write the numbers of the frames that run in this composite to a file
    #[arg(long, value_name = "FILE", requires = "step")]
    pub frames: Option<PathBuf>,
    /// The same, to a new file in the store
    #[arg(long, value_name = "NAME", requires = "step", conflicts_with = "frames")]
    pub frames_name: Option<String>,
    /// Exit with 0 also if the step has failed, for an engine that repeats after any other exit
    #[arg(long, requires = "step")]
    pub repeated: bool,
    /// The name of the run
    #[arg(long, value_name = "ID")]
    pub run: String,
    /// The store of records, files and archives
    #[arg(long, value_name = "URL")]
    pub store: String,
    /// A variable whose value is masked in all that steps write
    #[arg(long, value_name = "NAME")]
    pub masked: Vec<String>,
    /// The time from which the time limit of the pipeline counts, such as 2026-12-24T06:00:00Z
    #[arg(long, value_name = "TIME")]
    pub began: Option<jiff::Timestamp>,
    /// A file that gets one line on how the step or the run has ended
    #[arg(long, value_name = "FILE")]
    pub message: Option<PathBuf>,
    /// The hash of the plan
    #[arg(long, value_name = "HASH")]
    pub plan: String,
}
