//! Keys of other workflow tools, each with what to write in Dagmar.
//!
//! The words come from Airflow, Argo, Dagu, DVC, GitHub Actions, GitLab CI and Prefect.

use super::key_tables::{
    BACKOFF, CATALOG, Keys, LOOP, MAP, PARALLEL, PIPELINE, RETRY, SCHEDULE, SECTION, STEP, TASK,
};

#[derive(Clone, Copy, Debug)]
pub struct ForeignKey {
    /// Separated by spaces.
    words: &'static str,
    /// The mappings in which the advice is valid, the most usual one first.
    pub(crate) tables: &'static [&'static Keys],
    /// Markdown. A test compiles each code span of the form `key: value` in each of the tables.
    pub(crate) advice: &'static str,
}

impl ForeignKey {
    pub fn words(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.words.split(' ')
    }

    /// The YAML examples in the advice: its code spans of the form `key: value`.
    pub(crate) fn examples(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.advice
            .split('`')
            .skip(1)
            .step_by(2)
            .filter(|span| span.contains(": "))
    }

    /// The key of Dagmar that replaces these words, which is the key of the first example.
    pub(crate) fn replacement(&self) -> Option<&'static str> {
        self.examples().next()?.split(':').next()
    }

    /// The advice together with the place where it applies: "in a step, write …".
    pub fn located_advice(&self) -> String {
        match (self.tables, self.replacement()) {
            ([table, ..], Some(_)) => format!("{}, {}", table.location(), self.advice),
            _ => self.advice.to_owned(),
        }
    }
}

/// The entries for a word. Case, `_` and `-` are ignored, so `dependsOn` finds `depends_on`.
pub(crate) fn lookup(word: &str) -> impl Iterator<Item = &'static ForeignKey> {
    fn letters(word: &str) -> impl Iterator<Item = u8> {
        word.bytes()
            .filter(|byte| !b"_-".contains(byte))
            .map(|byte| byte.to_ascii_lowercase())
    }
    FOREIGN_KEYS
        .iter()
        .filter(move |entry| entry.words().any(|known| letters(known).eq(letters(word))))
}

const fn entry(
    words: &'static str,
    tables: &'static [&'static Keys],
    advice: &'static str,
) -> ForeignKey {
    ForeignKey {
        words,
        tables,
        advice,
    }
}

