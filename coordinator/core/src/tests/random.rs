//! Random pipelines, run in random order with injected faults, compared with the model.
#![allow(clippy::disallowed_methods, reason = "more seeds are asked for from outside")]

use std::collections::BTreeMap;

use dagmar_common::graph::{Given, Graph};
use dagmar_common::ids::{Fence, RunNo, SectionNo};
use dagmar_common::lease::{Ending, ExitReason};
use dagmar_common::output::OutputKind;
use dagmar_common::record;
use dagmar_common::record::{NodeRecord, RunStatus};
use dagmar_common::time::Span;
use dagmar_common::value::Value;

use super::builder::{Mode, Step, composite, graph, map, stub, task};
use super::model::{Model, Values};
use super::world::{World, snapshot};
use crate::State;
use crate::command::Command;

/// Number of seeds; `DAGMAR_TEST_SEEDS` asks for more.
#[allow(clippy::disallowed_methods, reason = "a test is a shell: it is told how long to run")]
pub fn seeds() -> u64 {
    std::env::var("DAGMAR_TEST_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(15)
}

pub struct Rng(pub u64);

impl Rng {
    pub fn of(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        Fence(self.0).hash() % bound
    }

    pub fn is(&mut self, percent: u64) -> bool {
        self.of(100) < percent
    }
}

/// A random section of chains whose heads may need earlier steps, with handlers and nested maps.
pub fn steps(rng: &mut Rng, depth: u32) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let chains = 1 + rng.of(4);
    for chain in 0..chains {
        let earlier: Vec<String> = steps.iter().map(|step| step.name.clone()).collect();
        let length = 1 + rng.of(4) as usize;
        let names: Vec<String> =
            (0..length).map(|position| format!("c{chain}s{position}")).collect();
        for (position, name) in names.iter().enumerate() {
            let mut step = one(rng, name, depth);
            let ahead = &names[position + 1..];
            if position == 0 && !earlier.is_empty() && rng.is(70) {
                let mut needs: Vec<&str> = earlier.iter().map(String::as_str).collect();
                needs.retain(|_| rng.is(40));
                step = step.needs(&needs);
            }
            let targets = ["success", "fail"];
            let end = targets[usize::from(rng.is(30))];
            match ahead.first() {
                Some(next) => step = step.next(next),
                None if rng.is(40) => step = step.next(end),
                None => {}
            }
            // A handler is a later step of the same chain, or a terminal.
            if rng.is(35) {
                step = match ahead.get(1 + rng.of(2) as usize) {
                    Some(handler) => step.fails(handler),
                    None => step.fails(end),
                };
            }
            steps.push(step);
        }
    }
    for step in &mut steps {
        if rng.is(10) {
            let conditions = ["off", "flag", "no", "absent", "out1"];
            *step = step.clone().when(conditions[rng.of(5) as usize]);
        }
    }
    for when in ["always()", "failure()"] {
        if rng.is(15) {
            let step = one(rng, when, depth).when(when);
            steps.push(if rng.is(20) { step.next("fail") } else { step });
        }
    }
    // If `next` and `on_failure` lead to one step, only `next` is kept.
    for step in &mut steps {
        if step.fails == step.next {
            step.fails = None;
        }
    }
    steps
}

fn one(rng: &mut Rng, name: &str, depth: u32) -> Step {
    match rng.of(10) {
        0 | 1 => stub(name),
        2 | 3 if depth < 2 => {
            let list = ["xs", "ys", "none", "absent", "out1"][rng.of(5) as usize];
            let step = map(name, list, &steps(rng, depth + 1));
            let step = if rng.is(30) { step.reduced() } else { step };
            if rng.is(30) { step.parallel(1 + rng.of(2) as u32) } else { step }
        }
        4 | 5 if depth < 2 => other(rng, name, depth),
        _ => {
            let mut step = task(name).attempts(1 + rng.of(3) as u32);
            if rng.is(30) {
                step = step.backoff(Span::from_secs(1 + rng.of(5)));
            }
            step.cpus(1_000 * (1 + rng.of(2) as u32))
        }
    }
}

