//! Maps with `stream`: worked examples, and random runs against the same graph without it.

use dagmar_run_log::NodeStatus;
use dagmar_run_log::retry::RetrySelection;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_support::size::quick_or_full;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{ItemFill, StepArgument};
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::{StepRequest, StepRequests, TrialStatus};
use dagmar_types::value::Value;

use super::builder::{Step, StepKind, graph, map, task};
use super::harness::{Harness, WORKER};
use super::random::{Rng, records};
use super::retry::retried_with;
use crate::command::Command;

const RUN: RunNo = RunNo(1);

/// A run whose step `p` is a generator. Every step returns a value that is named like itself.
struct StreamRun {
    harness: Harness,
    /// The number of requests that each attempt has sent.
    sent: SortedMap<Fence, u64>,
}

impl StreamRun {
    fn start(steps: &[Step]) -> Self {
        let mut harness = Harness::new(8);
        harness.submit(&graph(steps), &[]);
        StreamRun::of(harness)
    }

    fn of(harness: Harness) -> Self {
        let sent = SortedMap::new();
        StreamRun { harness, sent }
    }

    fn send(&mut self, requests: Vec<StepRequest>) {
        let fence = self.harness.fence("p");
        let sent = self.sent.entry(fence).or_default();
        let first = *sent;
        *sent += requests.len() as u64;
        let requests = StepRequests {
            fence,
            first,
            requests,
        };
        self.harness.apply(vec![Command::StepRequests {
            worker: WORKER,
            requests,
        }]);
    }

    fn yield_items(&mut self, items: &[u64]) {
        self.send(items.iter().copied().map(yield_request).collect());
        self.harness.settle();
    }

    fn end_list(&mut self, items: &[u64]) {
        self.send(vec![StepRequest::EndOfItems]);
        self.harness.succeed("p", &[("p", &format!("{items:?}"))]);
    }

    /// Lets the step of an item return that item.
    fn echo(&mut self, path: &str) {
        let item = self.harness.input(path, "x").unwrap();
        self.harness.succeed(path, &[(&path[..1], &item)]);
    }

    fn yield_limit(&self) -> u64 {
        let runs = &self.harness.state.runs;
        runs.get(runs.index_of(RUN).unwrap())
            .yield_limit(0)
            .unwrap_or(u64::MAX)
    }

    fn status(&self, path: &str) -> NodeStatus {
        self.harness.statuses[&(RUN, path.to_owned())]
    }

    fn confirm_cancels(&mut self) {
        for fence in std::mem::take(&mut self.harness.cancels) {
            if self.harness.running.contains_key(&fence) {
                self.harness.finish(fence, TrialStatus::Cancelled, &[]);
            }
        }
    }
}

pub fn yield_request(item: u64) -> StepRequest {
    StepRequest::Yield(Value::infer(&item.to_string()))
}

fn producer() -> Step {
    task("p").returns("p").attempts(3)
}

fn stream(name: &str, owner: &str) -> Step {
    let step = map(name, owner, &[task("s").returns(name)]).needs(&[owner]);
    with_stream(step, true)
}

pub fn with_stream(mut step: Step, is_stream: bool) -> Step {
    if let StepKind::Map { items, .. } = &mut step.kind {
        items.stream = is_stream;
    }
    step
}

#[test]
fn an_item_passes_through_a_chain_while_its_producer_runs() {
    let last = task("z").needs(&["b"]);
    let mut run = StreamRun::start(&[producer(), stream("a", "p"), stream("b", "a"), last]);
    run.yield_items(&[7, 8]);
    run.echo("a.1.s");
    run.echo("b.1.s");
    run.echo("a.0.s");
    run.echo("b.0.s");
    assert_eq!(run.harness.running_paths(), ["p"]);
    run.end_list(&[7, 8]);
    assert_eq!(run.harness.inputs["z"]["b"], "[7, 8]");
}

