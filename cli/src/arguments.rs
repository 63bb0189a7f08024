//! The command line's grammar: every command with its arguments, and their help texts.

mod access;
mod again;
mod bench;
mod cluster;
mod data;
mod exported;
mod graph;
mod language;
#[cfg(test)]
mod page;
mod runs;
mod scale;
mod schedule;
mod shell;
mod ui;
mod workers;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use dagmar_coordinator::daemon::CoordinatorArguments;
use rustix::process::Signal;

use crate::commands::runs;

pub use crate::commands::retry::RetryArguments;
pub use crate::commands::shell::ShellArguments;
pub use access::{ContextAction, ContextArguments, TokenAction, TokenArguments};
pub use again::{
    HistoryCommand, PauseArguments, ReproduceArguments, ResumeArguments, SendArguments,
};
pub use bench::{BenchArguments, BenchFunction, Shape};
pub use cluster::{ClusterAction, ClusterArguments};
pub use data::{CatalogAction, CatalogArguments, ExportArguments, ImportArguments};
pub use exported::ExecuteStepArguments;
pub use graph::{GraphArguments, GraphFormat};
pub use language::{
    CompileArguments, ConfigAction, ConfigArguments, ConvertArguments, DocsArguments,
    ExplainArguments, InitArguments, Target,
};
pub use runs::{
    DiffArguments, LsArguments, MetricsArguments, MetricsFormat, RemoveArguments, RunFilter,
    WaitArguments,
};
pub use scale::ScaleArguments;
pub use schedule::{ScheduleAction, ScheduleArguments};
pub use shell::{CompletionArguments, ManArguments, ShellChoice, TopArguments};
pub use ui::UiArguments;
pub use workers::{QueueArguments, WorkerAction, WorkerCommand};

/// Dagmar runs graphs of work, and remembers exactly what it ran.
#[derive(Clone, Debug, Parser)]
#[command(name = "dagmar", version, max_term_width = 100)]
#[command(
    after_help = "Try `dagmar run FILE`, then `dagmar ls`. Exit codes: `dagmar help exit-codes`."
)]
#[command(disable_help_subcommand = true)]
pub struct Arguments {
    /// Colours: `auto` means on a terminal, unless NO_COLOR is set
    #[arg(long, global = true, value_name = "WHEN")]
    #[arg(value_enum, default_value_t = ColorChoice::Auto)]
    pub color: ColorChoice,

