//! The limits and timeouts that several crates share.
//!
//! Here, "log" and "entry" refer to the Raft log.

use crate::time::Span;

/// Larger pipeline files are rejected, and so are those that their aliases expand beyond it.
pub const PIPELINE_FILE_BYTES_MAX: usize = 64 << 20;
/// Pipelines with more YAML nodes are rejected; larger graphs can be submitted through the API.
pub const PIPELINE_YAML_NODES_MAX: usize = 4_000_000;
/// Pipelines with more steps are rejected, each counted as often as its section is used.
pub const PIPELINE_STEPS_MAX: usize = 1_000_000;
/// Pipelines are rejected if their Python functions without `with` together see more parameters.
pub const PYTHON_VISIBLE_VALUES_MAX: usize = 4_000_000;

/// Deeper nesting of YAML, or of the sections of a graph, is rejected.
pub const PIPELINE_DEPTH_MAX: usize = 64;
/// Distinct dynamic sections that one step may run. One more fails the step.
pub const DYNAMIC_SECTIONS_MAX: usize = 10_000;
/// All dynamic sections of a run, compiled. A section that exceeds this fails its step, as does one
/// that takes the run beyond [`PIPELINE_STEPS_MAX`]. Its text has the limits of a pipeline file.
pub const DYNAMIC_SECTIONS_BYTES_MAX: usize = 128 << 20;
/// Graphs with more nodes in one section are rejected by the compiler and by verify.
pub const SECTION_NODES_MAX: usize = 4_000_000;
/// A finalizer of a stopped run ends after this time, unless it has a time limit of its own. So
/// do the calls with which a stopped function cleans up.
pub const FINALIZER_TIMEOUT: Span = Span::from_secs(300);
/// Failures that a handler or a finalizer finds in `$DAGMAR_FAILURES`.
pub const FAILURES_REPORTED_MAX: usize = 100;
/// Longer expressions of `when` are rejected by the compiler.
pub const CONDITION_BYTES_MAX: usize = 4 << 10;
/// The maximum length of a step's `description`.
pub const STEP_DESCRIPTION_BYTES_MAX: usize = 1 << 10;
/// The `result` of a pipeline, as JSON; a larger one is rejected by the compiler.
pub const RESULT_BYTES_MAX: usize = 1 << 20;
/// The parameters of one run that refer to the results of other runs.
pub const REFERENCES_MAX: usize = 64;
/// The runs that those parameters refer to together. Each is listed in the context of the run.
pub const REFERENCE_TARGETS_MAX: usize = 5_000;
/// The JSON of those results. Files, objects and large values count only with their hashes.
pub const REFERENCED_VALUES_BYTES_MAX: usize = 4 << 20;
/// The memory of one evaluation of untrusted text on a coordinator: compiling a pipeline or a
/// section, a condition, the items of a map, or a diagram. Beyond it, the request or the step fails.
pub const EVALUATION_MEMORY_BYTES_MAX: u64 = 512 << 20;
/// The CPU time of one evaluation. Beyond it, the request or the step fails.
pub const EVALUATION_CPU_SECONDS_MAX: u64 = 60;
/// The CPU time of one evaluation of a condition.
pub const CONDITION_CPU_SECONDS_MAX: u64 = 10;
/// The result of one evaluation, except for a section and the items of a map.
pub const EVALUATION_RESULT_BYTES_MAX: usize = 32 << 20;
/// Loops that may run more often are rejected.
pub const LOOP_ITERATIONS_MAX: u32 = 100_000;
/// A map whose matrix has more combinations fails before any item runs.
pub const MATRIX_COMBINATIONS_MAX: u64 = 1_000_000;
/// The list of items that is computed from a directory, a matrix or `batch`; a file takes about 230
/// bytes. A map with a longer list fails before any item runs.
pub const MAP_ITEMS_BYTES_MAX: usize = 64 << 20;
/// One batch, which travels in one message to a worker; a larger one fails its map likewise.
pub const MAP_BATCH_BYTES_MAX: usize = 1 << 20;
/// The list of a map's failed items ends with the entry that reaches this size.
pub const FAILED_ITEMS_BYTES_MAX: usize = 1 << 20;
/// Graphs with more edges in one section are rejected by the compiler and by verify.
pub const SECTION_EDGES_MAX: usize = 16_000_000;
/// More attempts at one task are rejected by the compiler.
pub const ATTEMPTS_MAX: u32 = 100;
/// The default cap of the exponential backoff between attempts.
pub const BACKOFF_CAP_DEFAULT: Span = Span::from_secs(300);
/// Longer waits and time limits are rejected by the compiler.
pub const TIME_LIMIT_MAX: Span = Span::from_secs(366 * 24 * 3_600);
/// Tasks that ask for more CPUs are rejected by the compiler.
pub const TASK_CPUS_MAX: u32 = 10_000;