#[test]
fn a_later_stage_goes_before_the_backlog_of_an_earlier_one() {
    let mut run = StreamRun::start(&[producer(), stream("a", "p"), stream("b", "a")]);
    run.harness
        .change_ruleset(|ruleset| ruleset.prefetch_leases = 0);
    run.yield_items(&Vec::from_iter(0..20));
    run.echo("a.0.s");
    assert!(run.harness.running_paths().contains(&"b.0.s"));
}

#[test]
fn the_first_item_of_a_chain_does_not_queue_behind_prefetched_ones() {
    let chain = [
        producer(),
        stream("a", "p"),
        stream("b", "a"),
        stream("c", "b"),
    ];
    let mut run = StreamRun::start(&chain);
    run.yield_items(&Vec::from_iter(0..200));

    // A worker runs its leases in the order of their fences.
    let mut order = Vec::new();
    let mut most_leases = 0;
    while order.len() < 200 {
        let paths = run.harness.running_paths();
        most_leases = most_leases.max(paths.len());
        let items = paths.into_iter().filter(|path| *path != "p");
        let next = items
            .min_by_key(|path| run.harness.fence(path))
            .unwrap()
            .to_owned();
        run.echo(&next);
        order.push(next);
    }

    // The producer leaves 7 CPUs, which each stage fills once.
    assert!(order[..3 * 7].contains(&"c.0.s".to_owned()), "{order:?}");
    assert!(most_leases > 3 * 7, "prefetching resumes: {most_leases}");
}

#[test]
fn a_retried_producer_keeps_the_items_that_it_yields_again_and_drops_the_others() {
    let each = stream("a", "p").with_fail_fast();
    let mut run = StreamRun::start(&[producer(), each, task("z").needs(&["a"])]);
    run.yield_items(&[1, 2, 3, 4]);
    run.echo("a.0.s");
    run.echo("a.1.s");
    run.harness.fail("a.2.s");
    run.harness.fail("p");

    run.yield_items(&[2, 2, 1]);
    run.end_list(&[2, 2, 1]);
    run.confirm_cancels();
    assert_eq!(run.harness.running_paths(), ["a.4.s"]);
    run.echo("a.4.s");
    assert_eq!(run.harness.inputs["z"]["a"], "[2, 2, 1]");

    // These are `p`, `a`, its three items and `z`.
    let counts = run.harness.state.run(RUN).unwrap().counts();
    assert_eq!((counts.total(), counts.failed, counts.cancelled), (6, 0, 0));
}

#[test]
fn a_stream_fails_with_its_producer_and_a_retry_keeps_its_items() {
    let steps = [
        producer().attempts(1),
        stream("a", "p").allow_failures(None),
        stream("b", "a"),
        task("z").needs(&["b"]),
    ];
    let mut run = StreamRun::start(&steps);
    run.yield_items(&[1, 2]);
    run.echo("a.0.s");
    run.echo("b.0.s");
    run.harness.fail("p");
    run.confirm_cancels();
    assert_eq!([run.status("a"), run.status("b")], [NodeStatus::Failed; 2]);
    assert_eq!(&*records(&run.harness, RUN)[1].reason, "upstream failed: p");

    let retry = |run: &StreamRun| {
        let selection = RetrySelection::default();
        StreamRun::of(retried_with(&run.harness, &graph(&steps), &[], selection).unwrap())
    };
    // The items also outlive a generation in which the stream does not start.
    let mut run = retry(&run);
    run.harness.fail("p");
    let mut run = retry(&run);
    run.yield_items(&[3, 1]);
    run.end_list(&[3, 1]);
    assert_eq!(run.harness.running_paths(), ["a.1.s"]);
    run.echo("a.1.s");
    run.echo("b.1.s");
    assert_eq!(run.harness.inputs["z"]["b"], "[3, 1]");
}

