//! Parsing of the service blocks in a configuration file.
//!
//! A block has a type and options, as in `catalog: {type: s3, config: {bucket: data}}`. The options
//! may also stand next to `type`. A block with only a `name` selects a service that the cluster's
//! operator has defined.

use dagmar_types::collections::SortedMap;

use super::template::{first_placeholder, substitute};
use super::{
    CATALOG_LOCATION, Configuration, DATABASE, DO_NOTHING, Executor, ExportTarget, LOG_FOLDER,
    LocalSettings, Notifier, Patch, PatchCommand, ServiceAddress, Store, Tracker, argo_options,
    containers, step_functions,
};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::field_reader::{Field, Fields};
use crate::spec::{key_tables, plugin, returns, secrets};
use crate::suggest::did_you_mean;
use crate::yaml::{self, Map, View, Yaml};

/// Unsupported service types, each with its replacement in Dagmar.
const REPLACED_TYPES: [(&[&str], &str); 4] = [
    (
        &["kfp", "k8s-job", "mini-k8s-job", "slurm", "slurm-job"],
        "use `type: local` and submit the run to a Dagmar cluster with `dagmar run --on ADDRESS`",
    ),
    (
        &["retry"],
        "use `dagmar retry RUN`, which needs no configuration",
    ),
    (
        &["k8s-pvc", "chunked-k8s-pvc"],
        "use `type: file-system` or `type: s3`",
    ),
    (&["db"], "use `type: database` with a `url`"),
];

/// Services that a `name` selects on a cluster, with their default types.
const NAMED_SERVICES: [(&[&str], &str); 3] = [
    (&["notifier"], "webhook"),
    (&["experiment-tracker", "experiment_tracker"], "mlflow"),
    (&["run-log-store", "run_log_store", "catalog"], NAMED_STORE),
];
/// The type of a store that is defined on the cluster.
const NAMED_STORE: &str = "named";

/// One service with its type and options.
pub(super) struct Service<'t> {
    pub(crate) kind: Spanned<&'t str>,
    /// The mapping with the options: `config` if the block has that key, or else the block itself.
    /// None if `config` has no value.
    options: Option<Field<'t>>,
    block: Field<'t>,
}

/// Adds the services of a file that no earlier file has selected.
pub(super) fn read(
    text: &str,
    variables: &SortedMap<String, String>,
    configuration: &mut Configuration,
    report: &mut Report<'_>,
) {
    let Some(mut tree) = yaml::load(text, report) else {
        return;
    };
    // Substitute after parsing, so that a value cannot change the structure of the YAML, and spans
    // still match the file.
    tree.rewrite(|text| substitute(text, variables));
    let Some(map) = find_services(tree.root(), report) else {
        return;
    };

    let fields = Fields::read(map, key_tables::CONFIGURATION, "a configuration", report);
    let service = |names: &[&str], report: &mut Report<'_>| {
        let field = names.iter().find_map(|name| fields.get(name));
        field
            .filter(|field| !field.is_empty())
            .and_then(|field| Service::read(field, report))
    };

    if let Some(found) = service(
        &["pipeline-executor", "pipeline_executor", "executor"],
        report,
    ) {
        let executor = read_executor(&found, report);
        configuration.executor = configuration.executor.take().or(executor);
    }

    if let Some(found) = service(&["run-log-store", "run_log_store"], report) {
        let store = read_store(&found, &RUN_LOG_STORE, report);
        configuration.run_log_store = configuration.run_log_store.take().or(store);
    }

    if let Some(found) = service(&["catalog"], report) {
        let store = read_store(&found, &CATALOG_STORE, report);
        if configuration.catalog.is_none() {
            configuration.catalog = store;
            configuration.data_folder = read_data_folder(&found, report);
        }
    }

    if let Some(found) = service(&["secrets"], report) {
        let source = secrets::read_source(found.block, report);
        configuration.secrets = configuration.secrets.take().or(source);
    }
    if let Some(found) = service(&["experiment-tracker", "experiment_tracker"], report) {
        let tracker = read_tracker(&found, report);
        configuration.tracker = configuration.tracker.take().or(tracker);
    }
    if let Some(found) = service(&["notifier"], report) {
        let notifier = read_notifier(&found, report);
        configuration.notifier = configuration.notifier.take().or(notifier);
    }
    // Accepted for compatibility. There is only one pickler, so nothing is stored.
    if let Some(found) = service(&["pickler"], report) {
        found.check_kind(&["pickle"], report);
    }
}

