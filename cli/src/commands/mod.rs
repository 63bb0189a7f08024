//! The commands: one module for each, with its arguments.
//!
//! [`execute`] dispatches to them. Commands that operate on runs get a `Session`, whose service is
//! a cluster, the project's directory or a bundle (a file from `dagmar export`). The others get
//! only the `BaseSession`.

mod approve;
mod audit;
mod backfill;
mod cancel;
mod catalog;
mod cluster;
mod compile;
mod completion;
mod context;
mod deliver;
mod deploy;
mod detached;
mod dev;
mod diff;
mod doctor;
mod execute_step;
mod export;
mod graph;
mod help;
mod import;
mod init;
mod lint;
mod login;
mod logs;
mod ls;
mod member;
mod metrics;
mod namespace;
mod pause;
mod pipeline;
pub mod pipeline_help;
mod pool;
#[cfg(test)]
mod reference;
mod reproduce;
mod resume;
mod retry;
mod rm;
mod run;
mod send;
mod shell;
mod show;
mod token;
mod top;
mod ui;
mod wait;
mod why;
mod worker;

use std::path::{Path, PathBuf};

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
pub use completion::complete_if_requested;
use dagmar_api::client::contexts;
use dagmar_server::daemon::CoordinatorArguments;
use dagmar_standalone::bundle::is_bundle;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;

use crate::bench::{self, BenchArguments};
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::{ColorChoice, OutputFormat};
use crate::session::BaseSession;

/// Dagmar runs pipelines on a laptop or a cluster, and records exactly what it ran
#[derive(Clone, Debug, Parser)]
#[command(name = "dagmar", version, max_term_width = 100)]
#[command(disable_help_subcommand = true)]
pub struct Arguments {
    /// When to use colours. `auto` uses them on a terminal, unless NO_COLOR is set
    #[arg(long, global = true, value_name = "WHEN")]
    #[arg(value_enum, default_value_t = ColorChoice::Auto)]
    pub(crate) color: ColorChoice,

    /// Use a cluster instead of this directory: HOST, HOST:PORT, an https:// URL or a context name
    /// [env: DAGMAR_ADDR]
    #[arg(long, global = true, value_name = "ADDRESS")]
    on: Option<String>,
    /// Namespace on the cluster [default: that of the context] [env: DAGMAR_NAMESPACE]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) namespace: Option<Namespace>,
    /// Use this directory, even if DAGMAR_ADDR is set or inside a cluster step
    #[arg(long, global = true)]
    local: bool,
    /// File containing the token for the cluster. Not needed on the coordinator's machine
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Write the JSON result of a run to this file, and leave stdout to the logs of its steps
    #[arg(long, global = true, value_name = "FILE", hide = true)]
    pub(crate) response_file: Option<PathBuf>,
    /// Leave the items, calls, branches and iterations that have not failed out of a JSON run log
    #[arg(long, global = true, hide = true)]
    pub(crate) response_outline: bool,
    /// The directory in which a Python program passes its globals, and gets warnings about them
    #[arg(long, global = true, value_name = "DIRECTORY", hide = true)]
    pub(crate) globals_dir: Option<PathBuf>,

    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Create an example pipeline
    Init(init::InitArguments),
    /// Check a pipeline or a configuration without running it
    Lint(lint::LintArguments),
    /// Draw the graph of a pipeline or a run, or the timeline of a run
    Graph(graph::GraphArguments),
    /// Compile a pipeline to a graph file, or export it to Argo or Step Functions
    Compile(compile::CompileArguments),

    /// Run a pipeline
    Run(Box<run::RunArguments>),
    /// Wait for runs to finish, and exit with their status
    Wait(wait::WaitArguments),
    /// Cancel a run and terminate its steps
    Cancel(cancel::CancelArguments),
    /// Stop a run from starting new steps
    Pause(pause::PauseArguments),
    /// Continue a paused or interrupted run
    Resume(resume::ResumeArguments),
    /// Retry a failed run with your fixes, reusing results that are still valid
    Retry(retry::RetryArguments),
    /// Approve or reject a step that is awaiting approval
    Approve(approve::ApproveArguments),

