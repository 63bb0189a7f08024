//! The sinks that runs may use.
//!
//! A sink is a service that receives the results of a run, such as a webhook or an MLflow server.
//! The submitter selects sinks in the run's context, so their addresses are untrusted. Only this
//! module turns an address into a [`Destination`], after checking it against the operator's rules.
//!
//! The check happens both at submission and before delivery: the operator may have changed the
//! rules in between, or another coordinator may have accepted the run.

use std::env;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_run_log::delivery::DeliveryKind;
use dagmar_storage::mirror::MirrorKind;
use dagmar_types::context::{RunContext, ServiceAddress, StoreConfig};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::namespace::{Granted, Namespace};
use dagmar_types::plugin::{InvalidPlugin, Plugin};

use crate::mlflow::Tracker;
use crate::sinks::RunSink;
use crate::sinks::file_copies::{CopyLocation, FileCopies};
use crate::sinks::notifier::{MessageFormat, Notifier};
use crate::sinks::opentelemetry::TraceCollector;
use crate::sinks::store_plugins::{CatalogPlugin, RunLogPlugin};
use crate::sql::{Database, InvalidDatabase};
use crate::{InvalidUrl, WebUrl};

/// The operator's rules, as they apply to one namespace. By default, runs can use no destination.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Destinations {
    #[arg(skip)]
    namespace: Namespace,
    /// The project of local runs, in which their relative paths start.
    #[arg(skip)]
    project_root: Option<PathBuf>,
    /// URL or plugin (exec:NAME) to notify when any run ends, in any namespace
    #[arg(
        long,
        value_name = "TARGET",
        global = true,
        env = "DAGMAR_NOTIFY",
        hide_env_values = true
    )]
    #[arg(value_parser = |text: &str| parse_destination(SinkKind::Notifier, text))]
    notify: Option<Destination>,
    /// Define a named notifier for runs: a URL or exec:PLUGIN (repeatable)
    ///
    /// Write slack:URL for Slack's message format, which Slack's own webhooks get by default, or
    /// json:URL. The variable DAGMAR_NOTIFIER_NAME also defines a notifier, for the default
    /// namespace.
    #[arg(long, value_name = "[NAMESPACES:]NAME=TARGET", global = true)]
    #[arg(value_parser = granted(named_destination_parser(SinkKind::Notifier)))]
    notifier: Vec<Granted<NamedDestination>>,
    /// Define a named MLflow server for runs (repeatable)
    ///
    /// The server receives the MLFLOW_TRACKING_* credentials of this process.
    #[arg(long, value_name = "[NAMESPACES:]NAME=URL", global = true)]
    #[arg(value_parser = granted(named_destination_parser(SinkKind::Tracker)))]
    tracker: Vec<Granted<NamedDestination>>,
    /// Define a named run log store for runs: postgres://…, sqlite:PATH or exec:PLUGIN (repeatable)
    ///
    /// It can also be a bucket or a directory, as for --catalog.
    #[arg(long, value_name = "[NAMESPACES:]NAME=TARGET", global = true)]
    #[arg(value_parser = granted(named_destination_parser(SinkKind::RunLogStore)))]
    run_log_store: Vec<Granted<NamedDestination>>,
    /// Define a named catalog for runs: s3://BUCKET/PREFIX, file:///DIR or exec:PLUGIN (repeatable)
    ///
    /// A bucket can also be gs://… or az://…, and gets the credentials of this process. Add
    /// ?endpoint=URL for a server of your own. Each namespace has its own place below the prefix.
    #[arg(long, value_name = "[NAMESPACES:]NAME=TARGET", global = true)]
    #[arg(value_parser = granted(named_destination_parser(SinkKind::Catalog)))]
    catalog: Vec<Granted<NamedDestination>>,
    /// Allow runs to use this HTTP or Postgres URL and the paths below it (repeatable)
    ///
    /// The credentials of this process are never sent to the URL.
    #[arg(long, value_name = "[NAMESPACES:]URL", global = true)]
    #[arg(value_parser = granted(parse_allowed_url))]
    allow_url: Vec<Granted<Endpoint>>,
    /// Allow runs to use any URL, file, plugin or variable with the permissions of this process
    ///
    /// Use this only if everyone who submits runs is also an operator of the cluster. It applies
    /// to the default namespace only.
    #[arg(long, global = true)]
    allow_any_url: bool,
}

