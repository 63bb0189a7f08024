//! The context in which a command executes: the project, the terminal and the run service.
//!
//! Every command gets a [`BaseSession`]. [`BaseSession::select`] extends it to a [`Session`], whose
//! services hide whether the runs are on a cluster or in the project's directory. Results go to
//! stdout with [`print_line`] and its relatives; hints and notices go to stderr.

use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use dagmar_api::client::connection::{AddressList, DEFAULT_PORT};
use dagmar_api::client::{Client, contexts};
use dagmar_api::{NoticeLevel, Notices, PoolService, RunService, StepFilter, WorkerRegistry};
use dagmar_compiler::{CompiledPipeline, Diagnostics, PipelineSource};
use dagmar_environment::task::python::{PythonSdk, shared_library_dir};
use dagmar_proto::v1;
use dagmar_standalone::bundle::{self, OpenBundle};
use dagmar_standalone::web_ui::UiBackend;
use dagmar_standalone::{Project, StandaloneBackend};
use dagmar_submission::python::{PythonLoader, PythonRuntime};
use dagmar_submission::{PlaceCheck, ProjectDir, SubmissionBuilder};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::format_step_path;

use crate::failure::Failure;
use crate::options::ColorChoice;
use crate::render::text::escaped;
use crate::render::upload::progress_line;
use crate::render::{Screen, suggestions};
use crate::run_reference::Reference;
use crate::terminal::{self, stdout};

const CLEAR_LINE: &str = "\r\x1b[K";

/// What every command gets.
#[derive(Clone)]
pub struct BaseSession {
    pub(crate) project: ProjectDir,
    pub(crate) python: Arc<PythonLoader>,
    pub(crate) color: ColorChoice,
    pub(crate) out: Screen,
    pub(crate) err: Screen,
    pub(crate) response: Response,
    /// The value of `--globals-dir`.
    pub(crate) globals_dir: Option<PathBuf>,
    /// The cluster that `--on` or the environment names.
    pub(crate) on: Option<String>,
    /// The value of `--token-file`.
    pub(crate) token_file: Option<PathBuf>,
    /// Opened on first use, since many commands do not need it.
    local_backend: Arc<OnceLock<StandaloneBackend>>,
    stderr: Arc<Stderr>,
}

/// What a command gets that operates on runs.
#[derive(Clone)]
pub struct Session {
    base: BaseSession,
    /// The runs that the command operates on: a cluster's, or the project directory's.
    pub(crate) service: Arc<dyn RunService>,
    pub(crate) workers: Arc<dyn WorkerRegistry>,
    pub(crate) pools: Arc<dyn PoolService>,
    pub(crate) ui: Arc<dyn UiBackend>,
    /// The file from `dagmar export` that the service reads, if any.
    pub(crate) bundle: Option<Arc<OpenBundle>>,
    /// None without a cluster.
    pipelines: Option<Arc<Client>>,
}

impl Deref for Session {
    type Target = BaseSession;

    fn deref(&self) -> &BaseSession {
        &self.base
    }
}

impl DerefMut for Session {
    fn deref_mut(&mut self) -> &mut BaseSession {
        &mut self.base
    }
}

/// Where the JSON result of a run goes. That is stdout, unless the calling program names a file so
/// that stdout stays free for the logs of steps.
#[derive(Clone, Debug, Default)]
pub struct Response {
    file: Option<PathBuf>,
    is_outline: bool,
}

impl Response {
    pub fn new(file: Option<PathBuf>, is_outline: bool) -> Self {
        Response { file, is_outline }
    }

    pub fn print(&self, text: &str) -> std::io::Result<()> {
        let mut out = self.open()?;
        out.write_all(text.as_bytes())?;
        out.flush()
    }

    fn open(&self) -> std::io::Result<Box<dyn Write>> {
        Ok(match &self.file {
            Some(file) => Box::new(File::create(file)?),
            None => Box::new(stdout()),
        })
    }
}

/// The run, step or attempt that an argument refers to.
pub struct RunTarget {
    pub(crate) run: RunId,
    /// The dot path of a step, a composite or a frame.
    pub(crate) path: Option<String>,
    pub(crate) attempt: Option<u32>,
}