    /// List runs, newest first
    #[command(visible_alias = "list", alias = "ps")]
    Ls(ls::LsArguments),
    /// Show a run or a step
    #[command(alias = "get", alias = "describe")]
    Show(show::ShowArguments),
    /// Print the logs of a run or a step
    Logs(logs::LogsArguments),
    /// Explain the state of a run or a step
    Why(why::WhyArguments),
    /// Show where two runs first differ, and why
    Diff(diff::DiffArguments),
    /// Show the metrics of steps and items, or compare runs
    Metrics(metrics::MetricsArguments),
    /// Monitor live runs, workers and queued steps
    Top(top::TopArguments),
    /// Open the web UI
    Ui(ui::UiArguments),

    /// List and download artifacts, trace their lineage, and delete unused ones
    Catalog(catalog::CatalogArguments),
    /// Rerun a past run with its recorded code, and compare the results
    Reproduce(reproduce::ReproduceArguments),
    /// Open a shell with the parameters, files and environment of a step
    Shell(shell::ShellArguments),
    /// Export a run with its logs and artifacts to a file
    Export(export::ExportArguments),
    /// Copy runs into this directory from a file, a cluster or a store
    Import(import::ImportArguments),
    /// Continue a stopped local run on a cluster
    Send(send::SendArguments),
    /// Deliver finished runs to their stores, catalogs and trackers again
    Deliver(deliver::DeliverArguments),
    /// Delete finished runs, with their logs and artifacts
    Rm(rm::RemoveArguments),
    /// Deploy a pipeline to a cluster, to run it by name or on its triggers
    Deploy(deploy::DeployArguments),
    /// List, show, pause, roll back and remove deployed pipelines
    Pipeline(pipeline::PipelineArguments),
    /// Run a deployed pipeline for a range of partitions
    Backfill(backfill::BackfillArguments),

    /// Limit how many steps run at once, across all runs
    Pool(pool::PoolArguments),

    /// Start a development cluster on this machine
    Dev(dev::DevArguments),
    /// Run a coordinator
    Coordinator(Box<CoordinatorArguments>),
    /// Run a worker, or list, drain and scale workers
    Worker(Box<worker::WorkerCommand>),
    /// Manage the coordinators of a cluster
    Cluster(cluster::ClusterArguments),
    /// Share a cluster between teams, with weights and quotas
    Namespace(namespace::NamespaceArguments),
    /// Create, list and revoke access tokens
    Token(token::TokenArguments),
    /// List the members of a cluster and change their roles
    Member(member::MemberArguments),
    /// Join clusters and manage the saved contexts for --on
    Context(context::ContextArguments),
    /// Sign in to a cluster with single sign-on
    Login(login::LoginArguments),

    /// Show help on a command, a guide, an error code or a pipeline key
    Help(help::HelpArguments),
    /// Diagnose problems with this machine, and suggest fixes
    Doctor(doctor::DoctorArguments),
    /// Generate a shell completion script
    Completion(completion::CompletionArguments),
    /// Print the version
    Version,

    /// Generate man pages
    #[command(hide = true)]
    Man(completion::ManArguments),
    /// Benchmark the engine with a graph of many small tasks
    #[command(hide = true)]
    Bench(BenchArguments),
    /// Run one step of a workflow exported by `dagmar compile`
    #[command(hide = true)]
    ExecuteStep(execute_step::ExecuteStepArguments),
    /// The process that executes a detached run
    #[command(name = dagmar_standalone::detached::SUBCOMMAND, hide = true)]
    Detached,
    /// The process that starts task processes
    #[command(name = "__supervisor", hide = true)]
    Supervisor,
}

/// The arguments, and whether they include `-o json`, with which errors are printed as JSON too.
/// That is read from clap's raw matches, so this type implements clap's traits by hand.
pub struct CommandLine {
    pub(crate) arguments: Arguments,
    pub(crate) reports_json_errors: bool,
}

impl Parser for CommandLine {}

impl CommandFactory for CommandLine {
    fn command() -> clap::Command {
        help::with_groups(Arguments::command())
    }

    fn command_for_update() -> clap::Command {
        Arguments::command_for_update()
    }
}