/// If a word has no entry for the mapping in which it appears, its first entry is used.
pub const FOREIGN_KEYS: &[ForeignKey] = &[
    // Dependencies and conditions
    entry(
        "depends_on depends dependencies after upstream upstream_tasks wait_for",
        &[&STEP],
        "write `needs: [extract]`",
    ),
    entry(
        "deps",
        &[&STEP],
        "write `needs: [extract]` with the names of steps; input files go under `get` in a task's \
         `catalog`",
    ),
    entry(
        "downstream then on_success",
        &[&STEP],
        "write `next: report`",
    ),
    entry(
        "if condition precondition preconditions rules only except",
        &[&STEP],
        "write `when: params.rows > 0`",
    ),
    entry(
        "trigger_rule",
        &[&STEP],
        "write `when: always()` to run after any result, or `when: failure()` to run after a \
         failure",
    ),
    entry(
        "on_exit handler_on after_script finally",
        &[&STEP],
        "write `when: always()` to make it a cleanup step that runs last",
    ),
    entry(
        "on_failure_callback on_error catch",
        &[&STEP],
        "write `on_failure: report`, which runs that step and handles the failure",
    ),
    entry(
        "continue_on_error continue_on allow_failure",
        &[&STEP],
        "write `on_failure: report`; a handled failure does not fail the run",
    ),
    entry(
        "name id task_id",
        &[&STEP],
        "write `description: Load the orders`; the name of a step is its key under `steps`",
    ),
    entry(
        "desc doc doc_md",
        &[&STEP, &PIPELINE],
        "write `description: Load the orders`",
    ),
    // Commands
    entry(
        "run script cmd commands bash_command before_script uses",
        &[&TASK],
        "write `command: ./train.sh`",
    ),
    entry(
        "args entrypoint",
        &[&TASK],
        "write `command: [python, train.py, --fast]`",
    ),
    entry(
        "python_callable function",
        &[&TASK],
        "write `command: module.function` and `command_type: python`",
    ),
    entry(
        "steps",
        &[&TASK],
        "write `command: ./train.sh`; a task has one command, which can be a script of several \
         lines",
    ),
    entry(
        "environment variables env_vars",
        &[&TASK, &PIPELINE],
        "write `env: {LOG_LEVEL: debug}`",
    ),
    entry(
        "image docker_image docker",
        &[&TASK, &PIPELINE],
        "write `container: python:3.12-slim`",
    ),
    entry(
        "working_directory workdir wdir cwd dir",
        &[&TASK, &PIPELINE],
        "write `working_dir: src`",
    ),
    // Data
    entry(
        "params inputs arguments vars op_kwargs",
        &[&PIPELINE],
        "write `parameters: {city: Oslo}`; steps read them as variables, such as `$city`",
    ),
    entry(
        "inputs",
        &[&TASK],
        "write `catalog: {get: [data.csv]}` for files, and `with: {df: $train}` for values",
    ),
    entry(
        "artifacts outs plots",
        &[&TASK],
        "write `catalog: {put: [model.pkl]}`, and `catalog: {get: [model.pkl]}` in the steps that \
         read the file",
    ),
    entry(
        "outputs output do_xcom_push",
        &[&TASK],
        "write `returns: [rows]` for values, or `catalog: {put: [model.pkl]}` for files",
    ),
    entry(
        "metrics",
        &[&TASK],
        "write `returns: [{name: accuracy, kind: metric}]`",
    ),
    entry(
        "paths outs outputs",
        &[&CATALOG],
        "write `put: [model.pkl]`",
    ),
    entry(
        "memoize cache_key_fn cache_policy",
        &[&TASK],
        "write `cache: true`",
    ),
    entry("cache_expiration", &[&TASK], "write `cache: {ttl: 1d}`"),
    entry(
        "reads",
        &[&TASK],
        "write `trace: true` or `cache: true`; Dagmar then observes which files the step reads",
    ),
    // Retries and timeouts
    entry(
        "retries max_retries retry_strategy retry_policy",
        &[&TASK],
        "write `retry: {max_attempts: 3}`; the number includes the first attempt",
    ),
    entry(
        "retry_delay retry_delay_seconds retry_exponential_backoff backoff",
        &[&TASK],
        "write `retry: {max_attempts: 3, backoff: 30s}`; the delay doubles after each attempt",
    ),
    entry(
        "limit max retries attempts",
        &[&RETRY],
        "write `max_attempts: 3`; the number includes the first attempt",
    ),
    entry(
        "delay interval interval_sec",
        &[&RETRY],
        "write `backoff: 30s`; the delay doubles after each attempt",
    ),
    entry("exit_codes exit_code", &[&RETRY], "write `on: [75, 111]`"),
    entry("duration initial", &[&BACKOFF], "write `first: 30s`"),
    entry("max max_duration cap", &[&BACKOFF], "write `most: 10m`"),
    entry(
        "execution_timeout timeout-minutes timeout_seconds timeout_sec activeDeadlineSeconds \
         time_limit",
        &[&TASK],
        "write `timeout: 30m`",
    ),
    entry(
        "dagrun_timeout timeout timeout_seconds timeout_sec activeDeadlineSeconds",
        &[&PIPELINE, &SECTION],
        "write `time_limit: 2h`",
    ),
    // Fan-out and concurrency
    entry(
        "foreach strategy with_items with_param expand parallel items",
        &[&MAP],
        "write `iterate_on: cities`, with the name of a parameter that holds the list",
    ),
    entry(
        "do steps",
        &[&MAP, &LOOP],
        "write `branch: {steps: {fit: {command: ./fit.sh}}}`",
    ),
    entry(
        "concurrency parallelism max_active_tasks max_active_steps max_active_tis_per_dag",
        &[&MAP, &PARALLEL],
        "write `max_parallel: 4`; `dagmar run --jobs N` limits a whole local run",
    ),
    entry(
        "resource_group synchronization slots lock",
        &[&TASK],
        "write `pool: warehouse` to limit such steps across all runs, or `mutex: warehouse` to run \
         one at a time",
    ),
    entry(
        "runs-on node_selector queue work_pool tags",
        &[&TASK],
        "write `requires: {zone: a}` to select workers by label",
    ),
    entry(
        "cpu cpus memory gpu gpus",
        &[&TASK],
        "write `resources: {cpus: 4, memory: 16GB, gpus: 1}`",
    ),
    entry("priority_weight", &[&TASK], "write `priority: 10`"),
    // Pipelines
    entry(
        "jobs tasks stages templates",
        &[&PIPELINE, &SECTION],
        "write `steps: {train: {command: ./train.sh}}`",
    ),
    entry("dag_id id", &[&PIPELINE], "write `name: nightly`"),
    entry(
        "entrypoint",
        &[&PIPELINE, &SECTION],
        "write `start_at: extract`, or omit it to start all steps that have no dependencies",
    ),
    entry(
        "default_args defaults default",
        &[&PIPELINE],
        "write `x-defaults: &defaults {retry: 3}`, and merge the anchor into each task with `<<`",
    ),
    entry(
        "schedule schedule_interval cron schedules timetable trigger triggers",
        &[&PIPELINE],
        "write `on: {schedule: 0 6 * * *}`",
    ),
    entry(
        "timezone",
        &[&PIPELINE],
        "write `on: {schedule: {cron: 0 6 * * *, time_zone: Europe/Oslo}}`",
    ),
    entry(
        "timezone tz",
        &[&SCHEDULE],
        "write `time_zone: Europe/Oslo`",
    ),
    entry(
        "start_date partitions partitions_def",
        &[&PIPELINE],
        "write `partition: {day: {every: day, from: 2026-10-01}}`, and run past days with `dagmar \
         backfill`",
    ),
    entry(
        "catchup",
        &[&PIPELINE],
        "write `on: {schedule: {cron: 0 6 * * *, catch_up: 7d}}`",
    ),
    entry("max_active_runs", &[&PIPELINE], "write `max_runs: 1`"),
    entry("sla", &[&PIPELINE], "write `deadline: 4h`"),
    entry(
        "tags",
        &[&PIPELINE],
        "tag a run with `dagmar run --tag TAG`",
    ),
];