/// A composite other than a map.
fn other(rng: &mut Rng, name: &str, depth: u32) -> Step {
    let one = steps(rng, depth + 1);
    let two = steps(rng, depth + 1);
    let parameter = ["word", "flag", "absent", "out2"][rng.of(4) as usize].to_owned();
    match rng.of(4) {
        0 => composite(name, Mode::Parallel, &[("left", &one), ("right", &two)]),
        1 => {
            let value = Given::Value { name: "given".into(), value: Value::infer("7") };
            let from = Given::Parameter { name: "out0".into(), from: parameter };
            let with = if rng.is(50) { vec![value] } else { vec![value, from] };
            composite(name, Mode::Nested { with }, &[("", &one)])
        }
        2 => {
            let last = if rng.is(50) { "default" } else { "true" };
            composite(name, Mode::Conditional { parameter }, &[("two", &one), (last, &two)])
        }
        _ => {
            let most = 1 + rng.of(3) as u32;
            composite(name, Mode::Loop { most, break_on: "out1".into() }, &[("", &one)])
        }
    }
}

/// The number of failing attempts of a path, and its outputs once one succeeds.
fn fate(seed: u64, path: &str) -> (u32, Vec<(String, String)>) {
    let mut rng =
        Rng(path.bytes().fold(seed << 20, |hash, byte| Fence(hash ^ u64::from(byte)).hash()));
    let failing = if rng.is(30) { rng.of(4) as u32 } else { 0 };
    let mut writes = BTreeMap::new();
    for _ in 0..rng.of(3) {
        let tilde = if rng.is(30) { "~" } else { "" };
        let name = rng.of(3);
        let value = match rng.of(10) {
            0..3 => format!("[{}, {}]", rng.of(9), rng.of(9)),
            3 | 4 => "true".to_owned(),
            _ => format!("\"a value of some length, by {path}\""),
        };
        writes.insert(format!("out{name}"), (tilde, value));
    }
    let writes = writes.into_iter().map(|(name, (tilde, value))| (format!("{tilde}{name}"), value));
    (failing, writes.collect())
}

pub const GIVEN: [(&str, &str); 6] = [
    ("no", "false"),
    ("xs", "[1, \"two\", {\"k\": 3}]"),
    ("ys", "[[1, 2], []]"),
    ("none", "[]"),
    ("word", "\"two\""),
    ("flag", "true"),
];

/// Calls `check` with the model's result for a whole run: success, outputs, and the model itself.
/// `is_retried`: the run was retried until nothing failed any more.
pub fn expected(
    graph: &Graph,
    seed: u64,
    is_retried: bool,
    check: impl FnOnce(bool, Values, Model<'_>),
) {
    let attempts: BTreeMap<String, u32> = attempts_by_name(graph);
    let fate = |path: &str| {
        let (failing, writes) = fate(seed, path);
        let step: String = path.split('.').filter(|part| part.parse::<u32>().is_err()).collect();
        let values = writes.into_iter().map(|(name, value)| {
            let is_list = !name.starts_with('~');
            (name.trim_start_matches('~').to_owned(), (value, is_list))
        });
        (is_retried || failing < attempts[&step], values.collect())
    };
    let mut model = Model { graph, fate: &fate, ends: BTreeMap::new(), seen: BTreeMap::new() };
    let sees = GIVEN.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    let (succeeds, wrote) = model.frame(SectionNo(0), &sees, &[]);
    check(succeeds, wrote, model);
}

/// The attempts of each task, by its path without indices and dots.
fn attempts_by_name(graph: &Graph) -> BTreeMap<String, u32> {
    let mut attempts = BTreeMap::new();
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        for node in section.nodes() {
            if let dagmar_common::graph::NodeKind::Task(task) = section.kind(node) {
                let path = graph.path(number, node, &[]);
                let name: String = path.split('.').filter(|part| *part != "*").collect();
                attempts.insert(name, graph.task(task).max_attempts);
            }
        }
    }
    attempts
}

