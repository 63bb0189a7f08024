//! The notifiers, trackers and databases that runs may use.
//!
//! The context of a run is its submitter's data. Only this module turns it into something that can
//! be contacted, and it does so both at the submission and before the delivery: the operator may
//! have changed the rules in between, or another coordinator may have accepted the run.

use std::env;
use std::fmt::{self, Display};

use dagmar_common::context::{RunContext, ServiceAddress};
use dagmar_common::error::{Code, Error, shown};
use dagmar_common::plugin::Plugin;
use dagmar_integrations::WebUrl;
use dagmar_integrations::sql::Database;

/// The operator's rules. By default, runs can use no destination.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Destinations {
    /// A URL that is notified of every ended run, or exec:NAME for the program dagmar-NAME
    #[arg(long, value_name = "TARGET", value_parser = Notifier::parse, global = true)]
    #[arg(env = "DAGMAR_NOTIFY", hide_env_values = true)]
    notify: Option<Notifier>,
    /// A notifier that runs can select by name: a URL, or exec:PROGRAM; may be repeated
    #[arg(long, value_name = "NAME=TARGET", value_parser = named::<Notifier>, global = true)]
    notifier: Vec<(String, Notifier)>,
    /// An MLflow server that runs can select by name. It gets the MLFLOW_TRACKING_* credentials of
    /// this process; may be repeated
    #[arg(long, value_name = "NAME=URL", value_parser = named::<WebUrl>, global = true)]
    tracker: Vec<(String, WebUrl)>,
    /// A database that runs can select by name: postgres://… or sqlite:PATH; may be repeated
    #[arg(long, value_name = "NAME=URL", value_parser = named::<Database>, global = true)]
    database: Vec<(String, Database)>,
    /// An HTTP or Postgres URL that runs may give themselves, with the paths below it. It gets no
    /// credentials of this process; may be repeated
    #[arg(long, value_name = "URL", value_parser = allowed, global = true)]
    allow_url: Vec<Allowed>,
    /// Let runs use any URL, file, program and variable with the rights of this process; only for a
    /// cluster whose submitters are its operators
    #[arg(long, global = true)]
    allow_any_url: bool,
}

/// A target that may be contacted for a run.
#[derive(Clone, Debug)]
pub struct Destination<T> {
    pub target: T,
    pub origin: Origin,
}

/// The one who chose a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Operator,
    /// A run whose submitter has the rights of this process anyway.
    TrustedRun,
    /// A run, within the allow-list. Such a target gets no credentials.
    Run,
}

/// A receiver of notifications.
#[derive(Clone, Debug)]
pub enum Notifier {
    Webhook(WebUrl),
    /// The program `dagmar-NAME`.
    Program(String),
}

/// An entry of the allow-list.
#[derive(Clone, Debug)]
pub enum Allowed {
    Web(WebUrl),
    Postgres(Database),
}

/// The address of one kind of service.
pub trait Target: Clone {
    /// The flag that defines one, and the word for it in messages.
    const KIND: &'static str;

    fn parse(text: &str) -> Result<Self, Invalid>;

    fn is_within(&self, allowed: &Allowed) -> bool;

    /// The server, which many targets can share.
    fn host(&self) -> String;

    /// A text that tells this target from others.
    fn identity(&self) -> String;
}

impl Destinations {
    /// The rules of a local run, whose submitter owns the process.
    pub fn unrestricted() -> Destinations {
        Destinations { allow_any_url: true, ..Destinations::default() }
    }

    /// Refuses a submission that selects a destination which is invalid or not allowed.
    pub fn check(&self, context: &RunContext) -> Result<(), Error> {
        let refusals = [
            self.notifier(context).err(),
            self.tracker(context).err(),
            self.database(context).err(),
        ];
        // A variable is read when the run ends, perhaps by another coordinator.
        let is_final = |refusal: &Refusal| !matches!(refusal.reason, Reason::Unset(_));
        refusals.into_iter().flatten().find(is_final).map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    /// The notifier of all runs.
    pub fn default_notifier(&self) -> Option<Destination<Notifier>> {
        self.notify.clone().map(|target| Destination { target, origin: Origin::Operator })
    }

    pub fn notifier(&self, context: &RunContext) -> Result<Option<Destination<Notifier>>, Refusal> {
        context.notifier_address().map(|it| self.resolve(it, &self.notifier)).transpose()
    }

    pub fn tracker(&self, context: &RunContext) -> Result<Option<Destination<WebUrl>>, Refusal> {
        context.tracker_address().map(|it| self.resolve(it, &self.tracker)).transpose()
    }

    pub fn database(&self, context: &RunContext) -> Result<Option<Destination<Database>>, Refusal> {
        context.database_address().map(|it| self.resolve(it, &self.database)).transpose()
    }

    fn resolve<T: Target>(
        &self,
        address: &ServiceAddress,
        defined: &[(String, T)],
    ) -> Result<Destination<T>, Refusal> {
        let names = || defined.iter().map(|(name, _)| name.clone()).collect();
        let refuse = |reason| Refusal { kind: T::KIND, reason, defined: names() };
        let text = match address {
            ServiceAddress::Name(name) => {
                let found = defined.iter().rfind(|(known, _)| known == name);
                let (_, target) = found.ok_or_else(|| refuse(Reason::Unknown(name.clone())))?;
                return Ok(Destination { target: target.clone(), origin: Origin::Operator });
            }
            ServiceAddress::Url(url) => url.clone(),
            ServiceAddress::UrlVariable(_) if !self.allow_any_url => {
                return Err(refuse(Reason::Variable));
            }
            ServiceAddress::UrlVariable(name) => {
                env::var(name).map_err(|_| refuse(Reason::Unset(name.clone())))?
            }
            ServiceAddress::Program(program) => format!("{EXEC}{program}"),
        };
        let target = T::parse(&text).map_err(|why| refuse(Reason::Invalid(why)))?;
        if self.allow_any_url {
            return Ok(Destination { target, origin: Origin::TrustedRun });
        }
        if !self.allow_url.iter().any(|allowed| target.is_within(allowed)) {
            return Err(refuse(Reason::NotAllowed));
        }
        Ok(Destination { target, origin: Origin::Run })
    }
}

const EXEC: &str = "exec:";

impl Target for Notifier {
    const KIND: &'static str = "notifier";

