//! The environment variables that the CLI reads. Daemons declare theirs with their flags.

use std::fs;
use std::path::Path;

pub const VARIABLES: &[(&str, &str)] = &[
    (
        "DAGMAR_ADDR",
        "The cluster that commands use, like `--on`: `HOST`, `HOST:PORT`, an `https://` URL or the \
         name of a context. `--local` overrides it.",
    ),
    (
        "DAGMAR_NAMESPACE",
        "The namespace that commands use on a cluster, like `--namespace`. It overrides the \
         namespace of the context.",
    ),
    (
        "DAGMAR_TOKEN",
        "The token for the cluster. It overrides `DAGMAR_TOKEN_FILE` and saved credentials.",
    ),
    (
        "DAGMAR_TOKEN_FILE",
        "The file with the token for the cluster, like `--token-file`.",
    ),
    (
        "DAGMAR_ID_TOKEN",
        "The OIDC token with which `dagmar login` signs in as a CI job.",
    ),
    (
        "DAGMAR_DIR",
        "The directory that holds local runs and artifacts, instead of `.dagmar`.",
    ),
    (
        "DAGMAR_SNAPSHOT_MAX_FILES",
        "The number of project files that a run in place records. Default: 20000. `0` turns \
         snapshots off.",
    ),
    (
        "DAGMAR_SNAPSHOT_MAX_SIZE",
        "The total size of the project files that a run in place stores. Default: `250MB`.",
    ),
    (
        "DAGMAR_SNAPSHOT_MAX_FILE_SIZE",
        "A run in place records only the hash of a larger project file. Default: `10MB`.",
    ),
    (
        "DAGMAR_SNAPSHOT_MAX_HASHED_SIZE",
        "The total size of the project files that a run in place records by hash. Default: `1GB`.",
    ),
    (
        "DAGMAR_CONTAINER_ENGINE",
        "`podman` or `apptainer` prefers that engine on a host that has several.",
    ),
    (
        "DAGMAR_MOUNTS",
        "The `mounts` of a local run: `NAME=SOURCE[:TARGET][:rw]`, separated by commas.",
    ),
    (
        "DAGMAR_REGISTRY_CREDENTIALS",
        "The `registry_credentials` of a local run: `NAME=FILE`, separated by commas.",
    ),
    (
        "DAGMAR_CONFIGURATION_FILE",
        "The configuration file, like `-c`. Also read with the prefixes `RUNNABLE_` and `MAGNUS_`.",
    ),
    (
        "DAGMAR_PARAMETERS_FILE",
        "The file of parameters, like `--params`. Also read with the prefixes `RUNNABLE_` and \
         `MAGNUS_`.",
    ),
    (
        "DAGMAR_PRM_name",
        "The value of the parameter `name`. It overrides `--params`, and `-p` overrides it. Also \
         read with the prefixes `RUNNABLE_` and `MAGNUS_`.",
    ),
    (
        "DAGMAR_VAR_name",
        "The value of `$name` in configuration files. Also read with the prefixes `RUNNABLE_` and \
         `MAGNUS_`.",
    ),
    (
        "DAGMAR_LOG",
        "Turns on the engine's debug log on stderr: a level such as `debug`, or a filter such as \
         `dagmar_agent=debug`.",
    ),
    (
        "DAGMAR_REDRAW",
        "With `1`, `run --logs` and `logs -f` update the progress bars of steps with carriage returns, \
         although the output is not a terminal. It is meant for Jupyter.",
    ),
    (
        "DAGMAR_BIN",
        "The `dagmar` binary that the Python and Rust SDKs run.",
    ),
    ("RUNNABLE_RUN_ID", "The id of a new run, like `--run-id`."),
    (
        "NO_COLOR",
        "Turns off coloured output, unless `--color always` is given.",
    ),
    (
        "PAGER",
        "The pager of `dagmar help`. The default is `less`.",
    ),
    (
        "OTEL_EXPORTER_OTLP_ENDPOINT",
        "An OpenTelemetry collector (OTLP over HTTP) that receives each finished run as a trace.",
    ),
];

/// Variables that Dagmar sets for itself.
const INTERNAL: [&str; 4] = [
    "DAGMAR_COMPLETE",
    "DAGMAR_PARAMETERS",
    "DAGMAR_RUN",
    super::WRITE_VARIABLE,
];

/// The text of the file at `path`, or of all files below it.
fn sources(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| sources(&entry.path()))
            .collect(),
        Err(_) => fs::read_to_string(path).expect("read the source file"),
    }
}

#[test]
fn every_variable_that_the_cli_names_is_documented() {
    let directories = [
        "cli/src",
        "common/api/src/client",
        "language/submission/src",
    ];
    let code = directories
        .map(|directory| sources(&super::repository().join(directory)))
        .concat();
    // A literal that ends with an underscore is only the prefix of variables.
    let is_variable = |literal: &&str| {
        let name = literal.strip_prefix("DAGMAR_").unwrap_or_default();
        name.ends_with(char::is_uppercase) && name.chars().all(|c| c.is_uppercase() || c == '_')
    };
    for variable in code.split('"').filter(is_variable) {
        let is_documented = VARIABLES.iter().any(|(name, _)| *name == variable);
        assert!(
            is_documented || INTERNAL.contains(&variable),
            "{variable} is not documented"
        );
    }
}