/// Task priorities range from the negative of this value to this value.
pub const PRIORITY_MAX: i32 = 1_000_000;

/// The maximum number of resources and labels of one task or one worker.
pub const PLACEMENT_ENTRIES_MAX: usize = 64;
/// The largest value of `nodes`. One log entry grants a lease to each of them.
pub const NODES_MAX: u32 = 256;
/// The largest value of `concurrency`. A worker could not hold the leases of more items.
pub const CONCURRENCY_MAX: u32 = WORKER_LEASES_MAX;
/// One argument of a command; this is Linux's limit.
pub const COMMAND_ARGUMENT_BYTES_MAX: usize = (128 << 10) - 1;
/// Modules that `warm` lists.
pub const WARM_MODULES_MAX: usize = 64;
/// The name of a module that `warm` lists.
pub const WARM_MODULE_BYTES_MAX: usize = 256;
/// One script; the rest of the argument is reserved for the worker's preamble.
pub const SCRIPT_BYTES_MAX: usize = 127 << 10;
/// The extra mounts of one container.
pub const MOUNTS_MAX: usize = 32;
/// All words of a command together; more is rejected by the compiler.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;
/// All variables in the `env` of a step; more is rejected by the compiler.
pub const ENV_BYTES_MAX: usize = 256 << 10;
/// The names in all `pass_env` of a pipeline.
pub const PASSED_VARIABLES_MAX: usize = 256;
/// Those names together with their values.
pub const PASSED_BYTES_MAX: usize = 64 << 10;
/// The entries of `ignore` for one step; more are rejected by the compiler.
pub const IGNORED_PATHS_MAX: usize = 64;
/// The entries of `ignore_env` for one step; more are rejected by the compiler.
pub const IGNORED_VARIABLES_MAX: usize = 256;
/// One entry of `ignore_env`; a longer one is rejected by the compiler.
pub const IGNORED_VARIABLE_BYTES_MAX: usize = 255;
/// The name of a container image with its digest; a longer one is rejected by the compiler.
pub const IMAGE_BYTES_MAX: usize = 512;
/// Longer names of steps are rejected by the compiler.
pub const STEP_NAME_BYTES_MAX: usize = 255;
/// The path of a step, with `*` for each index: `each.*.fit`. Every record of the step repeats it.
/// A dynamic function whose name has 20 bytes can recurse to [`PIPELINE_DEPTH_MAX`] within it.
pub const STEP_PATH_BYTES_MAX: usize = 2 << 10;
/// The paths of all steps in a graph, including generated ones. A graph stores a shared prefix only
/// once, but plans, retries and listings spell out each path.
pub const GRAPH_PATHS_BYTES_MAX: usize = 64 << 20;
/// Longer names of parameters are rejected, whatever their source.
pub const PARAMETER_NAME_BYTES_MAX: usize = 255;
/// Longer names of pools and mutexes are rejected by the compiler.
pub const POOL_NAME_BYTES_MAX: usize = 128;
/// Longer run ids are rejected at submission.
pub const RUN_ID_BYTES_MAX: usize = 128;

/// Files in a project that is uploaded to a cluster; a larger one is rejected before the upload.
pub const PROJECT_FILES_MAX: usize = 20_000;
/// The total size of these files, of which every step gets a copy.
pub const PROJECT_BYTES_MAX: u64 = 250_000_000;
/// By default, a run in the working tree records only the hash of a larger file, not its content.
pub const SNAPSHOT_FILE_BYTES_MAX: u64 = 10_000_000;
/// The default for the total size of the files of which only a hash is recorded.
pub const SNAPSHOT_HASHED_BYTES_MAX: u64 = 1_000_000_000;