    /// Work with the runs of a coordinator (HOST, HOST:PORT, or a name from `dagmar context`)
    /// instead of those in this directory; DAGMAR_ADDR does the same
    #[arg(long, global = true, value_name = "ADDRESS")]
    pub on: Option<String>,
    /// Work with the runs of this directory, even if DAGMAR_ADDR is set or inside a cluster step
    #[arg(long, global = true)]
    pub local: bool,
    /// File with the coordinator's token; not needed on the coordinator's own machine
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ColorChoice {
    #[default]
    Auto,
    Always,
    Never,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run a pipeline here, without a server
    Run(RunArguments),
    /// List runs, newest first
    #[command(visible_alias = "list", alias = "ps")]
    Ls(LsArguments),
    /// Show one run or one step of it
    #[command(alias = "get", alias = "describe")]
    Show(ShowArguments),
    /// Print the output of steps
    Logs(LogsArguments),
    /// Wait for the end of runs; the exit code says how they ended
    Wait(WaitArguments),
    /// Show where two runs first differ, and why
    Diff(DiffArguments),
    #[command(flatten)]
    History(HistoryCommand),
    /// Delete ended runs, with their output and artifacts
    Rm(RemoveArguments),
    /// Draw the graph of a pipeline or a run, or the timeline of a run
    Graph(GraphArguments),
    /// End a run: its steps get SIGTERM, then SIGKILL
    Cancel(CancelArguments),
    /// Let no other step of a run begin, until `dagmar resume`; steps that run end
    Pause(PauseArguments),
    /// Answer a step that waits for an approval
    Approve(ApproveArguments),
    /// Continue a paused run, or an interrupted one: its process is gone
    Resume(ResumeArguments),
    /// Continue a failed run with your fixes; unchanged successful steps keep their results
    Retry(RetryArguments),
    /// Start a shell where a step ran, with its parameters, files and environment
    Shell(ShellArguments),
    /// Check a pipeline without running it
    Lint(LintArguments),
    /// Check a pipeline and write its graph to a file, to run it later or on another machine
    Compile(CompileArguments),
    /// Rewrite files of Magnus and runnable, and say what a person has to decide
    Convert(ConvertArguments),
    /// Read the documentation, which is in this program
    Docs(DocsArguments),
    /// Write a first pipeline with comments, to run and to change
    Init(InitArguments),
    /// Explain an error code such as E0102, or a key of pipeline files such as `retry`
    Explain(ExplainArguments),
    /// Print the JSON Schema of pipeline files, with which editors complete and check them
    Schema,
    /// Run pipelines by themselves, every night for example
    Schedule(ScheduleArguments),
    /// Look at configuration files
    Config(ConfigArguments),
    /// Explain the state of a run or a step
    Why(WhyArguments),
    /// Open the page: timelines, output and reasons of runs in a browser
    Ui(UiArguments),
    /// Show live runs and workers, again every second
    Top(TopArguments),
    /// Check what runs need on this machine, and suggest fixes
    Doctor(DoctorArguments),
    /// Print the script that enables shell completion of commands, runs and steps
    Completion(CompletionArguments),
    /// Write manual pages into a directory
    Man(ManArguments),
    /// Measure this machine with a graph of many small tasks
    Bench(BenchArguments),
    /// Serve a cluster: hold its runs, and lease their steps to workers
    Coordinator(CoordinatorArguments),
    /// Start a whole cluster on this machine, to try things
    Dev(DevArguments),
    /// Join a cluster and run the steps that its coordinator leases; or list and drain workers
    Worker(WorkerCommand),
    #[command(flatten)]
    Operator(OperatorCommand),
    /// Print the version
    Version,
    /// Print this help, the help of a command, or what exit codes mean
    Help(HelpArguments),
    /// The owner of a detached run
    #[command(name = dagmar_standalone::detached::SUBCOMMAND, hide = true)]
    Detached,
    /// Run one step of a workflow that `dagmar compile` has written for another engine
    #[command(hide = true)]
    ExecuteStep(ExecuteStepArguments),
    /// The process that starts task processes
    #[command(name = "__supervisor", hide = true)]
    Supervisor,
}

/// Commands for those who look after a cluster.
#[derive(Clone, Debug, Subcommand)]
pub enum OperatorCommand {
    /// Look at the coordinators of a cluster, and change who they are
    Cluster(ClusterArguments),
    /// Show which steps of a cluster wait for a worker, by what they ask for
    Queue(QueueArguments),
    /// Start workers as jobs of Slurm, Nomad or Kubernetes, as many as steps wait for
    Scale(Box<ScaleArguments>),
    /// Let workers and people on other machines into a cluster
    Token(TokenArguments),
    /// Join clusters on other machines, and give them names
    Context(ContextArguments),
}

#[derive(Clone, Debug, Default, Args)]
pub struct RunArguments {
    /// The pipeline, `-` for one on stdin, or a Python function such as `report:load`; without it
    /// pipeline.yaml or pipeline.yml
    pub file: Option<PathBuf>,
    /// The file that a pipeline on stdin stands for, in messages and in lists of runs
    #[arg(long, value_name = "FILE", hide = true)]
    pub stdin_filename: Option<PathBuf>,
    /// The first line of stdin is a JSON object of parameters, which count like those of -p
    #[arg(long, hide = true)]
    pub stdin_parameters: bool,
    /// Print the run log as JSON on stdout when the run has ended
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
    /// A command to run as the only step, without a pipeline
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "file")]
    pub command: Vec<String>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    /// Run this step alone: NAME, or MAP[ITEM].NAME
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    pub step: Option<String>,
    /// Take the parameters of this run; with --step, the values and files that the step got in it
    #[arg(long, value_name = "RUN", add = runs())]
    pub from: Option<String>,
    /// Connect the step to this terminal, so that `breakpoint()` and other debuggers work
    #[arg(long, conflicts_with_all = ["detach", "quiet", "logs"])]
    pub debug: bool,
    /// Print which steps would run and why, and run nothing
    #[arg(long, conflicts_with_all = ["detach", "debug", "logs"])]
    pub dry_run: bool,
    /// The name of the run; by default one is generated
    #[arg(long, value_name = "ID")]
    pub run_id: Option<String>,
    /// A label that is kept in the run log
    #[arg(long, default_value = "", hide_default_value = true)]
    pub tag: String,
    /// Reuse the results of this ended run where nothing has changed since
    #[arg(long, value_name = "RUN", conflicts_with_all = ["step", "command"])]
    #[arg(add = runs())]
    pub use_cached: Option<String>,
    /// The cpus that steps may use at once, one each by default: `-j 1` runs one step after
    /// another. All cpus if not given; a run that is resumed keeps it
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub jobs: Option<u32>,
    /// Run each step in a copy of the project, as a cluster does, and name the files that it did
    /// not hand on
    #[arg(long)]
    pub isolated: bool,
    /// Return once the submission is durable; the run continues in the background
    #[arg(long)]
    pub detach: bool,
    /// Print what the steps write, while they run
    #[arg(long, conflicts_with_all = ["detach", "quiet"])]
    pub logs: bool,
    #[command(flatten)]
    pub amount: AmountArguments,
}

