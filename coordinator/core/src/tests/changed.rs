//! Changed pipelines that reuse results of an earlier run.

use dagmar_common::graph::{Function, Graph, TaskCommand};
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::output::OutputKind;
use dagmar_common::record::NodeStatus;

use super::builder::{Kind, Step, graph as draw, map, stub, task, try_graph};
use super::random::{self, GIVEN, Rng, records, seeds};
use super::world::World;
use crate::command::{Command as Order, Import, Payload};
use crate::effect::Reply;
use crate::retry::{Changes, ExternalChanges, Plan, Planner, Written};

/// Plans a run of the changed graph after the first run of a world.
fn plan(world: &World, graph: &Graph, changed: &Graph) -> Plan {
    let run_log = || world.state.node_records(RunNo(1)).expect("the run is not archived");
    let written = || {
        let mut written = Written::default();
        records(world, RunNo(1)).iter().for_each(|node| written.push(node));
        written
    };
    let surroundings = ExternalChanges {
        given: Default::default(),
        reads_list: &|_, _| true,
        files: &|_, _| Vec::new(),
        has_stand_ins: true,
        written: &written,
    };
    let changes = Changes::between(graph, changed, &surroundings);
    let mut planner = Planner::reusing(changed, RunId::new("run-1"), changes);
    run_log().for_each(|entry| planner.push(&entry));
    let mut plan = planner.finish().expect("a new run can run everything");
    run_log().for_each(|entry| plan.push(entry).expect("a record can be encoded"));
    plan
}

/// A new run of the changed graph, in a world of its own.
fn begin(plan: &Plan, changed: &Graph) -> World {
    let mut next = World::new(3);
    next.expect_run(changed);
    let import = Import {
        submit: next.submission("run-2", changed, &GIVEN),
        generation: 0,
        steps: Payload::Inline(plan.steps()),
    };
    let replies = next.apply(vec![Order::Import(Box::new(import))]);
    assert_eq!(replies, [Reply::Submitted { run: RunId::new("run-2"), number: RunNo(1) }]);
    next.settle();
    next
}

/// Gives the tasks of this name another command.
fn change_command(graph: &mut Graph, name: &str) {
    for task in &mut graph.tasks {
        if let Function::Process(TaskCommand::Words(words)) = &mut task.function
            && words[0] == name
        {
            words.push("changed".to_owned());
        }
    }
}

#[test]
fn steps_downstream_of_a_change_rerun_with_a_reason() {
    let steps = |extra: &[Step]| {
        let mut steps = vec![
            task("load"),
            task("clean").needs(&["load"]),
            map("each", "xs", &[task("ask"), task("keep")]).needs(&["load"]),
            task("tell").needs(&["each"]),
            task("other"),
        ];
        steps.extend(extra.iter().cloned());
        steps
    };
    let graph = draw(&steps(&[]));
    let mut world = World::new(9);
    world.submit(&graph, &GIVEN);
    world.play(&["clean", "each.1.keep"], &[]);
    let mut changed = draw(&steps(&[task("more")]));
    change_command(&mut changed, "ask");
    let plan = plan(&world, &graph, &changed);
    let reported = plan.tasks().map(|step| {
        let (path, kept, again) = (step.path, step.kept, step.rerun);
        format!("{path} {kept}/{again} {}", step.reasons.join(", "))
    });
    assert_eq!(
        reported.collect::<Vec<_>>(),
        [
            "load 1/0 ",
            "clean 0/1 it failed",
            "each.*.ask 0/3 command",
            "each.*.keep 2/1 it failed",
            "tell 0/1 it comes after each",
            "other 1/0 ",
            "more 0/0 it is new",
        ]
    );
    let mut next = begin(&plan, &changed);
    next.play(&[], &[]);
    let ran: Vec<&str> = next.seen.keys().map(String::as_str).collect();
    assert_eq!(
        ran,
        ["clean", "each.0.ask", "each.1.ask", "each.1.keep", "each.2.ask", "more", "tell"]
    );
}