    fn parse(text: &str) -> Result<Self, Invalid> {
        match text.strip_prefix(EXEC) {
            Some(name) if text.parse::<Plugin>().is_ok() && !name.contains(' ') => {
                Ok(Notifier::Program(name.to_owned()))
            }
            Some(_) => Err(Invalid::Program),
            None => Ok(Notifier::Webhook(WebUrl::parse(text)?)),
        }
    }

    fn is_within(&self, allowed: &Allowed) -> bool {
        matches!(self, Notifier::Webhook(url) if Target::is_within(url, allowed))
    }

    fn host(&self) -> String {
        match self {
            Notifier::Webhook(url) => url.origin(),
            Notifier::Program(_) => self.identity(),
        }
    }

    fn identity(&self) -> String {
        match self {
            Notifier::Webhook(url) => url.identity(),
            Notifier::Program(name) => format!("{EXEC}{name}"),
        }
    }
}

impl Target for WebUrl {
    const KIND: &'static str = "tracker";

    fn parse(text: &str) -> Result<Self, Invalid> {
        Ok(WebUrl::parse(text)?)
    }

    fn is_within(&self, allowed: &Allowed) -> bool {
        matches!(allowed, Allowed::Web(allowed) if WebUrl::is_within(self, allowed))
    }

    fn host(&self) -> String {
        self.origin()
    }

    fn identity(&self) -> String {
        self.as_str().to_owned()
    }
}

impl Target for Database {
    const KIND: &'static str = "database";

    fn parse(text: &str) -> Result<Self, Invalid> {
        Ok(Database::parse(text)?)
    }

    fn is_within(&self, allowed: &Allowed) -> bool {
        matches!(allowed, Allowed::Postgres(allowed) if Database::is_within(self, allowed))
    }

    fn host(&self) -> String {
        self.server().map_or_else(|| self.identity(), |(host, port)| format!("{host}:{port}"))
    }

    fn identity(&self) -> String {
        match self {
            Database::Sqlite(path) => format!("sqlite:{path}"),
            Database::Postgres(config) => {
                let server = (config.get_hosts(), config.get_hostaddrs(), config.get_ports());
                format!("{server:?} {:?} {:?}", config.get_user(), config.get_dbname())
            }
        }
    }
}

fn named<T: Target>(text: &str) -> Result<(String, T), Invalid> {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|one| one.is_alphanumeric() || "-_.".contains(one))
    };
    let split = text.split_once('=').filter(|(name, _)| is_name(name));
    let (name, target) = split.ok_or(Invalid::Name)?;
    Ok((name.to_owned(), T::parse(target)?))
}

fn allowed(text: &str) -> Result<Allowed, Invalid> {
    match text.split_once("://") {
        Some(("http" | "https", _)) => Ok(Allowed::Web(WebUrl::parse(text)?)),
        Some(("postgres" | "postgresql", _)) => {
            let database = Database::parse(text)?;
            database.server().map(|_| Allowed::Postgres(database)).ok_or(Invalid::Entry)
        }
        _ => Err(Invalid::Entry),
    }
}

/// The reason why a text is no target.
#[derive(Debug, thiserror::Error)]
pub enum Invalid {
    #[error(transparent)]
    Url(#[from] dagmar_integrations::InvalidUrl),
    #[error(transparent)]
    Database(#[from] dagmar_integrations::sql::InvalidDatabase),
    #[error("`exec:` takes a plain name, such as exec:mail for the program dagmar-mail")]
    Program,
    #[error("write NAME=URL, with a name of letters, digits, `-`, `_` and `.`")]
    Name,
    #[error("write the HTTP or Postgres URL of one host; define files and programs by name")]
    Entry,
}

/// The refusal to contact what a run has selected.
#[derive(Debug)]
pub struct Refusal {
    kind: &'static str,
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

impl Display for Refusal {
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

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        let (kind, message) = (refusal.kind, refusal.to_string());
        let mut error = match refusal.reason {
            Reason::Invalid(_) | Reason::Unset(_) => {
                return Error::new(Code::Usage, message)
                    .with_help(format!("dagmar config check    shows the {kind} of a run"));
            }
            Reason::Unknown(_) => Error::new(Code::Usage, message)
                .with_detail("the operator of a cluster defines names; a local run has none"),
            Reason::Variable => Error::new(Code::Forbidden, message)
                .with_detail("runs cannot read the environment of a coordinator"),
            Reason::NotAllowed => Error::new(Code::Forbidden, message).with_detail(
                "a URL must match `--allow-url`; files and programs are selected by name",
            ),
        };
        if !refusal.defined.is_empty() {
            let names = refusal.defined.join(", ");
            error = error.with_help(format!("`name: NAME` in the configuration, one of: {names}"));
        }
        error.with_help(format!("coordinator --{kind} NAME=URL    lets the operator define one"))
    }
}
