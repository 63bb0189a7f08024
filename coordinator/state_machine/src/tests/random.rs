//! Random pipelines, run in random order with injected faults, compared with the model.
#![allow(
    clippy::disallowed_methods,
    reason = "the number of seeds comes from the environment"
)]

use dagmar_run_log::{NodeRecord, RunStatus};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_support::size::{is_full, quick_or_full};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Graph, StepArgument};
use dagmar_types::ids::{Fence, RunNo, SectionNo};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;
use dagmar_types::value::Value;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::harness::{Harness, snapshot};
use super::model::{Model, Values};
use crate::State;
use crate::command::Command;

pub const FULL_SIZE_SEEDS: u64 = 15;

/// Number of seeds; `DAGMAR_TEST_SEEDS` asks for more.
#[allow(
    clippy::disallowed_methods,
    reason = "the number of seeds comes from the environment"
)]
pub fn seeds() -> u64 {
    std::env::var("DAGMAR_TEST_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(quick_or_full(4, FULL_SIZE_SEEDS))
}

pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        Fence(self.0).hash() % bound
    }

    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// A random section of chains whose heads may need earlier steps, with handlers and nested maps.
pub fn random_steps(rng: &mut Rng, depth: u32) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let chains = 1 + rng.below(4);
    for chain in 0..chains {
        let earlier: Vec<String> = steps.iter().map(|step| step.name.clone()).collect();
        let length = 1 + rng.below(4) as usize;
        let names: Vec<String> = (0..length)
            .map(|position| format!("c{chain}s{position}"))
            .collect();
        for (position, name) in names.iter().enumerate() {
            let mut step = random_step(rng, name, depth);
            let later = &names[position + 1..];
            if position == 0 && !earlier.is_empty() && rng.chance(70) {
                let mut needs: Vec<&str> = earlier.iter().map(String::as_str).collect();
                needs.retain(|_| rng.chance(40));
                step = step.needs(&needs);
            }

            let targets = ["success", "fail"];
            let end = targets[usize::from(rng.chance(30))];
            match later.first() {
                Some(next) => step = step.next(next),
                None if rng.chance(40) => step = step.next(end),
                None => {}
            }

            // A handler is a later step of the same chain, or a terminal.
            if rng.chance(35) {
                step = match later.get(1 + rng.below(2) as usize) {
                    Some(handler) => step.on_failure(handler),
                    None => step.on_failure(end),
                };
            }
            steps.push(step);
        }
    }

    for step in &mut steps {
        if rng.chance(10) {
            let conditions = ["off", "flag", "no", "absent", "out1"];
            *step = step.clone().when(conditions[rng.below(5) as usize]);
        }
    }

    for position in 1..steps.len() {
        if rng.chance(15) {
            let earlier = &steps[rng.below(position as u64) as usize].name;
            let state = ["Succeeded", "Failed", "UpstreamFailed", "Skipped"][rng.below(4) as usize];
            let when = format!("{earlier} is {state}");
            steps[position].when = Some(when);
        }
    }

    for when in ["always()", "failure()"] {
        if rng.chance(15) {
            let step = random_step(rng, when, depth).when(when);
            steps.push(if rng.chance(20) {
                step.next("fail")
            } else {
                step
            });
        }
    }

    // If `next` and `on_failure` lead to one step, only `next` is kept.
    for step in &mut steps {
        if step.on_failure == step.next {
            step.on_failure = None;
        }
    }
    steps
}

fn random_step(rng: &mut Rng, name: &str, depth: u32) -> Step {
    match rng.below(10) {
        0 | 1 => stub(name),
        2 | 3 if depth < 2 => {
            let list = ["xs", "ys", "none", "absent", "out1"][rng.below(5) as usize];
            let step = map(name, list, &random_steps(rng, depth + 1));
            let step = if rng.chance(15) {
                step.with_matrix()
            } else {
                step
            };

            let step = if rng.chance(20) { step.batch(2) } else { step };
            let max = [Some(1), None][rng.below(2) as usize];
            let step = if rng.chance(40) {
                step.allow_failures(max)
            } else {
                step
            };

            let step = if rng.chance(30) {
                step.with_reducer()
            } else {
                step
            };

            if rng.chance(30) {
                step.max_parallel(1 + rng.below(2) as u32)
            } else {
                step
            }
        }
        4 | 5 if depth < 2 => random_composite(rng, name, depth),
        _ => {
            let mut step = task(name).attempts(1 + rng.below(3) as u32);
            if rng.chance(30) {
                step = step.backoff(Span::from_secs(1 + rng.below(5)));
            }
            step = match Fence(!rng.0).hash() % 16 {
                0 => step.with(&[]),
                1 => step.with(&[("given", "7"), ("out0", "$word")]),
                2 => step.with(&[("item", "$x")]),
                3 => step.with(&[("word", "$out1")]),
                _ => step,
            };
            step.cpus(1_000 * (1 + rng.below(2) as u32))
        }
    }
}