impl RunTarget {
    pub fn run(run: RunId) -> Self {
        RunTarget {
            run,
            path: None,
            attempt: None,
        }
    }

    /// The dot path of the step, which `option` of `command` requires.
    pub fn required_step(&self, command: &str, option: &str) -> Result<&str, Error> {
        self.path.as_deref().ok_or_else(|| {
            Error::new(Code::Usage, format!("{option} requires a step"))
                .with_help(format!("dagmar {command} {option} {}/STEP", self.run))
        })
    }

    pub fn running_steps_request(&self) -> v1::ListRunningStepsRequest {
        v1::ListRunningStepsRequest {
            run_id: self.run.to_string(),
            path: format_step_path(self.path.as_deref().unwrap_or_default()),
            include_stacks: false,
        }
    }

    pub fn filter(&self) -> StepFilter {
        StepFilter::new(self.path.clone(), self.attempt)
    }
}

/// The state of stderr, which all clones of a session and their [`Notices`] share.
#[derive(Default)]
struct Stderr {
    /// The value of `--namespace`, which suggested commands repeat.
    namespace: Option<Namespace>,
    is_quiet: AtomicBool,
    was_written: AtomicBool,
    /// Whether the current line holds a progress bar.
    has_bar: AtomicBool,
}

impl BaseSession {
    /// A session in the working directory. `namespace` is the value of `--namespace`.
    pub fn new(color: ColorChoice, namespace: Option<Namespace>) -> Result<Self, Error> {
        Ok(BaseSession {
            project: ProjectDir::current()?,
            python: Arc::new(PythonLoader::new(install_python)),
            color,
            out: Screen::stdout(color),
            err: Screen::stderr(color),
            response: Response::default(),
            globals_dir: None,
            on: None,
            token_file: None,
            local_backend: Arc::default(),
            stderr: Arc::new(Stderr {
                namespace,
                ..Stderr::default()
            }),
        })
    }

    /// The same session, with the working directory as its project even if a directory above it is
    /// a project.
    pub fn detached(&self) -> Self {
        BaseSession {
            project: self.project.detached(),
            local_backend: Arc::default(),
            ..self.clone()
        }
    }

    /// The backend for the runs in the project's state directory. Fails if that directory is unsafe
    /// to use.
    pub fn directory(&self) -> Result<&StandaloneBackend, Error> {
        if let Some(backend) = self.local_backend.get() {
            return Ok(backend);
        }
        let project = Project::open(self.project.clone())?;
        Ok(self
            .local_backend
            .get_or_init(|| StandaloneBackend::new(project, self.notices())))
    }

    /// The project with its checked state directory.
    pub fn state(&self) -> Result<&Project, Error> {
        self.directory().map(StandaloneBackend::project)
    }

    /// The one place that chooses between a cluster and, without an address, the directory.
    pub fn select(&self, address: Option<&str>) -> Result<Session, Error> {
        if let Some(address) = address {
            return Ok(self.on_cluster(self.connect(address)?));
        }
        self.state()?.act_as_sudo_caller();
        self.local()
    }

    /// Connects to a cluster, named by a context or by addresses.
    pub fn connect(&self, address: &str) -> Result<Arc<Client>, Error> {
        let (addresses, credentials) = contexts::find(address, self.token_file.as_deref())?;
        let namespace = match self.namespace_flag() {
            Some(namespace) => namespace.clone(),
            None => contexts::selected_namespace(address)?,
        };
        let client = Client::connect(&addresses, &credentials)?.in_namespace(namespace);
        Ok(Arc::new(client.with_notices(self.notices())))
    }

    /// Connects to the selected cluster, or by default to the coordinator on this machine.
    pub fn connect_or_local(&self) -> Result<(AddressList, Client), Error> {
        let default_address = format!("127.0.0.1:{DEFAULT_PORT}");
        let address = self.on.as_deref().unwrap_or(&default_address);
        let (endpoints, credentials) = contexts::find(address, self.token_file.as_deref())?;
        let client = Client::connect(&endpoints, &credentials)?;
        Ok((endpoints, client))
    }