/// The default of `--cache-size`, for a worker or a coordinator with a shared store. Beyond it, the
/// least recently used blobs are evicted, and fetched again on demand.
pub const CACHE_BYTES_DEFAULT: u64 = 20_000_000_000;
/// Files, links and empty directories in one directory value; a larger one is rejected.
pub const TREE_ENTRIES_MAX: usize = 1 << 20;
/// One path or link target in a directory value; this is Linux's limit.
pub const TREE_PATH_BYTES_MAX: usize = 4_095;
/// All paths, link targets and URLs of one directory value, which are held in memory together.
pub const TREE_NAMES_BYTES_MAX: usize = 256 << 20;
/// The memory of a listing that is merged from several artifacts. The largest directory value fits.
pub const TREE_MEMORY_BYTES_MAX: usize = 400 << 20;
/// Longer patterns in the `catalog` of a step are rejected by the compiler.
pub const PATH_PATTERN_BYTES_MAX: usize = 4 << 10;
/// The patterns with wildcards or placeholders in one list of a step, each of which is compiled to a
/// regular expression. More are rejected by the compiler and by the coordinator.
pub const WILDCARD_PATTERNS_MAX: usize = 256;

/// The most entries in the `show` of an approval, and the most files that it shows.
pub const SHOWN_FILES_MAX: usize = 20;
/// The text that the templates of one step may produce, and the largest value that they may use.
pub const SUBSTITUTED_BYTES_MAX: usize = 96 << 10;
/// What the placeholders of one step may read: each value once, and each part that they select.
pub const TEMPLATE_READ_BYTES_MAX: usize = 512 << 10;

/// Suffixes tried for a generated run id that is taken; the last resort derives from the run's number.
pub const RUN_ID_SUFFIXES_MAX: u64 = 64;

/// One entry of the log; what does not fit goes into the next one.
pub const ENTRY_BYTES_MAX: usize = 128 << 10;
/// Audit records that wait for the store; further refusals are only counted.
pub const AUDIT_BACKLOG_MAX: u32 = 50_000;
/// Deliveries that a namespace or a project lists; of further ones, it keeps only the period.
pub const LISTED_DELIVERIES_MAX: u32 = 10_000;
/// A delivery that is older is given up when an attempt fails.
pub const DELIVERY_PATIENCE: Span = Span::from_secs(7 * 24 * 3_600);
/// The units of work that applying one entry may use. The rest waits for the next entry.
pub const ENTRY_UNITS_MAX: u32 = 4_096;
/// Edges that count as one unit of work.
pub const EDGES_PER_UNIT: u32 = 64;
/// Graphs and parameters up to this size travel inside `Submit`; larger ones are staged.
pub const SUBMIT_INLINE_BYTES_MAX: usize = 64 << 10;
/// The encoded context of a run.
pub const RUN_CONTEXT_BYTES_MAX: usize = 1 << 20;
/// A name or a path in the context of a run; listings repeat these.
pub const RUN_CONTEXT_NAME_BYTES_MAX: usize = 4 << 10;
/// The names given to `--force-step`, with which every start of a cached step is compared.
pub const FORCED_STEPS_MAX: usize = 100;
/// One chunk of staged data, small enough to fit into an entry with its envelope.
pub const STAGE_CHUNK_BYTES: usize = 96 << 10;
/// Staged data that nobody has continued or used for this long (log time) is dropped.
pub const STAGED_TTL: Span = Span::from_secs(600);
/// How long the response to a request is retained (log time), so that a retry gets it again.
pub const REQUEST_DEDUP_TTL: Span = Span::from_secs(24 * 3_600);
/// The responses that are retained. Beyond this, the oldest are dropped early.
pub const REQUEST_DEDUP_MAX: u32 = 200_000;
/// The archived runs whose summaries stay in the replicated state.
pub const ARCHIVED_SUMMARIES_MAX: u32 = 10_000;
/// Ended runs that wait for their archive. Beyond this, submissions wait.
pub const ARCHIVE_BACKLOG_MAX: usize = 5_000;