/// A composite other than a map.
fn random_composite(rng: &mut Rng, name: &str, depth: u32) -> Step {
    let first = random_steps(rng, depth + 1);
    let second = random_steps(rng, depth + 1);
    let parameter = ["word", "flag", "absent", "out2"][rng.below(4) as usize].to_owned();
    match rng.below(4) {
        0 => composite(
            name,
            Mode::Parallel,
            &[("left", &first), ("right", &second)],
        ),
        1 => {
            let value = StepArgument::Value {
                name: "given".into(),
                value: Value::infer("7"),
            };
            let from = StepArgument::Parameter {
                name: "out0".into(),
                from: parameter,
            };
            let with = if rng.chance(50) {
                vec![value]
            } else {
                vec![value, from]
            };
            composite(name, Mode::Nested { with }, &[("", &first)])
        }
        2 => {
            let last = if rng.chance(50) { "default" } else { "true" };
            composite(
                name,
                Mode::Conditional { parameter },
                &[("two", &first), (last, &second)],
            )
        }
        _ => {
            let max_iterations = 1 + rng.below(3) as u32;
            composite(
                name,
                Mode::Loop {
                    max_iterations,
                    break_on: "out1".into(),
                },
                &[("", &first)],
            )
        }
    }
}

/// The number of failing attempts of a path, and its outputs once one succeeds.
pub fn task_outcome(seed: u64, path: &str) -> (u32, Vec<(String, String)>) {
    let mut rng = Rng(path.bytes().fold(seed << 20, |hash, byte| {
        Fence(hash ^ u64::from(byte)).hash()
    }));
    let failing = if rng.chance(30) {
        rng.below(4) as u32
    } else {
        0
    };

    let mut writes = SortedMap::new();
    for _ in 0..rng.below(3) {
        let tilde = if rng.chance(30) { "~" } else { "" };
        let name = rng.below(3);
        let value = match rng.below(10) {
            0..3 => format!("[{}, {}]", rng.below(9), rng.below(9)),
            3 | 4 => "true".to_owned(),
            _ => format!("\"a value of some length, by {path}\""),
        };
        writes.insert(format!("out{name}"), (tilde, value));
    }

    let writes = writes
        .into_iter()
        .map(|(name, (tilde, value))| (format!("{tilde}{name}"), value));
    (failing, writes.collect())
}

pub const PARAMETERS: [(&str, &str); 6] = [
    ("no", "false"),
    ("xs", "[1, \"two\", {\"k\": 3}]"),
    ("ys", "[[1, 2], []]"),
    ("none", "[]"),
    ("word", "\"two\""),
    ("flag", "true"),
];

/// Calls `check` with the model's result for a whole run: success, outputs, and the model itself.
/// `is_retried`: the run was retried until nothing failed any more.
pub fn with_model_result(
    graph: &Graph,
    seed: u64,
    is_retried: bool,
    check: impl FnOnce(bool, Values, Model<'_>),
) {
    let attempts: SortedMap<String, u32> = attempts_by_name(graph);
    let outcome_of = |path: &str| {
        let (failing, writes) = task_outcome(seed, path);
        let step: String = path
            .split('.')
            .filter(|part| part.parse::<u32>().is_err())
            .collect();
        let values = writes.into_iter().map(|(name, value)| {
            let is_list = !name.starts_with('~');
            (name.trim_start_matches('~').to_owned(), (value, is_list))
        });
        (is_retried || failing < attempts[&step], values.collect())
    };

    let mut model = Model {
        graph,
        task_outcome: &outcome_of,
        results: SortedMap::new(),
        inputs: SortedMap::new(),
        upstream_failures: SortedMap::new(),
    };
    let visible = PARAMETERS
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();
    let (succeeds, outputs) = model.run_frame(SectionNo(0), &visible, &[]);
    check(succeeds, outputs, model);
}

/// The attempts of each task, by its path without indices and dots.
fn attempts_by_name(graph: &Graph) -> SortedMap<String, u32> {
    let mut attempts = SortedMap::new();
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        for node in section.nodes() {
            if let dagmar_types::graph::NodeKind::Task(task) = section.kind(node) {
                let path = graph.path(number, node, &[]);
                let name: String = path.split('.').filter(|part| *part != "*").collect();
                attempts.insert(name, graph.task(task).max_attempts);
            }
        }
    }
    attempts
}