/// Makes one random event happen: an outcome, a returned lease, a pause, or time passing.
pub fn random_event(world: &mut World, rng: &mut Rng, seed: u64) {
    let running: Vec<Fence> = world.running.keys().copied().collect();
    // The run is paused occasionally, and resumed once nothing is running.
    let is_paused = Fence(world.state.last_applied().0 ^ seed << 20).hash().is_multiple_of(40);
    if is_paused || running.is_empty() {
        world.pause(RunNo(1), (!running.is_empty()).then_some("anna"));
    }
    if running.is_empty() || rng.is(10) {
        if let Some(deadline) = world.state.next_deadline() {
            world.time = world.time.max(deadline.0);
        }
        world.apply(vec![Command::Continue]);
        return;
    }
    let fence = running[rng.of(running.len() as u64) as usize];
    if rng.is(8) {
        return world.return_lease(fence);
    }
    if rng.is(4) {
        return world.restart_worker(2 + rng.of(3) as u32);
    }
    let start = &world.running[&fence];
    let (failing, writes) = fate(seed, &start.name.path);
    if start.name.attempt <= failing {
        world.end(fence, Ending::Failed(ExitReason::Code(3)), &[("lost", "1")]);
    } else {
        let writes: Vec<_> = writes.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        world.end(fence, Ending::Succeeded, &writes);
    }
}

fn play(seed: u64) {
    let mut rng = Rng(seed << 32);
    let graph = graph(&steps(&mut rng, 0));
    let mut world = World::new(3);
    let run = world.submit(&graph, &GIVEN);
    while !world.ended.contains_key(&run) {
        random_event(&mut world, &mut rng, seed);
    }
    records(&world, run).iter().for_each(|record| check_parameters(&world, record, seed));
    expected(&graph, seed, false, |succeeds, wrote, model| {
        check(&world, run, seed, succeeds, wrote, &model);
    });
}

/// Every step of the run, with ranges of items expanded.
pub fn records(world: &World, run: RunNo) -> Vec<NodeRecord> {
    let mut records = Vec::new();
    for entry in world.state.node_records(run).expect("it is not archived") {
        let spread = record::spread::<()>(entry, &mut |entry| {
            if let record::RunLogEntry::Node(node) = entry {
                records.push(node);
            }
            Ok(())
        });
        assert_eq!(spread, Ok(()));
    }
    records
}

pub fn check(
    world: &World,
    run: RunNo,
    seed: u64,
    succeeds: bool,
    wrote: Values,
    model: &Model<'_>,
) {
    for (path, seen) in &world.seen {
        assert_eq!(Some(seen), model.seen.get(path), "seed {seed}: what {path} sees");
    }
    let status = if succeeds { RunStatus::Succeeded } else { RunStatus::Failed };
    assert_eq!(world.ended[&run], status, "seed {seed}");
    let mut found = BTreeMap::new();
    for record in records(world, run) {
        let outputs = record.outputs.iter().filter(|(name, _)| !OutputKind::of(name).is_log_only());
        let outputs = outputs.map(|(name, value)| (name.to_string(), value.spelled().to_owned()));
        let outputs: BTreeMap<_, _> = outputs.collect();
        found.insert(record.path.to_string(), (record.status, outputs));
    }
    let plain = |values: Values| -> BTreeMap<String, String> {
        values.into_iter().map(|(name, (value, _))| (name, value)).collect()
    };
    let ends: BTreeMap<_, _> = model
        .ends
        .iter()
        .map(|(path, (end, wrote))| (path.clone(), (*end, plain(wrote.clone()))))
        .collect();
    assert_eq!(found, ends, "seed {seed}");
    let record = world.state.run(run).expect("it is not archived").record();
    let at_end = record.parameters_at_end.iter();
    let at_end: BTreeMap<_, _> =
        at_end.map(|(name, value)| (name.to_string(), value.spelled().to_owned())).collect();
    let given = GIVEN.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    let expected: BTreeMap<_, _> = given.chain(plain(wrote)).collect();
    assert_eq!(at_end, expected, "seed {seed}");
    assert_eq!(record.counts.all(), found.len() as u64, "seed {seed}");
}

/// Checks that the record of each attempt holds what its process saw, except initial values and
/// items, which the labels of frames show.
fn check_parameters(world: &World, record: &NodeRecord, seed: u64) {
    let Some(seen) = world.seen.get(&*record.path) else { return };
    let is_elsewhere = |name: &str| {
        let initial = GIVEN.iter().any(|(given, _)| *given == name);
        initial || name == "x" || name == "i"
    };
    for attempt in &record.attempts {
        let reported: BTreeMap<&str, &str> =
            attempt.parameters.iter().map(|(name, value)| (&**name, value.spelled())).collect();
        for (name, value) in &reported {
            let saw = seen.get(*name).map(String::as_str);
            assert_eq!(saw, Some(*value), "seed {seed}: {name} at {}", record.path);
        }
        let missing =
            seen.keys().find(|name| !is_elsewhere(name) && !reported.contains_key(&***name));
        assert_eq!(missing, None, "seed {seed}: what {} saw and does not tell", record.path);
    }
}