    pub fn namespace_flag(&self) -> Option<&Namespace> {
        self.stderr.namespace.as_ref()
    }

    /// Repeats `--namespace` in the commands that a text for stdout suggests.
    pub fn suggesting(&self, text: &str) -> String {
        suggestions::in_namespace(text, self.namespace_flag())
    }

    /// The same session for a cluster.
    pub fn on_cluster(&self, client: Arc<Client>) -> Session {
        Session {
            pipelines: Some(client.clone()),
            ..self.with_services(client.clone(), client)
        }
    }

    /// The same session for the run in a bundle.
    pub fn on_bundle(&self, file: &str) -> Result<Session, Error> {
        let bundle = Arc::new(bundle::open(file, self.notices())?);
        let session =
            self.with_services(bundle.backend.service(), Arc::new(bundle.backend.clone()));
        Ok(Session {
            ui: bundle.clone(),
            bundle: Some(bundle),
            ..session
        })
    }

    /// The same session for its project's directory.
    pub fn local(&self) -> Result<Session, Error> {
        let directory = self.directory()?;
        Ok(self.with_services(directory.service(), Arc::new(directory.clone())))
    }

    fn with_services(
        &self,
        service: Arc<dyn RunService>,
        backend: Arc<impl WorkerRegistry + PoolService + UiBackend + 'static>,
    ) -> Session {
        Session {
            base: self.clone(),
            service,
            workers: backend.clone(),
            pools: backend.clone(),
            ui: backend,
            bundle: None,
            pipelines: None,
        }
    }

    pub fn place_check<'a>(
        &'a self,
        source: &'a PipelineSource,
        pipeline: &'a CompiledPipeline,
    ) -> PlaceCheck<'a> {
        PlaceCheck {
            project: &self.project,
            source,
            pipeline,
            notices: self.notices(),
        }
    }

    /// Prints the warnings about a pipeline on stderr.
    pub fn print_warnings(&self, warnings: &Diagnostics) {
        if !warnings.is_empty() {
            let text = terminal::colored(self.err.has_color, |color| warnings.render(color));
            self.hint(text.trim_end());
        }
    }

    /// Prints a line of progress or advice on stderr.
    pub fn hint(&self, text: &str) {
        self.stderr.print(text);
    }

    /// Prints a warning on stderr, even for a quiet command.
    pub fn warn(&self, warning: impl Display) {
        self.notices().warn(warning);
    }

    pub fn warn_all(&self, warnings: impl IntoIterator<Item = impl Display>) {
        for warning in warnings {
            self.warn(warning);
        }
    }

    /// Notices that are printed on stderr.
    pub fn notices(&self) -> Notices {
        self.stderr.notices()
    }

    /// Hides all notices except warnings.
    pub fn set_quiet(&self, is_quiet: bool) {
        self.stderr.is_quiet.store(is_quiet, Ordering::Relaxed);
    }

    /// Whether a line was printed on stderr since the last call.
    pub fn take_stderr_written(&self) -> bool {
        self.stderr.was_written.swap(false, Ordering::Relaxed)
    }
}

impl Session {
    /// The deployed pipelines of the cluster. `action` names what needs them, for the error.
    pub fn pipelines(&self, action: &str) -> Result<&Client, Error> {
        self.pipelines.as_deref().ok_or_else(|| {
            Error::new(Code::Usage, format!("{action} needs a coordinator"))
                .with_help("add --on ADDRESS, or set DAGMAR_ADDR")
                .with_help("dagmar dev --detach && eval \"$(dagmar dev env)\"    starts one here")
        })
    }