#[test]
fn a_stub_stands_for_the_step_of_the_earlier_run() {
    let graph = draw(&[task("load").next("tell"), task("tell")]);
    let mut world = World::new(2);
    world.submit(&graph, &GIVEN);
    world.play(&["tell"], &[("load", "rows", "3")]);
    let changed = draw(&[stub("load").next("tell"), task("tell")]);
    let mut next = begin(&plan(&world, &graph, &changed), &changed);
    assert_eq!(next.sees("tell", "rows").as_deref(), Some("3"));
    next.play(&[], &[]);
    assert!(next.ended.contains_key(&RunNo(1)));
}

#[test]
fn reordered_writers_of_one_value_rerun() {
    let graph = draw(&[task("a"), task("b"), task("tell").needs(&["a", "b"]), task("other")]);
    let mut world = World::new(9);
    world.submit(&graph, &GIVEN);
    world.play(&[], &[("a", "y", "1"), ("b", "y", "2")]);
    assert_eq!(world.seen["tell"]["y"], "2");
    let changed = draw(&[task("b"), task("a"), task("other"), task("tell").needs(&["a", "b"])]);
    let mut next = begin(&plan(&world, &graph, &changed), &changed);
    next.play(&[], &[("a", "y", "1"), ("b", "y", "2")]);
    assert_eq!(next.seen["tell"]["y"], "1");
    assert!(!next.seen.contains_key("other"), "it keeps its result");
}

/// One random change: a removed step, or another condition, order or command.
fn change(rng: &mut Rng, steps: &mut Vec<Step>) {
    let position = rng.of(steps.len() as u64) as usize;
    let inside = match &mut steps[position].kind {
        Kind::Map { body, .. } => Some(body),
        Kind::Composite { branches, .. } => branches.first_mut().map(|(_, steps)| steps),
        _ => None,
    };
    if let Some(inside) = inside.filter(|steps| !steps.is_empty() && rng.is(50)) {
        return change(rng, inside);
    }
    match rng.of(4) {
        0 if steps.len() > 1 => {
            let gone = steps.remove(position).name;
            for step in steps {
                let is_gone = |name: &String| *name == gone;
                step.next = step.next.take().filter(|name| !is_gone(name));
                step.fails = step.fails.take().filter(|name| !is_gone(name));
                step.needs.iter_mut().for_each(|needs| needs.retain(|name| !is_gone(name)));
            }
        }
        1 if steps[position].closing().is_none() => {
            let when = ["off", "flag", "no"][rng.of(3) as usize];
            steps[position].when = Some(when.to_owned());
        }
        2 => {
            let other = rng.of(steps.len() as u64) as usize;
            steps.swap(position, other);
        }
        _ => {}
    }
}

#[test]
fn a_changed_run_ends_like_a_fresh_one() {
    let run = RunNo(1);
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let mut steps = random::steps(&mut rng, 0);
        let graph = draw(&steps);
        let mut world = World::new(3);
        world.submit(&graph, &GIVEN);
        while !world.ended.contains_key(&run) {
            random::random_event(&mut world, &mut rng, seed);
        }
        change(&mut rng, &mut steps);
        let Ok(mut changed) = try_graph(&steps) else { continue };
        if rng.is(30) {
            let name = &steps[rng.of(steps.len() as u64) as usize].name;
            change_command(&mut changed, name);
        }
        let mut next = begin(&plan(&world, &graph, &changed), &changed);
        while !next.ended.contains_key(&run) {
            random::random_event(&mut next, &mut rng, seed);
        }
        random::expected(&changed, seed, false, |succeeds, wrote, model| {
            for record in records(&next, run) {
                let is_taken =
                    record.outputs.iter().any(|(name, _)| OutputKind::CacheStatus.matches(name));
                if is_taken && record.status == NodeStatus::Succeeded {
                    let path = &*record.path;
                    let sees = [world.seen.get(path), model.seen.get(path)];
                    assert_eq!(sees[0], sees[1], "seed {seed}: what {path} sees");
                }
            }
            random::check(&next, run, seed, succeeds, wrote, &model);
        });
    }
}