type NamedDestination = (String, Destination);

/// A run has at most one sink of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkKind {
    Notifier,
    Tracker,
    Traces,
    RunLogStore,
    Catalog,
}

impl SinkKind {
    pub const ALL: [SinkKind; 5] = [
        Self::Notifier,
        Self::Tracker,
        Self::Traces,
        Self::RunLogStore,
        Self::Catalog,
    ];
}

impl From<DeliveryKind> for SinkKind {
    fn from(kind: DeliveryKind) -> Self {
        match kind {
            DeliveryKind::RunLogStore => Self::RunLogStore,
            DeliveryKind::Catalog => Self::Catalog,
            DeliveryKind::Tracker => Self::Tracker,
        }
    }
}

impl Display for SinkKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Notifier => "notifier",
            Self::Tracker => "tracker",
            Self::Traces => "trace collector",
            Self::RunLogStore => "run log store",
            Self::Catalog => "catalog",
        })
    }
}

/// A sink that may be contacted for a run.
#[derive(Clone, Debug)]
pub struct Destination {
    pub sink: Arc<dyn RunSink>,
    /// A unique key of this destination. It can contain secrets.
    pub identity: String,
    /// A key that all destinations on the same server share; None if the operator defined this one.
    /// Runs can invent any number of URLs, so a limit per `identity` alone would not bound them.
    pub shared_host: Option<String>,
}

/// Who chose a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DestinationOrigin {
    Operator,
    /// A run whose submitter has the rights of this process anyway.
    TrustedRun,
    /// A run, within the allow-list. Such a destination gets no credentials.
    Run,
}

/// The address of a sink, or an entry of the allow-list.
#[derive(Clone, Debug)]
enum Endpoint {
    Web(WebUrl),
    Database(Database),
    Files(CopyLocation),
    Plugin(Plugin),
}

impl Destinations {
    /// The rules of a local run, whose submitter owns the process.
    pub fn unrestricted() -> Destinations {
        Destinations {
            allow_any_url: true,
            ..Destinations::default()
        }
    }

    /// Like [`Self::unrestricted`], with the files of a project.
    pub fn local(project_root: &Path) -> Destinations {
        Destinations {
            project_root: Some(project_root.to_owned()),
            ..Destinations::unrestricted()
        }
    }

    /// The same rules, as they apply to another namespace.
    pub fn for_namespace(&self, namespace: &Namespace) -> Destinations {
        Destinations {
            namespace: namespace.clone(),
            ..self.clone()
        }
    }

    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Refuses a submission that selects a destination which is invalid or not allowed.
    pub fn check(&self, context: &RunContext) -> Result<(), Error> {
        for kind in SinkKind::ALL {
            // An unset variable is accepted here, because it is read when the run ends, perhaps by
            // another coordinator.
            if let Err(refusal) = self.select(kind, context)
                && !matches!(refusal.reason, RefusalReason::Unset(_))
            {
                return Err(refusal.into());
            }
        }
        Ok(())
    }

    /// Refuses a pipeline whose `notify` names a notifier that is not defined.
    pub fn check_rules(&self, settings: &PipelineSettings) -> Result<(), Error> {
        for rule in &settings.notify {
            if let Err(refusal) = self.named_notifier(&rule.notifier) {
                return Err(self.notifier_error(&rule.notifier, &refusal));
            }
        }
        Ok(())
    }

    fn notifier_error(&self, name: &str, refusal: &DestinationRefusal) -> Error {
        let mut error = Error::new(Code::Usage, format!("{refusal} under `notify`"));
        if !refusal.defined.is_empty() {
            error = error.with_help(format!(
                "set `to` to one of: {}",
                refusal.defined.join(", ")
            ));
        }

        if !self.namespace.is_default() {
            let flag = format!("--notifier {}:{}=URL", self.namespace, sanitize(name));
            return error.with_help(format!("start the coordinator with {flag}"));
        }
        let variable = sanitize(&notifier_variable(name));
        let name = sanitize(name);
        error.with_help(format!(
            "start the coordinator with --notifier {name}=URL, or with {variable}=URL in its \
             environment"
        ))
    }