/// The mapping that has the services; None if the file is empty or invalid.
fn find_services<'t>(root: Yaml<'t>, report: &mut Report<'_>) -> Option<Map<'t>> {
    let map = match root.view() {
        View::Map(map) => map,
        View::Scalar(scalar) if scalar.is_null() => return None,
        View::Invalid => return None,
        View::List(_) | View::Scalar(_) => {
            let message = format!("a configuration must be a mapping, found {}", root.kind());
            let help = "for example, `catalog: {type: file-system}`";
            report
                .error(DiagnosticCode::WrongType, root.span(), message)
                .help(help);
            return None;
        }
    };

    // `magnus-config.yaml` has its services under this key.
    match map.field("defaults") {
        Some(defaults) => defaults.map(report),
        None => Some(map),
    }
}

impl<'t> Service<'t> {
    fn read(block: Field<'t>, report: &mut Report<'_>) -> Option<Self> {
        let fields = Fields::read(block.map(report)?, key_tables::SERVICE, "a service", report);
        let Some(kind) = fields.get("type") else {
            if let Some(service) = Self::selected_by_name(block, &fields) {
                return Some(service);
            }

            let message = format!("`{}` is missing `type`", block.key.value);
            let help = "for example, `type: file-system`";
            report
                .error(DiagnosticCode::MissingKey, block.key.span, message)
                .help(help);
            return None;
        };

        let options = if fields.get("config").is_some() {
            fields.non_empty("config")
        } else {
            Some(block)
        };

        Some(Service {
            kind: kind.text(report)?,
            options,
            block,
        })
    }

    /// The service of a block that has a `name` instead of a `type`, where that is allowed.
    fn selected_by_name(block: Field<'t>, fields: &Fields<'t>) -> Option<Self> {
        let name = fields.get("name")?;
        let (_, default_kind) = NAMED_SERVICES
            .iter()
            .find(|(keys, _)| keys.contains(&block.key.value))?;
        Some(Service {
            kind: Spanned {
                value: *default_kind,
                span: name.key.span,
            },
            options: Some(block),
            block,
        })
    }

