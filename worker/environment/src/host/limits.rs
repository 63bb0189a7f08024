//! Resource limits that keep one namespace from exhausting a worker.
//!
//! To publish a trial is to store its outputs. A trial that is returned to the coordinator is
//! scheduled again.

use dagmar_types::limits::LOST_AFTER;
use dagmar_types::time::Span;

/// A tenant that has not read its mailbox for this long counts as stalled. It gets no more trials,
/// and those that it has not taken yet are returned.
pub const TENANT_STALLED_AFTER: Span = Span::from_secs(10);
/// A tenant that owes an answer for this long counts as lost, like a worker that is silent for as
/// long. Its processes are killed, and its trials are returned.
pub const TENANT_LOST_AFTER: Span = LOST_AFTER;

/// The total size of the extra copies that arise when a step refers to the same large value more
/// than once. A step that exceeds it fails.
pub const REPEATED_VALUES_BYTES_MAX: usize = 512 << 20;

/// How long loading a file listing or a trace waits for memory in the budget `LOADED_BYTES_MAX`.
/// After that, the trial is returned.
pub const LOAD_TIMEOUT: Span = Span::from_secs(120);

/// Trials that a tenant prepares at once, and trials that it publishes at once. Others wait.
pub const STAGING_THREADS_MAX: usize = 64;
/// Threads that help trials to fetch their lists of files. Without one, a trial fetches one file at
/// a time.
pub const FETCHING_THREADS_MAX: usize = 32;
/// Ended trials that give up their CPUs while their results are uploaded. Further ones keep them,
/// so that no more results pile up.
pub const BACKGROUND_UPLOADS_MAX: usize = 32;
/// The size of the results that one trial uploads in the background. With more, it keeps its CPUs.
pub const BACKGROUND_UPLOAD_BYTES_MAX: u64 = 2 << 20;

/// Connections to one socket that have not sent their request. The oldest is told to try again.
pub const IDLE_CONNECTIONS_MAX: usize = 32;
/// The size of one request that a step sends to a socket of its worker. A longer one is refused.
pub const SOCKET_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Requests for data that a tenant serves at once, each on a thread. Others are told to try again.
pub const DATA_REQUESTS_MAX: usize = 64;
/// Requests for data that are served at once for one attempt.
pub const ATTEMPT_DATA_REQUESTS_MAX: usize = 8;
/// The connections on which one attempt adds work to its run: the current one, and one that is
/// closing. Others are told to try again.
pub const ATTEMPT_CHANNELS_MAX: usize = 2;
/// The size of a step's requests that the leader has not accepted yet. Beyond this, the worker
/// stops reading from the step.
pub const UNACCEPTED_REQUESTS_BYTES_MAX: usize = 128 << 10;
/// The patterns that a traced attempt fetches on demand, together. A further request is refused.
pub const REQUESTED_PATTERNS_BYTES_MAX: usize = 4 << 20;
/// Processes of a container broker whose attempts have ended. With this many, new containers wait.
pub const LINGERING_CONTAINERS_MAX: usize = 16;
/// The state directories and the files with secrets that are hidden from one container.
pub const HIDDEN_PATHS_MAX: usize = 256;
/// The repositories for which one namespace can use registry credentials on a host.
pub const PRIVATE_REPOSITORIES_MAX: usize = 4_096;
/// Threads that record environments. Further ones are recorded when their steps have ended.
pub const RECORDING_THREADS_MAX: usize = 16;

/// The secrets that one step gets or masks, together; a step with more fails. Linux passes no
/// larger variable to a process.
pub const SECRETS_BYTES_MAX: usize = 128 << 10;
/// The memory of the masks of a tenant's trials. Beyond it, a trial with other secrets is returned.
pub const MASKS_BYTES_MAX: usize = 256 << 20;
/// The secrets that a tenant keeps from commands and services. The least recently used are dropped.
pub const CACHED_SECRETS_BYTES_MAX: usize = 64 << 20;
/// The values and files that one attempt names in `$DAGMAR_OUTPUT`; an attempt with more fails.
pub const OUTPUTS_MAX: usize = 100_000;
/// The outputs of a tenant that wait to be published. Beyond it, the exits of other trials wait.
pub const UNPUBLISHED_BYTES_MAX: usize = 128 << 20;
/// Steps that a tenant remembers not to fork. Beyond this, those of the oldest run are forgotten.
pub const COLD_STEPS_MAX: usize = 4_096;
/// The compiled Python modules that a tenant keeps in memory. Beyond this, it starts afresh.
pub const KEPT_BYTECODE_BYTES_MAX: usize = 32 << 20;

/// The list of the files in a checkpoint directory, during a save: about 200,000 files.
pub const CHECKPOINT_LISTING_BYTES_MAX: usize = 64 << 20;