    /// The notifier that a rule under `notify` names.
    pub fn named_notifier(&self, name: &str) -> Result<Destination, DestinationRefusal> {
        let kind = SinkKind::Notifier;
        let address = ServiceAddress::Name(name.to_owned());
        self.resolve(kind, &address, &self.notifier, None)
            .map_err(|reason| self.refusal(kind, reason, &self.notifier))
    }

    /// The notifier of all runs.
    pub fn default_notifier(&self) -> Option<Destination> {
        self.notify.clone()
    }

    /// The sink of this kind that a run has, if any.
    pub fn select(
        &self,
        kind: SinkKind,
        context: &RunContext,
    ) -> Result<Option<Destination>, DestinationRefusal> {
        let (address, defined) = match kind {
            SinkKind::Notifier => (context.notifier_address(), &self.notifier),
            SinkKind::Tracker => (context.tracker_address(), &self.tracker),
            SinkKind::RunLogStore => (context.run_log_store_address(), &self.run_log_store),
            SinkKind::Catalog => (context.catalog_address(), &self.catalog),
            SinkKind::Traces => {
                return Ok(
                    TraceCollector::from_environment().map(|collector| Destination {
                        sink: Arc::new(collector),
                        identity: kind.to_string(),
                        shared_host: None,
                    }),
                );
            }
        };

        let root = self.project_root.as_ref();
        let base = root.map(|root| root.join(&context.base_dir));
        let resolved = match (address, copy_location(kind, context)) {
            (Some(address), _) => self.resolve(kind, address, defined, base.as_deref()),
            (None, Some(location)) => self.resolve_location(kind, location, base.as_deref()),
            (None, None) => return Ok(None),
        };
        resolved
            .map(Some)
            .map_err(|reason| self.refusal(kind, reason, defined))
    }

    /// Whether runs may act with the rights of this process.
    fn trusts_runs(&self) -> bool {
        self.allow_any_url && self.namespace.is_default()
    }

    /// A run's own bucket or directory. No allow-list covers it, because it is written with the
    /// rights of this process.
    fn resolve_location(
        &self,
        kind: SinkKind,
        location: &str,
        base: Option<&Path>,
    ) -> Result<Destination, RefusalReason> {
        let endpoint = Endpoint::parse_files(location).map_err(RefusalReason::Invalid)?;
        // A coordinator does not have the project in which a relative path starts.
        let lacks_base = match &endpoint {
            Endpoint::Files(CopyLocation::Directory(path)) => path.is_relative() && base.is_none(),
            _ => false,
        };
        if lacks_base || !self.trusts_runs() {
            return Err(RefusalReason::OwnLocation);
        }
        endpoint
            .relative_to(base)
            .into_destination(kind, DestinationOrigin::TrustedRun, None)
            .map_err(RefusalReason::Invalid)
    }

