//! The sinks that runs may use.
//!
//! The context of a run is its submitter's data. Only this module turns it into something that can
//! be contacted, and it does so both at the submission and before the delivery: the operator may
//! have changed the rules in between, or another coordinator may have accepted the run.

use std::env;
use std::fmt::{self, Display};
use std::sync::Arc;

use dagmar_common::context::{RunContext, ServiceAddress};
use dagmar_common::error::{Code, Error, shown};
use dagmar_common::plugin::{InvalidPlugin, Plugin};

use crate::sinks::RunSink;
use crate::sinks::notifier::Notifier;
use crate::sinks::stores::{CatalogPlugin, RunLogPlugin};
use crate::sinks::traces::TraceCollector;
use crate::sinks::tracker::Tracker;
use crate::sql::{Database, InvalidDatabase};
use crate::{InvalidUrl, WebUrl};

/// The operator's rules. By default, runs can use no destination.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Destinations {
    /// A URL or a plugin (exec:NAME) that is notified of every ended run
    #[arg(
        long,
        value_name = "TARGET",
        global = true,
        env = "DAGMAR_NOTIFY",
        hide_env_values = true
    )]
    #[arg(value_parser = |text: &str| defined(SinkKind::Notifier, text))]
    notify: Option<Destination>,
    /// A notifier that runs can select by name: a URL, or exec:PLUGIN; may be repeated
    #[arg(long, value_name = "NAME=TARGET", value_parser = named(SinkKind::Notifier), global = true)]
    notifier: Vec<Named>,
    /// An MLflow server that runs can select by name. It gets the MLFLOW_TRACKING_* credentials of
    /// this process; may be repeated
    #[arg(long, value_name = "NAME=URL", value_parser = named(SinkKind::Tracker), global = true)]
    tracker: Vec<Named>,
    /// A run log store that runs can select by name: postgres://…, sqlite:PATH or exec:PLUGIN; may
    /// be repeated
    #[arg(long, value_name = "NAME=TARGET", value_parser = named(SinkKind::RunLogStore), global = true)]
    run_log_store: Vec<Named>,
    /// A catalog store that runs can select by name: exec:PLUGIN; may be repeated
    #[arg(long, value_name = "NAME=TARGET", value_parser = named(SinkKind::Catalog), global = true)]
    catalog: Vec<Named>,
    /// An HTTP or Postgres URL that runs may give themselves, with the paths below it. It gets no
    /// credentials of this process; may be repeated
    #[arg(long, value_name = "URL", value_parser = allowed, global = true)]
    allow_url: Vec<Endpoint>,
    /// Let runs use any URL, file, plugin and variable with the rights of this process; only for a
    /// cluster whose submitters are its operators
    #[arg(long, global = true)]
    allow_any_url: bool,
}

type Named = (String, Destination);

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
    /// The notifier comes first, so that no upload delays it.
    pub const ALL: [SinkKind; 5] =
        [Self::Notifier, Self::Tracker, Self::Traces, Self::RunLogStore, Self::Catalog];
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
    /// A text that tells this destination from others. It can contain secrets.
    pub identity: String,
    /// The same for its server, if a run chose the destination: runs can invent any number of URLs.
    pub shared_host: Option<String>,
}

/// Who chose a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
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
    Plugin(Plugin),
}

impl Destinations {
    /// The rules of a local run, whose submitter owns the process.
    pub fn unrestricted() -> Destinations {
        Destinations { allow_any_url: true, ..Destinations::default() }
    }