/// Makes one random event happen: an outcome, a returned lease, a pause, or time passing.
pub fn random_event(harness: &mut Harness, rng: &mut Rng, seed: u64) {
    let running: Vec<Fence> = harness.running.keys().copied().collect();
    // The run is paused occasionally, and resumed once nothing is running.
    let is_paused = Fence(harness.state.last_applied().0 ^ seed << 20)
        .hash()
        .is_multiple_of(40);
    if is_paused || running.is_empty() {
        harness.pause(RunNo(1), (!running.is_empty()).then_some("anna"));
    }

    if running.is_empty() || rng.chance(10) {
        if let Some(deadline) = harness.state.next_deadline() {
            harness.time = harness.time.max(deadline.0);
        }
        harness.apply(vec![Command::Continue]);
        return;
    }

    let fence = running[rng.below(running.len() as u64) as usize];
    if rng.chance(8) {
        return harness.return_lease(fence);
    }
    if rng.chance(4) {
        return harness.restart_worker(2 + rng.below(3) as u32);
    }

    let start = &harness.running[&fence];
    let (failing, writes) = task_outcome(seed, &start.name.path);
    if start.name.attempt <= failing {
        harness.finish(
            fence,
            TrialStatus::Failed(ExitReason::Code(3)),
            &[("lost", "1")],
        );
    } else {
        let writes: Vec<_> = writes
            .iter()
            .map(|(n, v)| (n.as_str(), v.as_str()))
            .collect();
        harness.finish(fence, TrialStatus::Succeeded, &writes);
    }
}

fn run_seed(seed: u64, ruleset: Ruleset) {
    let mut rng = Rng(seed << 32);
    let graph = graph(&random_steps(&mut rng, 0));
    let mut harness = Harness::with_ruleset(3, ruleset);
    let run = harness.submit(&graph, &PARAMETERS);
    while !harness.ended.contains_key(&run) {
        random_event(&mut harness, &mut rng, seed);
    }

    for record in records(&harness, run).iter() {
        check_parameters(&harness, record, seed);
    }
    with_model_result(&graph, seed, false, |succeeds, outputs, model| {
        check_against_model(&harness, run, seed, succeeds, outputs, &model);
    });
}

/// Every step of the run, with ranges of items expanded.
pub fn records(harness: &Harness, run: RunNo) -> Vec<NodeRecord> {
    let mut records = Vec::new();
    for entry in harness
        .state
        .node_records(run)
        .expect("the run is not archived")
    {
        let spread = dagmar_run_log::unfold::<()>(entry, &mut |entry| {
            if let dagmar_run_log::RunLogEntry::Node(node) = entry {
                records.push(node);
            }
            Ok(())
        });
        assert_eq!(spread, Ok(()));
    }
    records
}