impl FromArgMatches for CommandLine {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(CommandLine {
            arguments: Arguments::from_arg_matches(matches)?,
            reports_json_errors: has_json_output(matches),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.reports_json_errors = has_json_output(matches);
        self.arguments.update_from_arg_matches(matches)
    }
}

/// Finds `-o json` by the name of the option, so that there is no list of commands to maintain.
fn has_json_output(matches: &ArgMatches) -> bool {
    // `export -o json` names a file.
    let is_path = matches!(matches.try_get_one::<PathBuf>("output"), Ok(Some(_)));
    if !is_path
        && let Ok(Some(mut values)) = matches.try_get_raw("output")
        && values.any(|value| value == "json")
    {
        return true;
    }
    matches
        .subcommand()
        .is_some_and(|(_, inner)| has_json_output(inner))
}

/// Which runs a command operates on.
enum CommandScope {
    /// The command gets no `Session`. If it needs runs or a cluster, it opens them itself.
    None,
    /// The directory's runs, regardless of `--on`.
    Directory,
    /// The selected cluster's runs, or else the directory's.
    Either,
    /// The selected cluster's runs. The command fails without a cluster.
    Cluster,
}

pub fn execute(session: &BaseSession, mut arguments: Arguments) -> CommandResult {
    if arguments.local && arguments.on.is_some() {
        let error = Error::new(Code::Usage, "--local cannot be used with --on");
        return Err(error.with_help("remove one of the two flags").into());
    }
    let on = session.on.as_deref();
    let has_target = arguments.local || on.is_some();
    let Some(command) = &mut arguments.command else {
        return help::print_intro();
    };

    check_namespace(session, command)?;
    let bundle = redirect_to_bundle(command);
    let ignores_cluster = matches!(command.scope(), CommandScope::Directory);
    // Lazy, so that commands such as `compile` neither connect nor open the state directory.
    let with_runs = || match &bundle {
        Some(file) => session.on_bundle(file),
        None if ignores_cluster => session.select(None),
        None => session.select(on),
    };

    match &*command {
        Command::Init(arguments) => init::execute(&with_runs()?, arguments),
        Command::Lint(arguments) => lint::execute(session, arguments),
        Command::Graph(arguments) => graph::execute(&with_runs()?, arguments),
        Command::Compile(arguments) => compile::execute(session, arguments),
        Command::Wait(arguments) => wait::execute(&with_runs()?, arguments),
        Command::Cancel(arguments) => cancel::execute(&with_runs()?, arguments),
        Command::Pause(arguments) => pause::execute(&with_runs()?, arguments),
        Command::Resume(arguments) => resume::execute(&with_runs()?, arguments),
        Command::Retry(arguments) => retry::execute(&with_runs()?, arguments),
        Command::Approve(arguments) => approve::execute(&with_runs()?, arguments),
        Command::Ls(arguments) => ls::execute(&with_runs()?, arguments),
        Command::Show(arguments) => show::execute(&with_runs()?, arguments),
        Command::Logs(arguments) => logs::execute(&with_runs()?, arguments),
        Command::Why(arguments) => why::execute(&with_runs()?, arguments),
        Command::Diff(arguments) => diff::execute(&with_runs()?, arguments),
        Command::Metrics(arguments) => metrics::execute(&with_runs()?, arguments),
        Command::Top(arguments) => top::execute(&with_runs()?, arguments),
        Command::Ui(arguments) => ui::execute(&with_runs()?, arguments),
        Command::Catalog(arguments) => catalog::execute(&with_runs()?, arguments),
        Command::Reproduce(arguments) => reproduce::execute(&with_runs()?, arguments),
        Command::Shell(arguments) => shell::execute(&with_runs()?, arguments),
        Command::Export(arguments) => export::execute(&with_runs()?, arguments),
        Command::Send(arguments) => send::execute(session, arguments),
        Command::Deliver(arguments) => deliver::execute(&with_runs()?, arguments),
        Command::Rm(arguments) => rm::execute(&with_runs()?, arguments),
        Command::Deploy(arguments) => deploy::execute(&with_runs()?, arguments),
        Command::Pipeline(arguments) => pipeline::execute(&with_runs()?, arguments),
        Command::Backfill(arguments) => backfill::execute(&with_runs()?, arguments),
        Command::Dev(arguments) => dev::execute(&with_runs()?, arguments),
        Command::ExecuteStep(arguments) => {
            // Do not search parent directories for a project: on a shared volume, all containers
            // would then use the same state directory.
            let session = session.detached().select(None)?;
            execute_step::execute(&session, arguments)
        }
        Command::Run(arguments) => run::execute(&with_runs()?, arguments, has_target),
        Command::Import(arguments) => import::execute(&with_runs()?, arguments),
        Command::Namespace(arguments) => namespace::execute(session, &arguments.action),
        Command::Pool(arguments) => pool::execute(&with_runs()?, &arguments.action),
        Command::Coordinator(arguments) => success(dagmar_server::daemon::run(arguments)),
        Command::Worker(arguments) => match &arguments.action {
            Some(action) => worker::execute(session, &arguments.daemon.namespaces, action),
            None => success(dagmar_agent::daemon::run(arguments.daemon.clone())),
        },
        Command::Cluster(arguments) => cluster::execute(session, &arguments.action),
        Command::Token(arguments) => token::execute(session, &arguments.action),
        Command::Member(arguments) => member::execute(session, &arguments.action),
        Command::Context(arguments) => context::execute(session, &arguments.action),
        Command::Login(arguments) => login::execute(session, arguments),
        Command::Help(arguments) => help::execute(session, arguments),
        Command::Doctor(arguments) => doctor::execute(session, arguments),
        Command::Completion(arguments) => completion::execute(arguments),
        Command::Version => help::version(),
        Command::Man(arguments) => completion::man(session, arguments),
        Command::Bench(arguments) if on.is_some() => {
            success(bench::cluster(&with_runs()?, arguments))
        }
        Command::Bench(arguments) => success(bench::embedded(with_runs()?.state()?, arguments)),
        Command::Detached => detached::execute(&with_runs()?),
        // `main` dispatches the real supervisor before it parses arguments.
        Command::Supervisor => Ok(Exit::Usage),
    }
}

/// Refuses `--namespace` for work in the current directory, where it would silently have no effect.
fn check_namespace(session: &BaseSession, command: &Command) -> Result<(), Error> {
    let is_local = match command.scope() {
        CommandScope::Directory | CommandScope::Either => session.on.is_none(),
        CommandScope::Cluster => false,
        // `compile` prepares later runs, which a user might expect to use the namespace.
        CommandScope::None => matches!(command, Command::Compile(_)),
    };
    if let Some(namespace) = session.namespace_flag()
        && is_local
        && !namespace.is_default()
    {
        let message = format!("--namespace {namespace} needs a cluster");
        return Err(Error::new(Code::Usage, message)
            .with_detail("this command works in the current directory, which has no namespaces")
            .with_help("select a cluster with --on ADDRESS, or remove --namespace"));
    }
    Ok(())
}

fn success(result: Result<(), Error>) -> CommandResult {
    result?;
    Ok(Exit::Success)
}

impl Command {
    fn scope(&self) -> CommandScope {
        use Command::*;
        match self {
            // Drawing a pipeline file needs no cluster.
            Graph(graph)
                if !graph.timeline && graph.target.as_deref().is_none_or(graph::is_pipeline) =>
            {
                CommandScope::Directory
            }
            Import(import) if !import::names_run(import) => CommandScope::Directory,
            Run(_) | Wait(_) | Cancel(_) | Pause(_) | Resume(_) | Retry(_) | Approve(_) | Ls(_)
            | Show(_) | Logs(_) | Why(_) | Diff(_) | Metrics(_) | Top(_) | Ui(_) | Graph(_)
            | Catalog(_) | Reproduce(_) | Shell(_) | Export(_) | Import(_) | Rm(_) | Bench(_)
            | Deliver(_) | Pool(_) => CommandScope::Either,
            Deploy(_) | Pipeline(_) | Backfill(_) => CommandScope::Cluster,
            Init(_) | Dev(_) | ExecuteStep(_) | Detached => CommandScope::Directory,
            Lint(_) | Compile(_) | Coordinator(_) | Worker(_) | Cluster(_) | Namespace(_)
            | Token(_) | Member(_) | Context(_) | Login(_) | Help(_) | Doctor(_)
            | Completion(_) | Version | Man(_) | Supervisor | Send(_) => CommandScope::None,
        }
    }