#[test]
fn random_pipelines_end_as_the_model_says() {
    (0..seeds()).for_each(play);
}

/// Checks that the state and one restored from its snapshot give the same run log.
fn check_same_run_log(world: &mut World, run: RunNo, seed: u64) {
    let restored = State::restore(snapshot(&mut world.state)).expect("a snapshot can be restored");
    let reported = |state: &State| -> Vec<record::RunLogEntry> {
        state.node_records(run).expect("it is not archived").collect()
    };
    let (here, there) = (reported(&world.state), reported(&restored));
    for (here, there) in here.iter().zip(&there) {
        assert_eq!(here, there, "seed {seed}");
    }
    assert_eq!(here.len(), there.len(), "seed {seed}");
}

/// The run writes so much that later attempts hold only what no earlier one has written.
#[test]
fn a_restored_state_gives_the_same_run_log() {
    let long = format!("\"{}\"", "a long value ".repeat(500));
    for seed in 0..seeds() / 3 {
        let mut rng = Rng(seed << 32);
        let graph = graph(&steps(&mut rng, 0));
        let mut world = World::new(3);
        let run = world.submit(&graph, &GIVEN);
        while let Some((fence, start)) = world.running.first_key_value() {
            let (fence, path) = (*fence, start.name.path.to_string());
            let name = path.replace('.', "_");
            let (short, long_name) = (format!("short_{name}"), format!("long_{name}"));
            let writes = [("same", "7"), (&*short, "\"by me\""), (&*long_name, &*long)];
            match rng.of(6) {
                0 => world.end(fence, Ending::Failed(ExitReason::Code(3)), &[]),
                1 => world.lose(&path),
                _ => world.end(fence, Ending::Succeeded, &writes),
            }
            if rng.is(10) {
                check_same_run_log(&mut world, run, seed);
            }
            if world.running.is_empty()
                && let Some(deadline) = world.state.next_deadline()
            {
                world.time = world.time.max(deadline.0);
                world.apply(vec![Command::Continue]);
            }
        }
        check_same_run_log(&mut world, run, seed);
    }
}

#[test]
fn a_cancelled_run_ends_and_starts_nothing_more() {
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph = graph(&steps(&mut rng, 0));
        let mut world = World::new(2);
        let run = world.submit(&graph, &GIVEN);
        for _ in 0..rng.of(12) {
            if !world.ended.contains_key(&run) {
                random_event(&mut world, &mut rng, seed);
            }
        }
        if world.ended.contains_key(&run) {
            continue;
        }
        world.cancel(run);
        let mut is_first = true;
        while !world.ended.contains_key(&run) {
            // A closing step can have failed an attempt before the cancel, and wait for the next.
            if world.running.is_empty() {
                let deadline = world.state.next_deadline().expect("the run waits for something");
                world.time = world.time.max(deadline.0);
                world.apply(vec![Command::Continue]);
                world.settle();
            }
            let running: Vec<_> =
                world.running.iter().map(|(f, start)| (*f, start.name.path.to_string())).collect();
            for (fence, path) in &running {
                // Only `when: always()` runs after a cancel.
                let closes = path.contains("always()");
                assert!(closes || is_first, "seed {seed}: {path} started after the cancel");
                assert!(closes != world.cancels.contains(fence), "seed {seed}: {path}");
                match rng.of(3) {
                    0 if !closes => world.return_lease(*fence),
                    1 => world.end(*fence, Ending::Failed(ExitReason::Code(1)), &[]),
                    _ => world.end(*fence, Ending::Cancelled, &[]),
                }
            }
            is_first = false;
        }
        assert_eq!(world.ended.get(&run), Some(&RunStatus::Cancelled), "seed {seed}");
        assert_eq!(world.state.next_deadline(), None, "seed {seed}");
    }
}