    /// The entries that are granted to this namespace.
    fn granted_here<'a, T>(
        &'a self,
        all: &'a [Granted<T>],
    ) -> impl DoubleEndedIterator<Item = &'a T> {
        all.iter().filter_map(|granted| granted.to(&self.namespace))
    }

    fn refusal(
        &self,
        kind: SinkKind,
        reason: RefusalReason,
        defined: &[Granted<NamedDestination>],
    ) -> DestinationRefusal {
        let defined = self
            .granted_here(defined)
            .map(|(name, _)| name.clone())
            .collect();
        DestinationRefusal {
            namespace: self.namespace.clone(),
            kind,
            reason,
            defined,
        }
    }

    /// Finds a destination that the operator has defined. The last flag with the name wins.
    fn resolve_name(
        &self,
        kind: SinkKind,
        name: &str,
        defined: &[Granted<NamedDestination>],
    ) -> Result<Destination, RefusalReason> {
        let found = self.granted_here(defined).rfind(|(known, _)| known == name);
        if let Some((_, destination)) = found {
            return Ok(destination.clone());
        }
        if kind == SinkKind::Notifier
            && self.namespace.is_default()
            && let Ok(target) = env::var(notifier_variable(name))
        {
            return parse_destination(kind, &target).map_err(RefusalReason::Invalid);
        }
        Err(RefusalReason::Unknown(name.to_owned()))
    }

    fn resolve(
        &self,
        kind: SinkKind,
        address: &ServiceAddress,
        defined: &[Granted<NamedDestination>],
        base: Option<&Path>,
    ) -> Result<Destination, RefusalReason> {
        let is_trusted = self.trusts_runs();
        let text = match address {
            ServiceAddress::Name(name) => return self.resolve_name(kind, name, defined),
            ServiceAddress::Url(text) | ServiceAddress::Plugin(text) => text.clone(),
            ServiceAddress::UrlVariable(_) if !is_trusted => {
                return Err(RefusalReason::Variable);
            }
            ServiceAddress::UrlVariable(name) => {
                env::var(name).map_err(|_| RefusalReason::Unset(name.clone()))?
            }
        };

        let endpoint = Endpoint::parse(kind, &text).map_err(RefusalReason::Invalid)?;
        let origin = if is_trusted {
            DestinationOrigin::TrustedRun
        } else if self
            .granted_here(&self.allow_url)
            .any(|allowed| endpoint.is_within(allowed))
        {
            DestinationOrigin::Run
        } else {
            return Err(RefusalReason::NotAllowed);
        };

        endpoint
            .relative_to(base)
            .into_destination(kind, origin, None)
            .map_err(RefusalReason::Invalid)
    }
}

impl Endpoint {
    fn parse(kind: SinkKind, text: &str) -> Result<Endpoint, InvalidDestination> {
        Ok(match kind {
            _ if text.starts_with(Plugin::PREFIX) => Endpoint::Plugin(text.parse()?),
            SinkKind::RunLogStore | SinkKind::Catalog if CopyLocation::is_url(text) => {
                Endpoint::parse_files(text)?
            }
            SinkKind::Catalog => return Err(InvalidDestination::Location),
            SinkKind::RunLogStore => Endpoint::Database(Database::parse(text)?),
            _ => Endpoint::Web(WebUrl::parse(text)?),
        })
    }

    fn parse_files(text: &str) -> Result<Endpoint, InvalidDestination> {
        let location = CopyLocation::parse(text).ok_or(InvalidDestination::Location)?;
        Ok(Endpoint::Files(location))
    }

    /// Makes a path independent of the directory in which the delivery happens.
    fn relative_to(self, base: Option<&Path>) -> Endpoint {
        match (self, base) {
            (Endpoint::Files(CopyLocation::Directory(path)), Some(base)) => {
                Endpoint::Files(CopyLocation::Directory(base.join(path)))
            }
            (Endpoint::Database(Database::Sqlite(path)), Some(base)) => {
                Endpoint::Database(Database::Sqlite(base.join(path)))
            }
            (endpoint, _) => endpoint,
        }
    }

    /// No allow-list covers a plugin: it would run with the rights of this process.
    fn is_within(&self, allowed: &Endpoint) -> bool {
        match (self, allowed) {
            (Endpoint::Web(url), Endpoint::Web(allowed)) => url.is_within(allowed),
            (Endpoint::Database(database), Endpoint::Database(allowed)) => {
                database.is_within(allowed)
            }
            _ => false,
        }
    }