    /// Builds submissions for the service from the project's working tree.
    pub fn submission_builder(&self) -> SubmissionBuilder<'_> {
        SubmissionBuilder::new(
            &*self.service,
            &self.project,
            self.stderr.notices_with_upload_bar(self.err),
        )
        .with_python(&self.python)
    }

    /// Resolves the argument of `dagmar VERB RUN`, which must name a whole run.
    pub fn resolve_run(&self, verb: &str, argument: &str) -> Result<RunId, Error> {
        self.service
            .resolve(&Reference::parse_run(verb, argument)?.run)
    }

    /// Resolves an argument that may also name a step or an attempt.
    pub fn resolve(&self, argument: &str) -> Result<RunTarget, Error> {
        let Reference { run, path, attempt } = Reference::parse(argument)?;
        Ok(RunTarget {
            run: self.service.resolve(&run)?,
            path,
            attempt,
        })
    }

    /// Prints a run log as JSON, on stdout or to the file of the [`Response`].
    pub fn print_run_log(&self, target: &RunTarget) -> Result<(), Failure> {
        let chunks = self.service.run_log_json(v1::GetRunLogRequest {
            run_id: target.run.to_string(),
            path: format_step_path(target.path.as_deref().unwrap_or_default()),
            attempt: target.attempt.unwrap_or_default(),
            outline: self.response.is_outline,
        })?;
        let mut out = self.response.open()?;
        for chunk in chunks {
            out.write_all(chunk?.as_bytes())?;
        }
        Ok(out.flush()?)
    }
}

impl Stderr {
    fn print(&self, text: &str) {
        self.was_written.store(true, Ordering::Relaxed);
        let clear = if self.has_bar.swap(false, Ordering::Relaxed) {
            CLEAR_LINE
        } else {
            ""
        };
        let clear = terminal::trusted(clear);
        let text = suggestions::in_namespace(text, self.namespace.as_ref());
        // One write, so that other processes cannot split the line. A closed stderr must not stop a
        // run.
        let _ = terminal::stderr().write_all(format!("{clear}{text}\n").as_bytes());
    }

    /// Notices that also draw the progress of uploads, if the screen is a terminal.
    fn notices_with_upload_bar(self: &Arc<Self>, screen: Screen) -> Notices {
        let stderr = self.clone();
        self.notices().with_progress(move |progress| {
            let is_quiet = stderr.is_quiet.load(Ordering::Relaxed);
            let is_shown = screen.is_live && !is_quiet && !progress.has_ended;
            let was_shown = stderr.has_bar.swap(is_shown, Ordering::Relaxed);
            if was_shown || is_shown {
                let line = if is_shown {
                    progress_line(progress, &screen)
                } else {
                    String::new()
                };
                let text = terminal::trusted(CLEAR_LINE) + &line;
                let _ = terminal::stderr().write_all(text.as_bytes());
            }
        })
    }

    fn notices(self: &Arc<Self>) -> Notices {
        let stderr = self.clone();
        Notices::new(move |level, text| {
            let text = text.lines().map(escaped).collect::<Vec<_>>().join("\n");
            match level {
                NoticeLevel::Warning => stderr.print(&format!("warning: {text}")),
                NoticeLevel::Info if stderr.is_quiet.load(Ordering::Relaxed) => {}
                NoticeLevel::Info => stderr.print(&text),
            }
        })
    }
}

/// The interpreter and the SDK that local steps use.
fn install_python(fallback: &Path) -> std::io::Result<PythonRuntime> {
    let environment: Vec<_> = std::env::vars_os().collect();
    let shared = shared_library_dir(&environment);
    let sdk = PythonSdk::install(fallback, shared.as_deref(), &environment)?;
    Ok(PythonRuntime {
        interpreter: sdk.default_interpreter(),
        library: sdk.library().to_owned(),
    })
}

/// Prints a text, which may have several lines.
pub fn print_line(text: impl Display) -> std::io::Result<()> {
    let mut out = stdout();
    writeln!(out, "{text}")?;
    out.flush()
}

/// Prints each item on one line, so that no text from a record can pose as a line of its own.
pub fn print_lines(lines: impl IntoIterator<Item = impl Display>) -> std::io::Result<()> {
    let mut out = stdout();
    for line in lines {
        writeln!(out, "{}", line.to_string().replace('\n', "\\n"))?;
    }
    out.flush()
}

pub fn print_json(json: &serde_json::Value) -> std::io::Result<()> {
    print_line(format_args!("{json:#}"))
}
