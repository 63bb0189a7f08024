//! The variables that a step inherits from its host on a cluster, or locally with `pass_env`.
//!
//! This is an allowlist, because the rest of a worker's environment may hold its credentials.

use crate::trace_ids;

/// Chooses between a container engine and Apptainer on a host that has both.
pub const ENGINE_VARIABLE: &str = "DAGMAR_CONTAINER_ENGINE";
/// Defines the names that steps select with `mounts`.
pub const MOUNTS_VARIABLE: &str = "DAGMAR_MOUNTS";
/// Defines the names that steps select with `registry_credentials`.
pub const CREDENTIALS_VARIABLE: &str = "DAGMAR_REGISTRY_CREDENTIALS";

/// The directories above which git does not look for a repository.
pub const GIT_CEILING: &str = "GIT_CEILING_DIRECTORIES";

/// The thread count on which most libraries fall back. If a user sets it, its value is therefore
/// also the default of the other [`THREAD_COUNTS`].
pub const OPENMP: &str = "OMP_NUM_THREADS";

/// The variables that set how many threads numerical libraries use.
pub const THREAD_COUNTS: [&str; 9] = [
    OPENMP,
    "BLIS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "RAYON_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
];

/// What programs expect of any host.
const HOST_SETTINGS: [&str; 30] = [
    "PATH",
    "HOME",
    "USER",
    "LANG",
    "LC_ALL",
    "TZ",
    "TMPDIR",
    "LD_LIBRARY_PATH",
    "CUDA_HOME",
    "DOCKER_HOST",
    ENGINE_VARIABLE,
    "APPTAINER_CACHEDIR",
    "APPTAINER_TMPDIR",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "PIP_CERT",
    // `OTEL_EXPORTER_OTLP_HEADERS` is left out, because it may hold the collector's password.
    trace_ids::ENDPOINT,
    trace_ids::TRACES_ENDPOINT,
    "OTEL_EXPORTER_OTLP_PROTOCOL",
    "OTEL_SERVICE_NAME",
    "OTEL_RESOURCE_ATTRIBUTES",
    "OTEL_TRACES_EXPORTER",
    "OTEL_SDK_DISABLED",
];

/// Starts the settings with which GPUs find each other, such as `NCCL_SOCKET_IFNAME`.
const NCCL_PREFIX: &str = "NCCL_";

/// Variables that only local steps inherit. On a cluster, the worker's own settings replace them.
const LOCAL_SETTINGS: [&str; 5] = [
    "VIRTUAL_ENV",
    "CUDA_VISIBLE_DEVICES",
    "DAGMAR_BIN",
    "DAGMAR_DIR",
    // The socket of an inline run of the Python SDK.
    "_DAGMAR_INLINE",
];

pub fn is_inherited_on_cluster(name: &str) -> bool {
    HOST_SETTINGS.contains(&name) || THREAD_COUNTS.contains(&name) || name.starts_with(NCCL_PREFIX)
}

/// Whether a local step with `pass_env` inherits a variable without listing it.
pub fn is_kept_locally(name: &str) -> bool {
    is_inherited_on_cluster(name) || LOCAL_SETTINGS.contains(&name)
}