    /// Refuses a submission that selects a destination which is invalid or not allowed.
    pub fn check(&self, context: &RunContext) -> Result<(), Error> {
        let mut refusals =
            SinkKind::ALL.into_iter().filter_map(|it| self.select(it, context).err());
        // A variable is read when the run ends, perhaps by another coordinator.
        let is_final = |refusal: &DestinationRefusal| !matches!(refusal.reason, Reason::Unset(_));
        refusals.find(is_final).map_or(Ok(()), |refusal| Err(refusal.into()))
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
                return Ok(TraceCollector::from_environment().map(|collector| Destination {
                    sink: Arc::new(collector),
                    identity: kind.to_string(),
                    shared_host: None,
                }));
            }
        };
        let resolved = address.map(|address| self.resolve(kind, address, defined)).transpose();
        let names = defined.iter().map(|(name, _)| name.clone());
        resolved.map_err(|reason| DestinationRefusal { kind, reason, defined: names.collect() })
    }

    fn resolve(
        &self,
        kind: SinkKind,
        address: &ServiceAddress,
        defined: &[Named],
    ) -> Result<Destination, Reason> {
        let text = match address {
            ServiceAddress::Name(name) => {
                let found = defined.iter().rfind(|(known, _)| known == name);
                return found
                    .map(|(_, it)| it.clone())
                    .ok_or_else(|| Reason::Unknown(name.clone()));
            }
            ServiceAddress::Url(text) | ServiceAddress::Plugin(text) => text.clone(),
            ServiceAddress::UrlVariable(_) if !self.allow_any_url => return Err(Reason::Variable),
            ServiceAddress::UrlVariable(name) => {
                env::var(name).map_err(|_| Reason::Unset(name.clone()))?
            }
        };
        let endpoint = Endpoint::parse(kind, &text).map_err(Reason::Invalid)?;
        let origin = if self.allow_any_url {
            Origin::TrustedRun
        } else if self.allow_url.iter().any(|allowed| endpoint.is_within(allowed)) {
            Origin::Run
        } else {
            return Err(Reason::NotAllowed);
        };
        endpoint.open(kind, origin).map_err(Reason::Invalid)
    }
}

impl Endpoint {
    fn parse(kind: SinkKind, text: &str) -> Result<Endpoint, Invalid> {
        Ok(match kind {
            _ if text.starts_with(Plugin::PREFIX) => Endpoint::Plugin(text.parse()?),
            SinkKind::RunLogStore => Endpoint::Database(Database::parse(text)?),
            _ => Endpoint::Web(WebUrl::parse(text)?),
        })
    }

    /// No allow-list covers a plugin: it would run with the rights of this process.
    fn is_within(&self, allowed: &Endpoint) -> bool {
        match (self, allowed) {
            (Endpoint::Web(url), Endpoint::Web(allowed)) => url.is_within(allowed),
            (Endpoint::Database(own), Endpoint::Database(allowed)) => own.is_within(allowed),
            _ => false,
        }
    }

    fn open(self, kind: SinkKind, origin: Origin) -> Result<Destination, Invalid> {
        let (identity, host) = match &self {
            Endpoint::Web(url) => (url.as_str().to_owned(), url.origin()),
            Endpoint::Database(database) => {
                (database.identity(), format!("{:?}", database.server()))
            }
            Endpoint::Plugin(plugin) => (plugin.to_string(), plugin.type_name()),
        };
        let sink: Arc<dyn RunSink> = match (kind, self) {
            (SinkKind::Notifier, Endpoint::Web(url)) => Arc::new(Notifier::Webhook(url)),
            (SinkKind::Notifier, Endpoint::Plugin(plugin)) => Arc::new(Notifier::Plugin(plugin)),
            (SinkKind::Tracker, Endpoint::Web(url)) => Arc::new(Tracker { url, origin }),
            (SinkKind::RunLogStore, Endpoint::Database(database)) => Arc::new(database),
            (SinkKind::RunLogStore, Endpoint::Plugin(plugin)) => Arc::new(RunLogPlugin(plugin)),
            (SinkKind::Catalog, Endpoint::Plugin(plugin)) => Arc::new(CatalogPlugin(plugin)),
            _ => return Err(Invalid::Kind(kind)),
        };
        let key = |place: String| format!("{origin:?} {kind} {place}");
        let shared_host = (origin != Origin::Operator).then(|| key(host));
        Ok(Destination { sink, identity: key(identity), shared_host })
    }
}