pub fn check_against_model(
    harness: &Harness,
    run: RunNo,
    seed: u64,
    succeeds: bool,
    written: Values,
    model: &Model<'_>,
) {
    for (path, inputs) in &harness.inputs {
        assert_eq!(
            Some(inputs),
            model.inputs.get(path),
            "seed {seed}: what {path} sees"
        );
    }

    let status = if succeeds {
        RunStatus::Succeeded
    } else {
        RunStatus::Failed
    };

    assert_eq!(harness.ended[&run], status, "seed {seed}");
    let mut actual = SortedMap::new();
    for record in records(harness, run) {
        let cause = record.reason.strip_prefix("upstream failed: ");
        assert_eq!(
            cause.and_then(|text| text.split(' ').next()),
            model
                .upstream_failures
                .get(&*record.path)
                .map(String::as_str),
            "seed {seed}: the failure upstream of {}",
            record.path
        );

        let outputs = record.outputs.iter();
        let outputs = outputs.map(|(name, value)| (name.to_string(), value.raw_json().to_owned()));
        let outputs: SortedMap<_, _> = outputs.collect();
        actual.insert(record.path.to_string(), (record.status, outputs));
    }

    let plain = |values: Values| -> SortedMap<String, String> {
        values
            .into_iter()
            .map(|(name, (value, _))| (name, value))
            .collect()
    };

    let ends: SortedMap<_, _> = model
        .results
        .iter()
        .map(|(path, (end, written))| (path.clone(), (*end, plain(written.clone()))))
        .collect();
    assert_eq!(actual, ends, "seed {seed}");

    let record = harness
        .state
        .run(run)
        .expect("the run is not archived")
        .record();
    let at_end = record.final_parameters.iter();
    let at_end: SortedMap<_, _> = at_end
        .map(|(name, value)| (name.to_string(), value.raw_json().to_owned()))
        .collect();
    let parameters = PARAMETERS
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    let expected: SortedMap<_, _> = parameters.chain(plain(written)).collect();
    assert_eq!(at_end, expected, "seed {seed}");
    assert_eq!(record.counts.total(), actual.len() as u64, "seed {seed}");
}

/// Checks that the record of each attempt holds what its process saw, except initial values and
/// items, which the labels of frames show.
fn check_parameters(harness: &Harness, record: &NodeRecord, seed: u64) {
    let Some(inputs) = harness.inputs.get(&*record.path) else {
        return;
    };
    let is_omitted = |name: &str| {
        let initial = PARAMETERS.iter().any(|(parameter, _)| *parameter == name);
        initial || ["x", "i", "a", "b"].contains(&name)
    };
    for attempt in &record.attempts {
        let reported: SortedMap<&str, &str> = attempt
            .parameters
            .iter()
            .map(|(name, value)| (&**name, value.raw_json()))
            .collect();
        for (name, value) in &reported {
            let actual = inputs.get(*name).map(String::as_str);
            assert_eq!(
                actual,
                Some(*value),
                "seed {seed}: {name} at {}",
                record.path
            );
        }

        let missing = inputs
            .keys()
            .find(|name| !is_omitted(name) && !reported.contains_key(&***name));
        assert_eq!(
            missing, None,
            "seed {seed}: unrecorded input of {}",
            record.path
        );
    }
}

#[test]
fn random_pipelines_match_the_model() {
    for seed in 0..seeds() {
        run_seed(seed, Ruleset::current());
    }
}

/// `State::check` finds a run that cannot progress.
#[test]
fn throttling_changes_no_result() {
    for seed in 0..seeds() {
        let run_open_steps = [1, 8, 30][seed as usize % 3];
        run_seed(
            seed,
            Ruleset {
                run_open_steps,
                ..Ruleset::current()
            },
        );
    }
}

#[test]
fn a_run_ends_wherever_it_meets_the_state_limit() {
    let mut stopped = 0;
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph = graph(&[map("outer", "xs", &random_steps(&mut rng, 0))]);
        let ruleset = Ruleset {
            run_open_steps: 8,
            ..Ruleset::current()
        };
        let mut harness = Harness::with_ruleset(3, ruleset);
        let run = harness.submit(&graph, &PARAMETERS);

        // Half of the runs are abandoned as soon as they grow after their stop.
        let footprint = harness.state.footprint(&Namespace::DEFAULT);
        let limit = if seed % 2 == 0 {
            footprint + rng.below(20_000)
        } else {
            1_000
        };
        harness.change_ruleset(|ruleset| *ruleset = ruleset.clone().with_state_limit(limit));

        while !harness.ended.contains_key(&run) {
            random_event(&mut harness, &mut rng, seed);
        }
        if harness.state.run(run).unwrap().is_stopping() {
            assert_eq!(harness.ended[&run], RunStatus::Failed, "seed {seed}");
            stopped += 1;
        }
        check_same_run_log(&mut harness, run, seed);
    }
    if is_full() {
        assert!(stopped > seeds() / 3, "only {stopped} runs met the limit");
    }
}