/// Pairs of class and worker that a namespace may examine in vain in one entry; the next entry
/// continues.
pub const SCHEDULE_PAIRS_MAX: u32 = 256;
/// Leases of one worker, whatever its capacity, so that all of them can be given up in one entry
/// when the worker is lost.
pub const WORKER_LEASES_MAX: u32 = ENTRY_UNITS_MAX;
/// Leases granted in one entry; the rest waits for the next one.
pub const GRANTS_MAX: u32 = ENTRY_UNITS_MAX;
/// Leases granted to one worker beyond its capacity.
pub const PREFETCH_LEASES_MAX: u32 = 2_048;
/// The time that work granted beyond a worker's capacity should cover.
pub const PREFETCH_WINDOW: Span = Span::from_millis(100);
/// Classes with a longer mean trial time are not granted beyond capacity.
pub const PREFETCH_TRIAL_TIME_MAX: Span = Span::from_secs(1);
/// A class that gets no lease for this long (log time) reserves workers against equal priorities,
/// and one worker against all priorities.
pub const RESERVE_AFTER: Span = Span::from_secs(60);
/// The minimum of concurrently open frames of one map; there are more if the workers can take more.
pub const MAP_FRAMES_OPEN_MIN: u32 = 1_024;
/// The steps in the open items of a run's maps, without the first item of each. Further items wait.
pub const RUN_OPEN_STEPS_MAX: u32 = 100_000;
/// Like [`RUN_OPEN_STEPS_MAX`], for all runs of a namespace together.
pub const NAMESPACE_OPEN_STEPS_MAX: u32 = 400_000;
/// The open steps that a run may have although its namespace has reached its limit of them.
pub const RUN_OPEN_STEPS_MIN: u32 = 100;
/// The default of `--state-limit`: the memory that the runs of a namespace take in a coordinator.
/// Submissions are refused at three quarters of it, and a run that grows beyond it fails.
pub const NAMESPACE_STATE_BYTES_DEFAULT: u64 = 400_000_000;
/// The highest `--state-limit`.
pub const NAMESPACE_STATE_BYTES_MAX: u64 = 16_000_000_000;
/// The state limit of a local run, which shares its coordinator with nobody.
pub const LOCAL_STATE_BYTES_MAX: u64 = 2_000_000_000;
/// The runs of a namespace that wait for its quota or for `max_runs`. Further ones are refused.
pub const NAMESPACE_QUEUED_RUNS_MAX: u32 = 10_000;
/// The runs of a namespace that were triggered but are not submitted yet. At half of this limit,
/// schedules and object triggers pause. At the limit, a run is refused if its success
/// would trigger further runs.
pub const NAMESPACE_DUE_RUNS_MAX: u32 = 20_000;
/// The distinct requirements of the steps in a namespace's runs. A run with more is refused.
pub const NAMESPACE_CLASSES_MAX: u32 = 10_000;

/// Lines of a failed attempt that are stored in the run log itself.
pub const LAST_LINES_MAX: usize = 20;
/// Bytes of those lines.
pub const LAST_LINES_BYTES_MAX: usize = 4 << 10;
/// The description of a failed call's exception. A longer one is dropped.
pub const EXCEPTION_BYTES_MAX: usize = 8 << 10;
/// One outcome in the log; an attempt with larger outputs fails.
pub const OUTCOME_BYTES_MAX: usize = 64 << 10;
/// The scratch files that the failed steps of one run keep, together.
pub const KEPT_SCRATCH_BYTES_MAX: u64 = 20_000_000_000;
/// The failed steps of one run that keep scratch files.
pub const KEPT_SCRATCH_STEPS_MAX: usize = 1_000;
/// The scratch files that one failed step keeps.
pub const KEPT_SCRATCH_FILES_MAX: usize = 10_000;
/// Larger values are stored in the catalog, with a reference in the log.
pub const LARGE_VALUE_BYTES: usize = 16 << 10;
/// The nesting of lists and objects in a value; this is the limit of `serde_json`.
pub const VALUE_DEPTH_MAX: usize = 127;
/// All values that one step writes.
pub const VALUES_BYTES_MAX: usize = 64 << 20;
/// The values that one `with` passes, each counted as often as it is named; more fails the step.
pub const ARGUMENTS_BYTES_MAX: usize = VALUES_BYTES_MAX;
/// The values that a `type: run` step passes to its child, without large ones; more fails the step.
pub const CHILD_PARAMETERS_BYTES_MAX: usize = 2 << 20;
/// The large values that one condition or query reads, each counted as often as it is referred to;
/// more fails the step.
pub const RESOLVED_BYTES_MAX: usize = 256 << 20;
/// A reference to a file, a directory or a Python object, as JSON. A longer object is plain data.
pub const REFERENCE_BYTES_MAX: usize = 64 << 10;
/// One value in an environment variable; larger ones are in the parameters file only.
pub const ENVIRONMENT_VALUE_BYTES_MAX: usize = 96 << 10;
/// All variables that a script exports at its end; more fails the attempt.
pub const EXPORTS_BYTES_MAX: usize = 16 << 20;
/// All parameters in the environment together.
pub const ENVIRONMENT_BYTES_MAX: usize = 1 << 20;