fn defined(kind: SinkKind, text: &str) -> Result<Destination, Invalid> {
    Endpoint::parse(kind, text)?.open(kind, Origin::Operator)
}

fn named(kind: SinkKind) -> impl Fn(&str) -> Result<Named, Invalid> + Clone {
    move |text| {
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|one| one.is_alphanumeric() || "-_.".contains(one))
        };
        let split = text.split_once('=').filter(|(name, _)| is_name(name));
        let (name, target) = split.ok_or(Invalid::Name)?;
        Ok((name.to_owned(), defined(kind, target)?))
    }
}

fn allowed(text: &str) -> Result<Endpoint, Invalid> {
    match text.split_once("://") {
        Some(("http" | "https", _)) => Ok(Endpoint::Web(WebUrl::parse(text)?)),
        Some(("postgres" | "postgresql", _)) => {
            let database = Database::parse(text)?;
            database.server().map(|_| Endpoint::Database(database)).ok_or(Invalid::Entry)
        }
        _ => Err(Invalid::Entry),
    }
}

/// The reason why a text is no destination.
#[derive(Debug, thiserror::Error)]
enum Invalid {
    #[error(transparent)]
    Url(#[from] InvalidUrl),
    #[error(transparent)]
    Database(#[from] InvalidDatabase),
    #[error(transparent)]
    Plugin(#[from] InvalidPlugin),
    #[error("a {0} cannot have an address of this type")]
    Kind(SinkKind),
    #[error("write NAME=TARGET, with a name of letters, digits, `-`, `_` and `.`")]
    Name,
    #[error("write the HTTP or Postgres URL of one host; define files and plugins by name")]
    Entry,
}

/// The refusal to contact what a run has selected.
#[derive(Debug)]
pub struct DestinationRefusal {
    kind: SinkKind,
    reason: Reason,
    /// The names that the run could select.
    defined: Vec<String>,
}

#[derive(Debug)]
enum Reason {
    Invalid(Invalid),
    Unknown(String),
    NotAllowed,
    /// The run asks for a variable of the daemon.
    Variable,
    Unset(String),
}

impl Display for DestinationRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind;
        match &self.reason {
            Reason::Invalid(why) => write!(f, "the URL of the run's {kind} is invalid: {why}"),
            Reason::Unknown(name) => write!(f, "no {kind} named `{}` is defined here", shown(name)),
            Reason::NotAllowed => write!(f, "this cluster does not allow the run's {kind}"),
            Reason::Variable => {
                write!(f, "this cluster does not allow `url_variable` for a {kind}")
            }
            Reason::Unset(name) => {
                write!(f, "the variable `{}` of the run's {kind} is not set", shown(name))
            }
        }
    }
}

impl From<DestinationRefusal> for Error {
    fn from(refusal: DestinationRefusal) -> Error {
        let (kind, message) = (refusal.kind, refusal.to_string());
        let mut error = match refusal.reason {
            Reason::Invalid(_) | Reason::Unset(_) => {
                return Error::new(Code::Usage, message)
                    .with_help(format!("dagmar lint -c FILE    shows the {kind} of a run"));
            }
            Reason::Unknown(_) => Error::new(Code::Usage, message)
                .with_detail("the operator of a cluster defines names; a local run has none"),
            Reason::Variable => Error::new(Code::Forbidden, message)
                .with_detail("runs cannot read the environment of a coordinator"),
            Reason::NotAllowed => Error::new(Code::Forbidden, message).with_detail(
                "a URL must match `--allow-url`; files and plugins are selected by name",
            ),
        };
        if !refusal.defined.is_empty() {
            let names = refusal.defined.join(", ");
            error = error.with_help(format!("`name: NAME` in the configuration, one of: {names}"));
        }
        let flag = kind.to_string().replace(' ', "-");
        error.with_help(format!("coordinator --{flag} NAME=TARGET    lets the operator define one"))
    }
}