    /// Whether the command follows a run, and prints its run log or its error as JSON on stdout.
    pub fn prints_run_log(&self) -> bool {
        let output = match self {
            Command::Run(arguments) => arguments.output,
            Command::Retry(arguments) => arguments.output,
            Command::Wait(arguments) => arguments.output,
            _ => OutputFormat::Table,
        };
        output == OutputFormat::Json
    }
}

/// If a read-only command refers to `FILE` or `FILE/STEP` of a bundle, returns the file and makes
/// the command refer to the run in it.
fn redirect_to_bundle(command: &mut Command) -> Option<String> {
    let reference = match command {
        Command::Show(arguments) => &mut arguments.run,
        Command::Logs(arguments) => &mut arguments.run,
        Command::Why(arguments) => &mut arguments.run,
        Command::Metrics(arguments) if arguments.runs.len() == 1 => &mut arguments.runs[0],
        Command::Graph(arguments) => arguments.target.as_mut()?,
        Command::Ui(arguments) => arguments.run.as_mut()?,
        _ => return None,
    };

    // A slash separates both directories and the step, as in `out/run.tar/fit`, so try each prefix.
    let mut ends = reference
        .match_indices('/')
        .map(|(at, _)| at)
        .chain([reference.len()]);
    let end = ends.find(|end| is_bundle(Path::new(&reference[..*end])))?;
    let file = reference[..end].to_owned();
    // The bundle is opened like a directory of runs, in which `@latest` finds its run.
    reference.replace_range(..end, "@latest");
    Some(file)
}

impl Arguments {
    /// The cluster that the command line or the environment names.
    pub fn address(&self) -> Option<String> {
        if self.local {
            return None;
        }
        self.on.clone().or_else(contexts::from_environment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(std::iter::once("dagmar").chain(line.split_whitespace()))
    }

    fn parse_error(line: &str) -> String {
        parse(line).map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn clap_accepts_the_declaration() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn flags_of_run_are_parsed() {
        let line = "run a.yaml -p n=1 -p m=x --params p.yaml --run-id r --tag t --detach -v";
        let Some(Command::Run(run)) = parse(line).unwrap().command else {
            panic!()
        };
        assert_eq!(run.file.as_deref(), Some(std::path::Path::new("a.yaml")));
        assert_eq!(run.parameters.param, ["n=1", "m=x"]);
        assert_eq!((run.run_id.as_deref(), &*run.tag), (Some("r"), "t"));
        assert!(run.detach && run.verbosity.verbose && !run.verbosity.quiet);
        assert!(parse("").unwrap().command.is_none());
        assert!(matches!(
            parse("list --all").unwrap().command,
            Some(Command::Ls(_))
        ));
        assert_eq!(parse("ls --color never").unwrap().color, ColorChoice::Never);
    }

    #[test]
    fn typos_get_a_suggestion() {
        assert!(parse_error("run a.yaml --detsch").contains("--detach"));
        assert!(parse_error("shwo r").contains("show"));
        assert!(parse_error("ls -o yaml").contains("json"));
        assert!(parse_error("bench --shape wdie").contains("wide"));
        assert!(parse_error("bench --tasks 0").contains("1..=4000000"));
        for line in ["run --det", "frobnicate", "show"] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn internal_commands_are_hidden() {
        let help = CommandLine::command().render_long_help().to_string();
        assert!(!help.contains("__"), "{help}");
        assert!(matches!(
            parse("__supervisor").unwrap().command,
            Some(Command::Supervisor)
        ));
    }

    #[test]
    fn json_output_implies_json_errors() {
        for (line, expected) in [
            ("dagmar metrics r -o json", true),
            ("dagmar reproduce r --output=json", true),
            ("dagmar pool ls -ojson", true),
            ("dagmar pipeline -o json ls", true),
            ("dagmar export r -o json", false),
            ("dagmar ls", false),
            ("dagmar", false),
        ] {
            let parsed = CommandLine::try_parse_from(line.split_whitespace()).unwrap();
            assert_eq!(parsed.reports_json_errors, expected, "{line}");
        }
    }

    #[test]
    fn drawing_a_pipeline_from_stdin_needs_no_cluster() {
        let scope = |line| parse(line).unwrap().command.unwrap().scope();
        assert!(matches!(scope("graph -"), CommandScope::Directory));
        assert!(matches!(scope("graph some-run"), CommandScope::Either));
    }
}
