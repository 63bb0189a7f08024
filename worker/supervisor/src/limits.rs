//! Limits of the supervisor. Each constant documents what happens when it is reached.

/// Spawn threads beyond one per CPU, which start tasks while the others wait for exits. Further
/// jobs wait in the queue.
pub const EXTRA_SPAWN_THREADS: usize = 2;

/// Longest frame of the protocol; a longer one ends the connection.
pub const FRAME_BYTES_MAX: usize = 8 << 20;

/// Memory that the lengths in one message may claim; a message with more ends the connection. A
/// list of tasks takes more in memory than in its frame.
pub const DECODED_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// Event bytes buffered for a daemon that does not read. Above it no pipe is read, so tasks that
/// write are blocked and nothing is lost.
pub const OUTGOING_BYTES_MAX: usize = 4 << 20;

/// Event bytes retained after sending, in case the daemon dies before reading them. This exceeds
/// the socket buffer, so the daemon has read all older ones.
pub const UNREAD_BYTES_MAX: usize = 512 << 10;

/// Replaces [`UNREAD_BYTES_MAX`] when tasks outlive the daemon. It also covers the output that the
/// daemon has read but not yet written to disk. Output beyond it is marked as missing in the log.
pub const UNSTORED_BYTES_MAX: usize = 2 << 20;

/// Bytes read from one pipe per iteration of the loop, so that a noisy task does not starve the
/// others.
pub const PIPE_READ_BYTES_MAX: usize = 256 << 10;

/// Bytes requested by one read: the capacity of a pipe unless the task enlarged it.
pub const READ_BYTES: usize = 64 << 10;

/// Bytes still read from one pipe after its task has ended: the largest capacity a pipe can have.
pub const DRAIN_BYTES_MAX: usize = 1 << 20;

/// Output at the end of a task that is kept after a stream has reached its limit.
pub const TAIL_BYTES: usize = 1 << 20;

/// Total size of all encodings in which the secrets of one task are masked. A task with more does
/// not start. The search needs about 20 times as much memory.
pub const MASKED_FORMS_BYTES_MAX: usize = 4 << 20;

/// How long a spawn thread waits for the process that it started. Most tasks end sooner, so the
/// loop never wakes for them. A stop request takes effect only after this time.
pub const EXIT_WAIT_US: u64 = 5_000;

/// Delay of events that are not urgent, such as starts: they travel with the next urgent one.
pub const LAZY_FLUSH_US: u64 = 10_000;

/// Delay of exit events while the queue is long (see [`SATURATED_ROUNDS`]). The exits of several
/// short tasks then share one message and wake the daemon once.
pub const BUSY_FLUSH_US: u64 = 10_000;

/// Queue length, in multiples of the tasks that can run at once, above which exits may be delayed
/// without leaving a CPU idle. The worker hands over several times as much (`SUPERVISOR_QUEUE_FACTOR`).
pub const SATURATED_ROUNDS: u64 = 3;

/// How long a pipe is still read after the task's main process has ended, so that the `tee` in
/// `>(tee log)` can finish. Then the rest of the process group is killed.
pub const LINGER_US: u64 = 250_000;

/// Interval of checks whether the rest of a process group has ended after TERM.
pub const SURVIVOR_POLL_INTERVAL_US: u64 = 20_000;

/// Interval of checks whether killed processes are gone.
pub const KILL_POLL_INTERVAL_US: u64 = 2_000;

/// How long killed processes are waited for. One that is still there hangs in the kernel, and its
/// trial is reported anyway.
pub const KILL_TIMEOUT_US: u64 = 5_000_000;

/// Interval of the search for orphans while tasks run.
pub const ORPHAN_SWEEP_INTERVAL_US: u64 = 1_000_000;

/// Interval of the watchdog's samples, unless they are expensive.
pub const SAMPLE_INTERVAL_US: u64 = 100_000;

/// The watchdog pauses for this multiple of the CPU time of its last round, so that it takes less
/// than 1% of one CPU however many processes there are.
pub const SAMPLE_COST_FACTOR: u64 = 125;

/// The longest pause of the watchdog.
pub const SAMPLE_INTERVAL_MAX_US: u64 = 5_000_000;