    pub fn options(&self, keys: key_tables::Keys, report: &mut Report<'_>) -> Option<Fields<'t>> {
        Some(Fields::read(
            self.options?.map(report)?,
            keys,
            "`config`",
            report,
        ))
    }

    /// Reports a type that is not in `known`, and suggests a replacement.
    fn check_kind(&self, known: &[&'static str], report: &mut Report<'_>) -> Option<&'static str> {
        if let Some(known) = known.iter().find(|known| **known == self.kind.value) {
            return Some(*known);
        }
        let service = self.block.key.value;
        let kind = sanitize(self.kind.value);
        let replacement = REPLACED_TYPES
            .iter()
            .find(|(kinds, _)| kinds.contains(&self.kind.value));
        let (message, help) = match replacement {
            Some((_, help)) => (
                format!("unsupported {service} type `{kind}`"),
                (*help).to_owned(),
            ),
            None => {
                let help = did_you_mean(self.kind.value, known.iter().copied())
                    .unwrap_or_else(|| format!("expected one of: {}", known.join(", ")));
                (format!("unknown {service} type `{kind}`"), help)
            }
        };

        report
            .error(DiagnosticCode::Service, self.kind.span, message)
            .help(help);
        None
    }
}

fn read_executor(service: &Service<'_>, report: &mut Report<'_>) -> Option<Executor> {
    if plugin::is_plugin(service.kind) {
        let options = plugin::options(service.block, report);
        return plugin::read(service.kind, &options, report).map(Executor::Plugin);
    }

    // An `emulator` runs each step in its own process, as Dagmar always does.
    let kinds = [
        "local",
        containers::NAME,
        "mocked",
        "emulator",
        "argo",
        "step-functions",
    ];
    match service.check_kind(&kinds, report)? {
        containers::NAME => Some(Executor::Local(containers::read(service, report)?)),
        "argo" => {
            let argo = ExportTarget::Argo(argo_options::read(service, report)?);
            Some(Executor::ExportTarget(Box::new(argo)))
        }
        "step-functions" => {
            let settings = ExportTarget::StepFunctions(step_functions::read(service, report)?);
            Some(Executor::ExportTarget(Box::new(settings)))
        }
        "mocked" => read_patches(service, report).map(Executor::Mocked),
        _ => Some(Executor::Local(read_local(service, report))),
    }
}

fn read_local(service: &Service<'_>, report: &mut Report<'_>) -> LocalSettings {
    let Some(options) = service.options(key_tables::LOCAL, report) else {
        return LocalSettings::default();
    };
    let enable_parallel = options.boolean("enable_parallel", report);

    let mut overrides = SortedMap::new();
    for entry in options.entries("overrides", report) {
        let Some(map) = entry.map(report) else {
            continue;
        };
        let fields = Fields::read(map, key_tables::LOCAL, "an override", report);
        let is_parallel = fields.boolean("enable_parallel", report);
        overrides.insert(entry.key.value.to_owned(), is_parallel);
    }

    LocalSettings {
        enable_parallel,
        overrides,
        containers: None,
    }
}

fn read_patches(
    service: &Service<'_>,
    report: &mut Report<'_>,
) -> Option<SortedMap<String, Patch>> {
    let options = service.options(key_tables::MOCKED, report);
    let Some(field) = options.and_then(|options| options.non_empty("patches")) else {
        return Some(SortedMap::new());
    };

    let mut patches = SortedMap::new();
    for entry in field.entries(report)? {
        if let Some(patch) = read_patch(entry, report) {
            patches.insert(entry.key.value.to_owned(), patch);
        }
    }
    Some(patches)
}

fn read_patch(field: Field<'_>, report: &mut Report<'_>) -> Option<Patch> {
    let fields = Fields::read(field.map(report)?, key_tables::PATCH, "a patch", report);
    let Some(command) = fields.get("command") else {
        let message = format!(
            "the patch for `{}` is missing `command`",
            sanitize(field.key.value)
        );
        report.error(DiagnosticCode::MissingKey, field.key.span, message);
        return None;
    };

    let command = match command.value.view() {
        View::List(_) => PatchCommand::Argv(command.texts(report)?),
        _ => PatchCommand::Text(command.string(report)?),
    };
    let returns = fields
        .get("returns")
        .map(|field| returns::read(field, report));
    Some(Patch { command, returns })
}

/// Types of stores that are buckets.
const BUCKET_TYPES: [&str; 6] = ["s3", "gcs", "azure", "minio", "chunked-s3", "chunked-minio"];
/// runnable's default endpoint for `type: minio`.
const MINIO_DEFAULT_ENDPOINT: &str = "http://localhost:9002";

/// What differs between the block of a run log store and that of a catalog.
struct StoreRole {
    /// The valid types, in addition to buckets and plugins.
    kinds: &'static [&'static str],
    directory_option: &'static str,
    default_directory: &'static str,
}

const RUN_LOG_STORE: StoreRole = StoreRole {
    kinds: &["file-system", "buffered", "chunked-fs", DATABASE],
    directory_option: LOG_FOLDER,
    default_directory: ".run_log_store",
};

const CATALOG_STORE: StoreRole = StoreRole {
    kinds: &["file-system", DO_NOTHING],
    directory_option: CATALOG_LOCATION,
    default_directory: ".catalog",
};

fn read_store(service: &Service<'_>, role: &StoreRole, report: &mut Report<'_>) -> Option<Store> {
    let with_target = |target| Store {
        kind: service.kind.value.to_owned(),
        location: None,
        target: Some(target),
    };

    if plugin::is_plugin(service.kind) {
        let options = plugin::options(service.block, report);
        return Some(with_target(ServiceAddress::Plugin(
            plugin::read(service.kind, &options, report)?.to_string(),
        )));
    }

    if service.kind.value == NAMED_STORE
        && let Some(name) = read_service_name(
            service.options(key_tables::NAMED_STORE, report).as_ref(),
            &[],
            report,
        )
    {
        return Some(with_target(ServiceAddress::Name(name)));
    }

    let kind = service.check_kind(&[role.kinds, &BUCKET_TYPES].concat(), report)?;
    if BUCKET_TYPES.contains(&kind) {
        let location = Some(read_bucket_url(service, kind, report)?);
        return Some(Store {
            kind: kind.to_owned(),
            location,
            target: None,
        });
    }

    if kind == DATABASE {
        return read_database(service, report).map(with_target);
    }

    let options = service.options(key_tables::STORE, report);
    let directory = match options.and_then(|options| options.get(role.directory_option)) {
        Some(field) => read_location(field, report)?,
        None => role.default_directory.to_owned(),
    };
    // The remaining types all accept a directory, but only `file-system` writes a copy to it.
    let location = (kind == "file-system").then_some(directory);
    Some(Store {
        kind: kind.to_owned(),
        location,
        target: None,
    })
}