    fn into_destination(
        self,
        kind: SinkKind,
        origin: DestinationOrigin,
        format: Option<MessageFormat>,
    ) -> Result<Destination, InvalidDestination> {
        let (identity, host) = match &self {
            Endpoint::Web(url) => (url.as_str().to_owned(), url.origin()),
            Endpoint::Database(database) => {
                (database.identity(), format!("{:?}", database.server()))
            }
            Endpoint::Files(location) => (format!("{location:?}"), location.to_string()),
            Endpoint::Plugin(plugin) => (plugin.to_string(), plugin.type_name()),
        };

        let sink: Arc<dyn RunSink> = match (kind, self) {
            (SinkKind::Notifier, Endpoint::Web(url)) => {
                let format = format.unwrap_or_else(|| MessageFormat::default_for(&url));
                Arc::new(Notifier::Webhook(url, format))
            }
            (SinkKind::Notifier, Endpoint::Plugin(plugin)) => Arc::new(Notifier::Plugin(plugin)),
            (SinkKind::Tracker, Endpoint::Web(url)) => Arc::new(Tracker { url, origin }),
            (SinkKind::RunLogStore, Endpoint::Database(database)) => Arc::new(database),
            (SinkKind::RunLogStore, Endpoint::Plugin(plugin)) => Arc::new(RunLogPlugin(plugin)),
            (SinkKind::Catalog, Endpoint::Plugin(plugin)) => Arc::new(CatalogPlugin(plugin)),
            (SinkKind::RunLogStore, Endpoint::Files(location)) => Arc::new(FileCopies {
                kind: MirrorKind::RunLog,
                location,
            }),
            (SinkKind::Catalog, Endpoint::Files(location)) => Arc::new(FileCopies {
                kind: MirrorKind::Catalog,
                location,
            }),
            _ => return Err(InvalidDestination::Kind(kind)),
        };

        let key = |address: String| format!("{origin:?} {kind} {address}");
        let shared_host = (origin != DestinationOrigin::Operator).then(|| key(host));
        Ok(Destination {
            sink,
            identity: key(identity),
            shared_host,
        })
    }
}

fn copy_location(kind: SinkKind, context: &RunContext) -> Option<&str> {
    let store = match kind {
        SinkKind::RunLogStore => context.run_log_store.as_ref(),
        SinkKind::Catalog => context.catalog.as_ref(),
        _ => None,
    };
    store.and_then(StoreConfig::copy_location)
}

/// The environment variable that defines a named notifier without a flag.
pub fn notifier_variable(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("DAGMAR_NOTIFIER_{}", name.to_ascii_uppercase())
}

/// Parses a destination that the operator has defined, to which no allow-list applies.
fn parse_destination(kind: SinkKind, text: &str) -> Result<Destination, InvalidDestination> {
    let (format, text) = if kind == SinkKind::Notifier {
        MessageFormat::split(text)
    } else {
        (None, text)
    };
    let endpoint = Endpoint::parse(kind, text)?;
    if let (SinkKind::Notifier, Endpoint::Plugin(plugin)) = (kind, &endpoint)
        && plugin.config().get("when").is_some()
    {
        return Err(InvalidDestination::When);
    }
    endpoint.into_destination(kind, DestinationOrigin::Operator, format)
}

/// Extends the parser of a flag to accept a `NAMESPACES:` prefix before the value.
fn granted<T>(
    parse: impl Fn(&str) -> Result<T, InvalidDestination> + Clone,
) -> impl Fn(&str) -> Result<Granted<T>, Error> + Clone {
    move |text| {
        let parse =
            |value: &str| parse(value).map_err(|error| Error::from_cause(Code::Usage, error));
        Granted::parse(text, parse)
    }
}

fn named_destination_parser(
    kind: SinkKind,
) -> impl Fn(&str) -> Result<NamedDestination, InvalidDestination> + Clone {
    move |text| {
        let split = text
            .split_once('=')
            .filter(|(name, _)| is_destination_name(name));
        let (name, target) = split.ok_or(InvalidDestination::Name)?;
        Ok((name.to_owned(), parse_destination(kind, target)?))
    }
}

fn is_destination_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

fn parse_allowed_url(text: &str) -> Result<Endpoint, InvalidDestination> {
    match text.split_once("://") {
        Some(("http" | "https", _)) => Ok(Endpoint::Web(WebUrl::parse(text)?)),
        Some(("postgres" | "postgresql", _)) => {
            let database = Database::parse(text)?;
            if database.server().is_none() {
                return Err(InvalidDestination::AllowListEntry);
            }
            Ok(Endpoint::Database(database))
        }
        _ => Err(InvalidDestination::AllowListEntry),
    }
}