/// Checks that the state and one restored from its snapshot give the same run log.
fn check_same_run_log(harness: &mut Harness, run: RunNo, seed: u64) {
    let restored =
        State::restore(snapshot(&mut harness.state)).expect("a snapshot can be restored");
    let reported = |state: &State| -> Vec<dagmar_run_log::RunLogEntry> {
        state
            .node_records(run)
            .expect("the run is not archived")
            .collect()
    };

    let original_entry = reported(&harness.state);
    let restored_entry = reported(&restored);
    for (original_entry, restored_entry) in original_entry.iter().zip(&restored_entry) {
        assert_eq!(original_entry, restored_entry, "seed {seed}");
    }
    assert_eq!(original_entry.len(), restored_entry.len(), "seed {seed}");
}

/// The run writes so much that later attempts hold only what no earlier one has written.
#[test]
fn a_restored_state_gives_the_same_run_log() {
    let long = format!("\"{}\"", "a long value ".repeat(500));
    for seed in 0..seeds() / 3 {
        let mut rng = Rng(seed << 32);
        let graph = graph(&random_steps(&mut rng, 0));
        let mut harness = Harness::new(3);
        let run = harness.submit(&graph, &PARAMETERS);
        while let Some((fence, start)) = harness.running.first_key_value() {
            let fence = *fence;
            let path = start.name.path.to_string();
            let name = path.replace('.', "_");
            let short = format!("short_{name}");
            let long_name = format!("long_{name}");
            let writes = [("same", "7"), (&*short, "\"by me\""), (&*long_name, &*long)];
            match rng.below(6) {
                0 => harness.finish(fence, TrialStatus::Failed(ExitReason::Code(3)), &[]),
                1 => harness.lose_trial(&path),
                _ => harness.finish(fence, TrialStatus::Succeeded, &writes),
            }

            if rng.chance(10) {
                check_same_run_log(&mut harness, run, seed);
            }
            if harness.running.is_empty()
                && let Some(deadline) = harness.state.next_deadline()
            {
                harness.time = harness.time.max(deadline.0);
                harness.apply(vec![Command::Continue]);
            }
        }
        check_same_run_log(&mut harness, run, seed);
    }
}

#[test]
fn a_cancelled_run_ends_and_starts_nothing_more() {
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph = graph(&random_steps(&mut rng, 0));
        let mut harness = Harness::new(2);
        let run = harness.submit(&graph, &PARAMETERS);
        for _ in 0..rng.below(12) {
            if !harness.ended.contains_key(&run) {
                random_event(&mut harness, &mut rng, seed);
            }
        }

        if harness.ended.contains_key(&run) {
            continue;
        }
        harness.cancel(run);
        let mut is_first = true;
        while !harness.ended.contains_key(&run) {
            // A finalizer can have failed an attempt before the cancel, and wait for the next.
            if harness.running.is_empty() {
                let deadline = harness
                    .state
                    .next_deadline()
                    .expect("the run waits for something");
                harness.time = harness.time.max(deadline.0);
                harness.apply(vec![Command::Continue]);
                harness.settle();
            }

            let running: Vec<_> = harness
                .running
                .iter()
                .map(|(f, start)| (*f, start.name.path.to_string()))
                .collect();
            for (fence, path) in &running {
                // Only `when: always()` runs after a cancel. Of nested finalizers, the outermost
                // decides.
                let is_finalizer =
                    path.split('.').find(|segment| segment.ends_with("()")) == Some("always()");
                assert!(
                    is_finalizer || is_first,
                    "seed {seed}: {path} started after the cancel"
                );
                assert!(
                    is_finalizer != harness.cancels.contains(fence),
                    "seed {seed}: {path}"
                );

                match rng.below(3) {
                    0 if !is_finalizer => harness.return_lease(*fence),
                    1 => harness.finish(*fence, TrialStatus::Failed(ExitReason::Code(1)), &[]),
                    _ => harness.finish(*fence, TrialStatus::Cancelled, &[]),
                }
            }
            is_first = false;
        }

        assert_eq!(
            harness.ended.get(&run),
            Some(&RunStatus::Cancelled),
            "seed {seed}"
        );
        assert_eq!(harness.state.next_deadline(), None, "seed {seed}");
    }
}