/// Reads the address of a database: its URL, or the variable that holds it.
fn read_database(service: &Service<'_>, report: &mut Report<'_>) -> Option<ServiceAddress> {
    let options = service.options(key_tables::DATABASE, report);
    if let Some(name) = read_service_name(options.as_ref(), &["url", "url_variable"], report) {
        return Some(ServiceAddress::Name(name));
    }
    let mut text = |key: &str| options.as_ref()?.text(key, report);
    match (text("url"), text("url_variable")) {
        (_, Some(name)) => Some(ServiceAddress::UrlVariable(name.value.to_owned())),
        (Some(url), None) => {
            let schemes = ["sqlite:", "postgres://", "postgresql://"];
            if schemes.iter().any(|scheme| url.value.starts_with(scheme)) {
                return Some(ServiceAddress::Url(url.value.to_owned()));
            }
            let help = "use `url: sqlite:runs.db` or `url: postgres://HOST/NAME`";
            report.invalid(DiagnosticCode::Service, "database URL", url, help);
            None
        }
        (None, None) => {
            let message = "the database is missing `url`";
            let help = "set `url: sqlite:runs.db`, or use `url_variable: NAME` to keep a password \
                        out of the run log";
            report
                .error(DiagnosticCode::MissingKey, service.kind.span, message)
                .help(help);
            None
        }
    }
}

/// Reads the base directory of catalog patterns.
fn read_data_folder(service: &Service<'_>, report: &mut Report<'_>) -> Option<String> {
    let options = service.options?.map(report)?;
    read_location(options.field("compute_data_folder")?, report)
}

/// Reads an experiment tracker; None for one that does nothing.
fn read_tracker(service: &Service<'_>, report: &mut Report<'_>) -> Option<Tracker> {
    if service.check_kind(&[DO_NOTHING, "mlflow"], report)? == DO_NOTHING {
        return None;
    }
    let options = service.options(key_tables::TRACKER, report);
    if let Some(name) = read_service_name(options.as_ref(), &["server_url", "autolog"], report) {
        return Some(Tracker::Named(name));
    }

    let Some(url) = options
        .as_ref()
        .and_then(|options| options.get("server_url"))
    else {
        let message = "the experiment tracker is missing `server_url`";
        let help = "for example, `server_url: http://127.0.0.1:5000`";
        report
            .error(DiagnosticCode::MissingKey, service.kind.span, message)
            .help(help);
        return None;
    };

    let url = check_http_url(url.text(report)?, "MLflow", report)?;
    let autolog = options.and_then(|options| options.boolean("autolog", report)) == Some(true);
    Some(Tracker::Server { url, autolog })
}

fn read_notifier(service: &Service<'_>, report: &mut Report<'_>) -> Option<Notifier> {
    if plugin::is_plugin(service.kind) {
        let options = plugin::options(service.block, report);
        // Take the last `when`, since options under `config` override those next to `type`.
        let when = options
            .iter()
            .copied()
            .rfind(|option| option.key.value == "when");
        let address =
            ServiceAddress::Plugin(plugin::read(service.kind, &options, report)?.to_string());
        return Some(Notifier {
            address,
            failures_only: read_failures_only(when, report)?,
        });
    }

    if service.check_kind(&[DO_NOTHING, "webhook"], report)? == DO_NOTHING {
        return None;
    }
    let options = service.options(key_tables::NOTIFIER, report);
    let mut text = |key: &str| options.as_ref()?.text(key, report);
    let url = text("url");
    let variable = text("url_variable");
    let failures_only = read_failures_only(options.and_then(|fields| fields.get("when")), report)?;
    if let Some(name) = read_service_name(options.as_ref(), &["url", "url_variable"], report) {
        return Some(Notifier {
            address: ServiceAddress::Name(name),
            failures_only,
        });
    }

    let address = match (url, variable) {
        (_, Some(name)) => ServiceAddress::UrlVariable(name.value.to_owned()),
        (Some(url), None) => ServiceAddress::Url(check_http_url(url, "webhook", report)?),
        (None, None) => {
            let message = "the notifier is missing `url`";
            let help = "set `url`, or set `url_variable: NAME` to keep the URL out of the run log";
            report
                .error(DiagnosticCode::MissingKey, service.kind.span, message)
                .help(help);
            return None;
        }
    };

    Some(Notifier {
        address,
        failures_only,
    })
}