/// Why a destination cannot be parsed.
#[derive(Debug, thiserror::Error)]
enum InvalidDestination {
    #[error(transparent)]
    Url(#[from] InvalidUrl),
    #[error(transparent)]
    Database(#[from] InvalidDatabase),
    #[error(transparent)]
    Plugin(#[from] InvalidPlugin),
    #[error("unsupported address type for a {0}")]
    Kind(SinkKind),
    #[error("expected s3://BUCKET/PREFIX, gs://…, az://…, file:///DIRECTORY or exec:PLUGIN")]
    Location,
    #[error("`when` is set by each run, as in `notifier: {{name: NAME, when: failure}}`")]
    When,
    #[error("expected NAME=TARGET, where NAME contains only letters, digits, `-`, `_` and `.`")]
    Name,
    #[error(
        "expected the HTTP or Postgres URL of a single host; files and plugins must be defined by \
         name"
    )]
    AllowListEntry,
}

/// Why the destination that a run selected may not be contacted.
#[derive(Debug)]
pub struct DestinationRefusal {
    namespace: Namespace,
    kind: SinkKind,
    reason: RefusalReason,
    /// The names that the run could select.
    defined: Vec<String>,
}

#[derive(Debug)]
enum RefusalReason {
    Invalid(InvalidDestination),
    Unknown(String),
    NotAllowed,
    /// The run has a bucket or a directory of its own.
    OwnLocation,
    /// The run asks for a variable of the daemon.
    Variable,
    Unset(String),
}

impl Display for DestinationRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind;
        match &self.reason {
            RefusalReason::Invalid(error) => {
                write!(f, "invalid {kind} URL: {error}")
            }
            RefusalReason::Unknown(name) => {
                write!(f, "unknown {kind} `{}`", sanitize(name))
            }
            RefusalReason::NotAllowed => write!(f, "this cluster does not allow the run's {kind}"),
            RefusalReason::OwnLocation => write!(
                f,
                "this cluster does not allow a run's own bucket or directory as its {kind}"
            ),
            RefusalReason::Variable => {
                write!(f, "this cluster does not allow `url_variable` for a {kind}")
            }
            RefusalReason::Unset(name) => {
                write!(
                    f,
                    "the variable `{}` of the run's {kind} is not set",
                    sanitize(name)
                )
            }
        }
    }
}

impl From<DestinationRefusal> for Error {
    fn from(refusal: DestinationRefusal) -> Error {
        let kind = refusal.kind;
        let message = refusal.to_string();
        let mut error = match refusal.reason {
            RefusalReason::Invalid(_) | RefusalReason::Unset(_) => {
                return Error::new(Code::Usage, message).with_help(format!(
                    "dagmar lint -c FILE    to show the configured {kind}"
                ));
            }
            RefusalReason::Unknown(_) => Error::new(Code::Usage, message).with_detail(
                "named services exist only on clusters, where the operator defines them",
            ),
            RefusalReason::Variable => Error::new(Code::Forbidden, message)
                .with_detail("runs cannot read the environment of a coordinator"),
            RefusalReason::OwnLocation => Error::new(Code::Forbidden, message).with_detail(format!(
                "the operator can define s3://BUCKET/PREFIX as a named {kind}, which a run selects \
                 with `{{name: NAME}}`"
            )),
            RefusalReason::NotAllowed => Error::new(Code::Forbidden, message).with_detail(
                "a URL must match `--allow-url`; files and plugins are selected by name",
            ),
        };

        if !refusal.defined.is_empty() {
            let names = refusal.defined.join(", ");
            error = error.with_help(format!(
                "set `name` in the configuration to one of: {names}"
            ));
        }

        let namespace = refusal.namespace;
        let grant = if namespace.is_default() {
            String::new()
        } else {
            format!("{namespace}:")
        };

        let flag = kind.to_string().replace(' ', "-");
        error.with_help(format!(
            "dagmar coordinator --{flag} {grant}NAME=TARGET    to define one, as the operator"
        ))
    }
}