/// The least time between two reports of what the running tasks use.
pub const USAGE_REPORT_INTERVAL_US: u64 = 2_000_000;

/// A younger process is left out of such a report. The kernel counts CPU time in steps of 10 ms.
pub const USAGE_WINDOW_MIN_US: u64 = 500_000;

/// How long a Python process may take to write its stacks. Then `faulthandler` is asked for them.
pub const STACKS_ANSWER_TIMEOUT_US: u64 = 1_000_000;

/// How long a task that has timed out may run on while its stacks are read. Then it gets TERM.
pub const TIMEOUT_STACKS_WAIT_US: u64 = 3 * STACKS_ANSWER_TIMEOUT_US;

/// Processes and bytes in the stacks of one task, and characters of each command line there. The
/// rest is left out.
pub const LISTED_PROCESSES_MAX: usize = 200;
pub const STACKS_BYTES_MAX: usize = 128 << 10;
pub const COMMAND_LINE_CHARS_MAX: usize = 120;

/// The `oom_score_adj` of best-effort tasks. It is the maximum, which outweighs any process size.
pub const BEST_EFFORT_OOM_SCORE: i64 = 1_000;

/// Concurrent fork servers. Before another one starts, those that have not been used for longest are
/// stopped.
pub const FORK_SERVERS_MAX: usize = 16;

/// The same for the memory that the fork servers have together.
pub const FORK_SERVER_BYTES_MAX: u64 = 2 << 30;

/// Fork keys that are remembered. Above this number, those without a server are forgotten.
pub const FORK_KEYS_MAX: usize = 64;

/// How long a fork server may take to respond before it is killed. Its forks keep running.
pub const FORK_SERVER_TIMEOUT_US: u64 = 5_000_000;

/// How long a resident process may take to load, unless the time limit of its task is longer or it
/// has none. Then it is stopped, and the task has timed out.
pub const RESIDENT_LOAD_LIMIT_MIN_US: u64 = 30 * 60_000_000;

/// How long a resident process may take to exit once it is no longer needed. Then it is killed.
pub const RESIDENT_EXIT_GRACE_US: u64 = 5_000_000;

/// Time that must be left before the deadline for an exclusive task to be started.
pub const EXCLUSIVE_MARGIN_US: u64 = 1_000_000;

/// Time between TERM and KILL of an exclusive task at its deadline, whatever its own grace: the
/// deadline leaves 7 s for this, for pauses and for differences between clocks.
pub const EXCLUSIVE_GRACE_US: u64 = 2_000_000;

/// Interval of a guard's checks whether the processes that it killed are gone.
pub const GUARD_POLL_INTERVAL_US: u64 = 2_000;

/// The shortest time for which a guard searches, so that it also finds a process that was between
/// fork and exec when the supervisor died.
pub const GUARD_SEARCH_US: u64 = 500_000;

/// How long the supervisor waits at its end for the processes that it killed.
pub const SHUTDOWN_TIMEOUT_US: u64 = 10_000_000;

/// Ranges of started fences that are remembered. Beyond it the lowest two are merged, and fences
/// between them count as started.
pub const FENCE_RANGES_MAX: usize = 65_536;

/// The deadline of exclusive tasks in a local run, where worker and only coordinator share a
/// process.
pub const NO_DEADLINE: u64 = u64::MAX;

/// Longest sleep of the loop.
pub const POLL_TIMEOUT_MAX_US: u64 = 3_600_000_000;

/// A task waits for a fork server's imports for as long as its time limit, within these bounds. Then
/// it starts cold.
pub const IMPORT_WAIT_MIN_US: u64 = 60_000_000;
pub const IMPORT_WAIT_MAX_US: u64 = 600_000_000;

/// A fork key that failed gets a new server after this long.
pub const COLD_KEY_TTL_US: u64 = 60_000_000;

/// A task in a shared process cannot be killed alone. It gets this long to end, and then the whole
/// process is killed.
pub const SHARED_KILL_GRACE_US: u64 = 1_000_000;
/// How often a task that has timed out checks whether another one still blocks their event loop.
pub const BLOCKED_LOOP_POLL_INTERVAL_US: u64 = 100_000;