/// The arguments of a call that are sent with it. Larger ones get a file.
pub const INLINE_ARGUMENTS_BYTES_MAX: usize = 32 << 10;

/// The functions for which a worker keeps idle resident processes. Beyond that, those of the least
/// recently used function exit.
pub const IDLE_RESIDENT_GROUPS_MAX: usize = 8;
/// Output kept from the start of each stream of an attempt. If there is more, about the last
/// MiB is kept too, and the rest is read and counted.
pub const LOG_BYTES_MAX: u64 = 64 << 20;
/// The output in one message from a worker. It is larger than any log chunk, which is sent whole.
pub const LOG_UPLOAD_BYTES_MAX: usize = 1 << 20;
/// The log segments that a worker uploads at a time. Further ones wait.
pub const LOG_UPLOAD_SEGMENTS_MAX: usize = 1_024;

/// The metrics of one attempt. Beyond it, only the last value of each metric is kept.
pub const METRICS_BYTES_MAX: u64 = 128 << 20;

/// One line of `$DAGMAR_METRICS`; a longer one is ignored with a warning.
pub const METRIC_LINE_BYTES_MAX: usize = 1 << 20;

/// Names of metrics in one attempt; a line that adds more is ignored with a warning.
pub const METRIC_NAMES_MAX: usize = 10_000;
/// The runs whose stored sizes one request can ask for.
pub const SIZED_RUNS_MAX: usize = 100;
/// The running attempts that one request describes. Further ones are only counted.
pub const RUNNING_STEPS_LISTED_MAX: usize = 64;
/// The size of their stacks together. Each is cut to an equal share.
pub const STACKS_BYTES_MAX: u32 = 1 << 20;
/// How long a worker waits for stacks. Then it answers without them.
pub const STACKS_TIMEOUT: Span = Span::from_secs(4);

/// A line with a longer name of a metric is ignored with a warning.
pub const METRIC_NAME_BYTES_MAX: usize = 255;

/// The last values of metrics in an outcome; the others are read from the attempt's log.
pub const METRIC_SUMMARY_BYTES_MAX: usize = 8 << 10;