fn read_failures_only(when: Option<Field<'_>>, report: &mut Report<'_>) -> Option<bool> {
    let Some(when) = when else { return Some(false) };
    let when = when.text(report)?;
    if !["always", "failure"].contains(&when.value) {
        let message = format!("unknown value `{}` for `when`", sanitize(when.value));
        let help = "use `when: failure` or `when: always`";
        report
            .error(DiagnosticCode::Service, when.span, message)
            .help(help);
        return None;
    }
    Some(when.value == "failure")
}

/// Reads the `name` of an operator-defined service. If there is one, reports each option in
/// `conflicting` that is set as well.
fn read_service_name(
    options: Option<&Fields<'_>>,
    conflicting: &[&str],
    report: &mut Report<'_>,
) -> Option<String> {
    let options = options?;
    let name = options.text("name", report)?;
    for other in conflicting.iter().filter_map(|other| options.get(other)) {
        let message = format!("`{}` cannot be combined with `name`", other.key.value);
        let help = "`name` selects a service defined by the cluster's operator";
        report
            .error(DiagnosticCode::Service, other.key.span, message)
            .help(help);
    }
    Some(name.value.to_owned())
}

/// Validates the URL of an HTTP server.
fn check_http_url(url: Spanned<&str>, service: &str, report: &mut Report<'_>) -> Option<String> {
    let Some(help) = http_url_problem(url.value) else {
        return Some(url.value.to_owned());
    };

    let what = format!("{service} URL");
    report.invalid(DiagnosticCode::Service, &what, url, &help);
    None
}

/// Why the HTTP client would reject a URL; None if it is valid.
fn http_url_problem(url: &str) -> Option<String> {
    if !url.starts_with("http://") && !url.starts_with("https://") {
        return Some("the URL must start with http:// or https://".to_owned());
    }

    // The two parsers that the HTTP client applies, in its order.
    let parsed = match url::Url::parse(url) {
        Ok(parsed) => parsed,
        Err(error) => return Some(error.to_string()),
    };
    let uri = parsed.as_str().parse::<http::Uri>();
    uri.err().map(|error| error.to_string())
}

/// The URL of a bucket.
fn read_bucket_url(service: &Service<'_>, kind: &str, report: &mut Report<'_>) -> Option<String> {
    let options = service.options(key_tables::BUCKET, report);
    let mut text = |names: &[&str]| {
        let field = names.iter().find_map(|name| options.as_ref()?.get(name));
        field.and_then(|field| read_location(field, report))
    };
    let name = text(&["bucket", "s3_bucket"]);
    let prefix = text(&["prefix"]);
    let mut endpoint = text(&["endpoint_url"]);
    if endpoint.is_none() && kind.ends_with("minio") {
        endpoint = Some(MINIO_DEFAULT_ENDPOINT.to_owned());
    }
    // `read_location` has reported an unset `$variable`; do not also report it as an invalid URL.
    let endpoint_field = options
        .as_ref()
        .and_then(|options| options.get("endpoint_url"));
    if let Some(url) = endpoint_field.and_then(|field| field.text(report))
        && first_placeholder(url.value).is_none()
    {
        check_http_url(url, "object store", report)?;
    }

    let Some(name) = name else {
        let message = format!("`type: {kind}` requires `bucket`");
        report.error(DiagnosticCode::MissingKey, service.kind.span, message);
        return None;
    };

    let scheme = match kind {
        "gcs" => "gs",
        "azure" => "az",
        _ => "s3",
    };

    let mut url = format!("{scheme}://{name}");
    if let Some(prefix) = prefix {
        url += &format!("/{}", prefix.trim_matches('/'));
    }
    if let Some(endpoint) = endpoint {
        url += &format!("?endpoint={endpoint}");
    }
    Some(url)
}

/// Reads a path or a part of a URL, without trailing slashes. Variables are already substituted, so
/// a remaining `$name` is reported as not set.
fn read_location(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    let location = field.text(report)?;
    if let Some(name) = first_placeholder(location.value) {
        let message = format!("variable `${name}` is not set");
        let help = format!("set it with `export DAGMAR_VAR_{name}=…`");
        report
            .error(DiagnosticCode::Template, location.span, message)
            .help(help);
        return None;
    }

    let location = location.value.trim_end_matches('/');
    Some(if location.is_empty() {
        "/".to_owned()
    } else {
        location.to_owned()
    })
}