#[test]
fn fill_takes_the_place_of_a_failed_item_at_once() {
    let mut filled = stream("b", "a").batch(2);
    if let StepKind::Map { items, .. } = &mut filled.kind {
        items.fill = Some(ItemFill {
            failures: "failed".into(),
            value: StepArgument::Value {
                name: "fill".into(),
                value: Value::infer("0"),
            },
        });
    }
    let first = stream("a", "p").allow_failures(None);
    let mut run = StreamRun::start(&[producer(), first, filled, task("z").needs(&["b"])]);
    run.yield_items(&[7, 8, 9]);
    run.echo("a.1.s");
    run.harness.fail("a.0.s");
    run.echo("b.0.s");
    run.harness.fail("a.2.s");
    run.end_list(&[7, 8, 9]);
    run.echo("b.1.s");
    assert_eq!(run.harness.inputs["z"]["b"], "[[0, 8], [0]]");
}

#[test]
fn the_longest_backlog_of_a_chain_slows_the_producer() {
    let slow = stream("b", "a").max_parallel(1);
    let mut run = StreamRun::start(&[producer(), stream("a", "p"), slow]);
    let window = run.yield_limit();
    run.yield_items(&[1, 2, 3]);
    assert_eq!(run.yield_limit(), window + 3);
    for path in ["a.0.s", "a.1.s", "a.2.s"] {
        run.echo(path);
    }
    assert_eq!(run.yield_limit(), window + 1);
    run.echo("b.0.s");
    assert_eq!(run.yield_limit(), window + 2);
}

#[test]
fn a_stream_that_waits_for_another_step_does_not_slow_its_producer() {
    let each = stream("a", "p").needs(&["p", "o"]);
    let mut run = StreamRun::start(&[producer(), task("o"), each]);
    run.yield_items(&[1]);
    assert_eq!(run.yield_limit(), u64::MAX);
    run.harness.succeed("o", &[("o", "5")]);
    assert_eq!(run.harness.inputs["a.0.s"]["o"], "5");
    assert!(run.yield_limit() < u64::MAX);
}

#[test]
fn an_undeclared_output_that_the_items_have_missed_fails_the_stream() {
    let mut run = StreamRun::start(&[producer(), stream("a", "p")]);
    run.yield_items(&[1]);
    run.echo("a.0.s");
    run.harness.succeed("p", &[("p", "[1]"), ("rate", "2")]);
    assert_eq!(run.harness.run_result(RUN), "run ✗");
    let reason = &records(&run.harness, RUN)[1].reason;
    assert!(reason.starts_with("`s` could not see `rate`"), "{reason}");
}

/// A tree of maps below `p`. The step `o` decides their conditions, and `z` sees all results.
fn random_pipeline(rng: &mut Rng) -> Vec<Step> {
    let mut steps = vec![producer(), task("o")];
    if rng.chance(20) {
        steps[0] = producer().on_failure("h");
        steps.push(task("h"));
    }

    let mut owners = vec!["p"];
    let names = &["a", "b", "c", "d"][..=rng.below(4) as usize];
    for name in names {
        let owner = owners[rng.below(owners.len() as u64) as usize];
        let mut step = with_stream(stream(name, owner), rng.chance(85));
        if rng.chance(30) {
            step = step.needs(&[owner, "o"]);
            step.when = rng.chance(50).then(|| "o".to_owned());
        }
        if rng.chance(30) {
            step = step.batch(2);
        }
        if rng.chance(70) {
            step = step.allow_failures(rng.chance(30).then_some(1));
        }
        if rng.chance(30) {
            step = step.max_parallel(1);
        }
        if rng.chance(30) {
            step = step.with_fail_fast();
        }
        if rng.chance(15) {
            step = step.with_reducer();
        } else {
            owners.push(name);
        }
        steps.push(step);
    }
    steps.push(task("z").needs(names));
    steps
}

/// A run in which the results of steps depend only on their inputs, and all timing is random.
struct RandomRun {
    run: StreamRun,
    seed: u64,
    /// The list of each attempt of the producer. Only the last one can succeed.
    lists: Vec<Vec<u64>>,
}