/// A worker that is disconnected for this long (log time) can lose its leases: the default of
/// `--lost-after`.
pub const LOST_AFTER: Span = Span::from_secs(300);
/// The shortest time after which a worker may be declared lost.
pub const LOST_AFTER_MIN: Span = Span::from_secs(60);
/// A trial whose worker or supervisor was lost this many times fails with `crash limit`.
pub const CRASH_LIMIT: u8 = 5;
/// After this many crashes the trial runs alone on its worker, so that it cannot take others down.
pub const ISOLATE_AFTER_CRASHES: u8 = 3;
/// Lost attempts of one trial that the run log shows: the first ones and the last.
pub const LOST_ATTEMPTS_MAX: u32 = 32;
/// If a worker could not start a process, the lease is granted again after this time (log time).
pub const SPAWN_RETRY_DELAY: Span = Span::from_secs(1);
/// Staging failures in a row that cost a step no attempt; the next one fails the step.
pub const STAGING_FAILURES_MAX: u32 = 5;
/// How long a retry waits for a busy worker before it takes one on which the step has failed.
pub const OTHER_WORKER_TIMEOUT: Span = Span::from_secs(15);
/// The reason for a staging failure or an unhealthy worker; a longer one is truncated.
pub const WORKER_REASON_BYTES_MAX: usize = 1 << 10;
/// The default of `--min-free-space`, unless that is more than a twentieth of the disk.
pub const MIN_FREE_BYTES: u64 = PROJECT_BYTES_MAX;
/// The default of `--max-processes`: the processes and threads that one step may have at once.
pub const STEP_PROCESSES_DEFAULT: u32 = 4_096;
/// A worker stays unhealthy for at least this long. It reconnects whenever its health changes, and
/// exclusive trials stop unless a stream lasts long enough for a heartbeat to be acknowledged.
pub const UNHEALTHY_DURATION_MIN: Span = WORKER_HEARTBEAT_TIMEOUT;
/// The interval of heartbeats between worker and leader.
pub const WORKER_HEARTBEAT_INTERVAL: Span = Span::from_secs(5);
/// A worker that receives nothing from its leader for this long tries another coordinator.
pub const LEADER_SILENCE_TIMEOUT: Span = Span::from_secs(15);
/// A ready worker that is silent for this long (two heartbeats) is suspended.
pub const WORKER_HEARTBEAT_TIMEOUT: Span = Span::from_secs(10);
/// A worker whose stream broke is suspended unless it sends a new hello within this time.
pub const RECONNECT_GRACE: Span = Span::from_secs(2);
/// How long exclusive trials may run after an acknowledged heartbeat was sent: 30 s, less the
/// possible drift of clocks (1 %) and the time to stop the processes (7 s).
pub const EXCLUSIVE_LEASE_TIME: Span = Span::from_millis(30_000 * 99 / 100 - 7_000);
/// An exclusive trial does not start if it may run for less time than this.
pub const EXCLUSIVE_REMAINING_MIN: Span = Span::from_secs(1);
/// Heartbeats are collected for this long and confirmed by one quorum round.
pub const QUORUM_ROUND_INTERVAL: Span = Span::from_millis(250);
/// A quorum round that was not answered within this time is repeated.
pub const QUORUM_ROUND_TIMEOUT: Span = Span::from_secs(1);
/// Messages queued behind an unanswered hello; with more the stream is closed.
pub const HELLO_BACKLOG_MAX: usize = 1_024;
/// The size of those messages together.
pub const HELLO_BACKLOG_BYTES_MAX: usize = 4 << 20;
/// The name, labels, resources and namespaces of a worker; with more its hello is refused.
pub const WORKER_DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Fences that a worker lists in its hello, or reports as started; with more the stream is closed.
pub const WORKER_FENCES_MAX: usize = 4 * WORKER_LEASES_MAX as usize;
/// Reports of one worker that wait for the log. Its stream is read slowly enough to stay below this,
/// and is closed otherwise.
pub const WORKER_REPORTS_BYTES_MAX: usize = 16 << 20;
/// Lease streams of one worker id, including those of earlier incarnations; another is closed.
pub const WORKER_STREAMS_MAX: usize = 8;
/// While the worker has other work, outcomes are batched for this long.
pub const OUTCOME_BATCH_DELAY: Span = Span::from_millis(30);
/// A batch of this many outcomes is sent immediately.
pub const OUTCOME_BATCH_MAX: usize = 64;
/// How much work, as a multiple of its capacity, a worker hands to its supervisor in advance, so
/// that the next process starts the moment CPUs are free. Work handed over cannot be recalled.
pub const SUPERVISOR_QUEUE_FACTOR: u32 = 24;
/// A worker asks whether a resident process is still needed this long after its last lease. The
/// next step of a chain arrives sooner, so a chain costs no messages.
pub const RESIDENT_IDLE_DELAY: Span = Span::from_millis(50);
/// A fork server exits after this long without work, so a worker stops asking whether its run has
/// ended. `sdk/python/src/dagmar/runtime/forkserver/server.py` has the same value.
pub const FORK_SERVER_IDLE_TIME: Span = Span::from_secs(300);
/// The interval at which a worker asks again whether a resident process is needed.
pub const RESIDENT_POLL_INTERVAL: Span = Span::from_secs(1);
/// The frames and nodes that the leader searches for work for a resident process. If the search is
/// not over by then, the process is kept.
pub const RESIDENT_SEARCH_ROWS_MAX: usize = 1 << 16;
/// Outcomes in one message of a stream; the rest goes into the next message.
pub const OUTCOMES_MESSAGE_BYTES_MAX: usize = 1 << 20;
/// One request with which a running step adds work to its run, as its process writes it.
pub const STEP_REQUEST_BYTES_MAX: usize = 1 << 20;
/// A worker starts a new message when it has collected this much of a step's requests.
pub const STEP_REQUESTS_BATCH_BYTES: usize = 32 << 10;
/// A message of such requests, with room for the one that has filled it.
pub const STEP_REQUESTS_MESSAGE_BYTES_MAX: usize =
    STEP_REQUESTS_BATCH_BYTES + STEP_REQUEST_BYTES_MAX;