/// How much a command prints of a run that it follows.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct AmountArguments {
    /// Print the run id and nothing else
    #[arg(short, long)]
    pub quiet: bool,
    /// Print every change of every step
    #[arg(short, long)]
    pub verbose: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ParameterArguments {
    /// A parameter; a declared type decides how the value is read. Repeat the flag for more
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE")]
    pub param: Vec<String>,
    /// A YAML or JSON file of parameters; -p wins over it
    #[arg(long, value_name = "FILE")]
    pub params: Option<PathBuf>,
    /// A file that selects services, such as the stores of files and run logs
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// For people
    #[default]
    Table,
    /// For programs: nothing but JSON on stdout
    Json,
}

#[derive(Clone, Debug, Args)]
pub struct ShowArguments {
    /// RUN or RUN/STEP, where RUN is an id, a unique prefix, @latest, @failed or an exported file
    #[arg(add = runs())]
    pub run: String,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Args)]
pub struct LogsArguments {
    /// A run, RUN/STEP, RUN/MAP[ITEM] or RUN/STEP:ATTEMPT
    #[arg(add = runs())]
    pub run: String,
    /// Keep printing until the run ends, or the step that is named
    #[arg(short, long)]
    pub follow: bool,
    /// Begin each line with the time at which it was written
    #[arg(short, long)]
    pub timestamps: bool,
}

#[derive(Clone, Debug, Args)]
pub struct CancelArguments {
    /// The run: a name, the beginning of one, or @latest
    #[arg(add = runs())]
    pub run: String,
    /// Kept in the run log
    #[arg(long)]
    pub reason: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ApproveArguments {
    /// The step, such as etl-42/deploy; only the run, if no other step of it waits for an approval
    #[arg(value_name = "RUN/STEP", add = runs())]
    pub step: String,
    /// Refuse: the step fails
    #[arg(long)]
    pub refuse: bool,
    /// Kept in the run log, with your name
    #[arg(short, long, default_value_t, hide_default_value = true)]
    pub message: String,
}

#[derive(Clone, Debug, Args)]
pub struct LintArguments {
    /// The pipeline; without it pipeline.yaml or pipeline.yml
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Args)]
pub struct WhyArguments {
    /// A run, or RUN/STEP
    #[arg(add = runs())]
    pub run: String,
    /// Explain the cache hit or miss of a step with `cache: true`
    #[arg(long)]
    pub cache: bool,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = false)]
pub struct DevArguments {
    /// Coordinators; with three, one may die at any time
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub nodes: u32,
    /// Worker processes
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub workers: u32,
    /// Directory of the cluster; .dagmar/dev unless given
    #[arg(long, global = true, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Return when the cluster is ready, and leave it running
    #[arg(long)]
    pub detach: bool,
    #[command(subcommand)]
    pub action: Option<DevAction>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum DevAction {
    /// Send a signal to one process
    Kill {
        /// A name from cluster.json, such as worker-1, or `leader`
        name: String,
        #[arg(long, default_value = "KILL", value_parser = crate::commands::signal)]
        signal: Signal,
    },
    /// Start a process again that has ended
    Start { name: String },
    /// Stop all processes; their data is kept
    Stop,
    /// Print variables with which other commands find this cluster
    Env,
}

#[derive(Clone, Debug, Args)]
pub struct DoctorArguments {
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Args)]
pub struct HelpArguments {
    /// A command, or `exit-codes`
    pub topic: Option<String>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(std::iter::once("dagmar").chain(line.split_whitespace()))
    }

    fn refusal(line: &str) -> String {
        parse(line).map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn clap_accepts_the_declaration() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn flags_of_run_are_parsed() {
        let line = "run a.yaml -p n=1 -p m=x --params p.yaml --run-id r --tag t --detach -v";
        let Some(Command::Run(run)) = parse(line).unwrap().command else { panic!() };
        assert_eq!(run.file.as_deref(), Some(std::path::Path::new("a.yaml")));
        assert_eq!(run.parameters.param, ["n=1", "m=x"]);
        assert_eq!((run.run_id.as_deref(), &*run.tag), (Some("r"), "t"));
        assert!(run.detach && run.amount.verbose && !run.amount.quiet);
        assert!(parse("").unwrap().command.is_none());
        assert!(matches!(parse("list --all").unwrap().command, Some(Command::Ls(_))));
        assert_eq!(parse("ls --color never").unwrap().color, ColorChoice::Never);
    }

    #[test]
    fn typos_get_a_suggestion() {
        assert!(refusal("run a.yaml --detsch").contains("--detach"));
        assert!(refusal("shwo r").contains("show"));
        assert!(refusal("ls -o yaml").contains("json"));
        assert!(refusal("bench --shape wdie").contains("wide"));
        assert!(refusal("bench --tasks 0").contains("1..=4000000"));
        for line in ["run --det", "frobnicate", "show"] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn internal_commands_are_hidden() {
        let help = Arguments::command().render_long_help().to_string();
        assert!(!help.contains("__"), "{help}");
        assert!(matches!(parse("__supervisor").unwrap().command, Some(Command::Supervisor)));
    }
}