impl RandomRun {
    fn finish(steps: &[Step], seed: u64, is_cancelled: bool) -> Harness {
        let mut rng = Rng(seed << 20);
        let mut ruleset = Ruleset::current();
        if rng.chance(50) {
            ruleset.turn_units = 3;
            ruleset.entry_units = 3;
            ruleset.run_open_steps = 2;
        }
        let mut harness = Harness::with_ruleset(16, ruleset);
        let mut pipeline = graph(steps);
        if rng.chance(20) {
            pipeline.fail_fast.push(dagmar_types::ids::SectionNo(0));
        }
        harness.submit(&pipeline, &[]);

        let lists = (0..=rng.below(3))
            .map(|_| (0..rng.below(7)).map(|_| rng.below(6)).collect())
            .collect();
        let mut random = RandomRun {
            run: StreamRun::of(harness),
            seed,
            lists,
        };
        while !random.run.harness.ended.contains_key(&RUN) {
            if is_cancelled && rng.chance(10) {
                random.run.harness.cancel(RUN);
            } else {
                random.step(&mut rng);
            }
        }
        random.run.harness
    }

    fn step(&mut self, rng: &mut Rng) {
        let harness = &mut self.run.harness;
        let running: Vec<Fence> = harness.running.keys().copied().collect();
        assert!(
            !running.is_empty(),
            "seed {}: {}",
            self.seed,
            harness.status_line(RUN)
        );
        let fence = running[rng.below(running.len() as u64) as usize];
        let path = harness.running[&fence].name.path.to_string();
        if harness.cancels.contains(&fence) && rng.chance(70) {
            return harness.finish(fence, TrialStatus::Cancelled, &[]);
        }

        let name = &path[..1];
        match name {
            "p" => self.step_producer(fence, rng),
            "o" => harness.succeed("o", &[("o", &(!self.seed.is_multiple_of(7)).to_string())]),
            "h" | "z" => harness.succeed(name, &[]),
            _ => {
                // A reducer has no item, but the list of the results.
                let input = harness
                    .input(&path, "x")
                    .or_else(|| harness.input(&path, name));
                let bytes = format!("{name}{}", input.unwrap()).into_bytes().into_iter();
                let hash = bytes.fold(self.seed, |hash, byte| Fence(hash ^ u64::from(byte)).hash());
                match hash % 12 {
                    0 => harness.fail(&path),
                    1 => harness.succeed(&path, &[]),
                    result => harness.succeed(&path, &[(name, &result.to_string())]),
                }
            }
        }
    }

    fn step_producer(&mut self, fence: Fence, rng: &mut Rng) {
        let start = &self.run.harness.running[&fence];
        let attempt = (start.name.attempt as usize).min(self.lists.len());
        let list = &self.lists[attempt - 1];
        let yielded = self.run.sent.get(&fence).copied().unwrap_or(0) as usize;
        // An attempt that stops yielding stands for a cache hit.
        let is_yielding = start.added_work.is_some() && rng.chance(95);

        if is_yielding && yielded < list.len() {
            self.run.send(vec![yield_request(list[yielded])]);
            if rng.chance(70) {
                self.run.harness.settle();
            }
        } else if attempt < self.lists.len() || self.seed.is_multiple_of(11) {
            self.run.harness.fail("p");
        } else if is_yielding {
            self.run.end_list(list);
        } else {
            self.run
                .harness
                .succeed("p", &[("p", &format!("{list:?}"))]);
        }
    }
}

#[test]
fn random_streams_give_the_results_of_ordinary_maps() {
    for seed in 0..quick_or_full(20, 200) {
        let steps = random_pipeline(&mut Rng(seed << 32));
        let plain: Vec<Step> = steps
            .iter()
            .map(|step| with_stream(step.clone(), false))
            .collect();
        let streamed = RandomRun::finish(&steps, seed, false);
        let expected = RandomRun::finish(&plain, seed, false);
        assert_eq!(
            streamed.run_result(RUN),
            expected.run_result(RUN),
            "seed {seed}"
        );
        assert_eq!(
            streamed.inputs.get("z"),
            expected.inputs.get("z"),
            "seed {seed}"
        );
    }
}

#[test]
fn random_streams_end_when_their_run_is_cancelled() {
    for seed in 0..quick_or_full(10, 60) {
        let harness = RandomRun::finish(&random_pipeline(&mut Rng(seed << 32)), seed, true);
        assert!(harness.running.is_empty(), "seed {seed}");
    }
}