/// The ends of calls that a leader sends to one attempt at a time, unless a single one is larger.
pub const CALL_DELIVERIES_BYTES_MAX: usize = 64 << 10;
/// The time between TERM and KILL.
pub const TERMINATION_GRACE_PERIOD: Span = Span::from_secs(10);

/// One segment of an archive; a longer run log continues in the next one.
pub const SEGMENT_BYTES_MAX: usize = 4 << 20;
/// Equal frames folded into one run log entry; further ones get another entry.
pub const FOLDED_FRAMES_MAX: u32 = 4_096;
/// Segments of one archive; a run with more is not archived.
pub const ARCHIVE_SEGMENTS_MAX: usize = 1 << 20;
/// Longer initial parameters are not repeated at each attempt.
pub const REPEATED_VALUE_BYTES_MAX: usize = 4 << 10;

/// Parameters of an attempt beyond the initial ones are stored completely up to this size; above
/// it, only those that no earlier record of the same frame holds.
pub const ATTEMPT_PARAMETERS_BYTES_MAX: usize = 16 << 10;

/// The name of a deployed pipeline, which leaves space for a partition in the ids of its runs.
pub const PIPELINE_NAME_BYTES_MAX: usize = 64;
/// A key of a partition, which is part of the ids of its runs. A UUID fits.
pub const PARTITION_KEY_BYTES_MAX: usize = 40;
/// The keys that one pipeline lists under `partition`.
pub const PARTITION_KEYS_MAX: usize = 1_000;
/// The periods that one run builds.
pub const RANGE_PERIODS_MAX: u32 = 1_000;
/// Those periods times the dependencies of the pipeline. The context of the run records each pair.
pub const RANGE_INPUTS_MAX: usize = 4_000;
/// The periods in the `window` of a dependency, and in its `offset`: more than a year of hours.
pub const MAPPING_PERIODS_MAX: u32 = 10_000;
/// The versions of a deployed pipeline that are kept for rollbacks.
pub const PIPELINE_HISTORY_MAX: u32 = 100;
/// The pipelines that are deployed together as one release.
pub const RELEASE_PIPELINES_MAX: usize = 1_000;
/// Their triggers and partition keys, which enter the log as one command.
pub const RELEASE_BYTES_MAX: usize = 4 << 20;
/// The partitions of one backfill: more than two years of hours.
pub const BACKFILL_PARTITIONS_MAX: u32 = 20_000;
/// The dependencies between partitions that are followed to plan one backfill.
pub const BACKFILL_DEPENDENCIES_MAX: usize = 2_000_000;
/// The unfinished backfills of a namespace, and also the ended ones that it keeps.
pub const NAMESPACE_BACKFILLS_MAX: u32 = 1_000;
/// The partitions of all unfinished backfills of a namespace.
pub const NAMESPACE_BACKFILL_PARTITIONS_MAX: u32 = 500_000;
/// The adopted ranges of one pipeline. A range counts once for each of its keys.
pub const ADOPTED_RANGES_MAX: usize = 10_000;
/// The idempotency keys that a deployed pipeline remembers.
pub const IDEMPOTENCY_KEYS_MAX: u32 = 10_000;

/// The memory of the listings and traces that a worker has loaded for one namespace. The largest
/// tree fits.
pub const LOADED_BYTES_MAX: usize = 448 << 20;
