//! Changed pipelines that reuse results of an earlier run.

use std::sync::Arc;

use dagmar_interpreter::retry::{
    ExternalChanges, GraphChanges, OutputNames, PlanReason, RetryPlan, RetryPlanner,
};
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{NodeStatus, RunLogEntry};
use dagmar_scheduler::command::ImportRun;
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Function, Graph, ProcessReuse, TaskCommand};
use dagmar_types::ids::{Digest, RunId, RunNo};
use dagmar_types::inputs::StepInput;
use dagmar_types::lease::Reuse;

use super::builder::{Step, StepKind, graph, map, stub, task, try_graph, with_residents};
use super::harness::Harness;
use super::random::{self, PARAMETERS, Rng, records, seeds};
use crate::command::Command;

/// Plans a run of the changed graph after the first run of a harness.
fn plan(harness: &Harness, graph: &Graph, changed: &Graph) -> RetryPlan {
    let changes = compare(harness, [graph, changed], &[]);
    finish(
        harness,
        RetryPlanner::reusing(changed, RunId::new("run-1"), changes),
    )
}

/// `edited` are the paths of the steps whose inputs have changed.
fn compare(harness: &Harness, [graph, changed]: [&Graph; 2], edited: &[&str]) -> GraphChanges {
    let reasons = vec![PlanReason::changed(StepInput::source(
        "a.py".as_ref(),
        Some("f"),
    ))];
    let changed_inputs = edited
        .iter()
        .map(|path| ((*path).into(), reasons.clone()))
        .collect();
    let output_names = || {
        let mut output_names = OutputNames::default();
        for node in records(harness, RunNo(1)).iter() {
            output_names.push(node);
        }
        output_names
    };

    let external = ExternalChanges {
        parameters: Default::default(),
        item_edit: &|_| None,
        used_values: &SortedMap::new(),
        changed_inputs: &changed_inputs,
        has_stand_ins: true,
        output_names: &output_names,
    };
    GraphChanges::between(graph, changed, &external)
}

fn finish(harness: &Harness, mut planner: RetryPlanner<'_>) -> RetryPlan {
    let run_log = || {
        harness
            .state
            .node_records(RunNo(1))
            .expect("the run is not archived")
    };

    for entry in run_log() {
        planner.push(&entry);
    }
    let mut plan = planner.finish().expect("there is a plan");
    for entry in run_log() {
        plan.push(entry).expect("a record can be encoded");
    }
    plan
}

/// A new run of the changed graph, in its own harness.
fn start_run(plan: &RetryPlan, changed: &Graph) -> Harness {
    let mut next = Harness::new(3);
    next.expect_run(changed);
    let import = ImportRun {
        submit: next.submission("run-2", changed, &PARAMETERS),
        generation: 0,
        steps: Payload::Inline(plan.encode_steps()),
    };
    let replies = next.apply(vec![Command::Import(Box::new(import))]);
    assert_eq!(
        replies,
        [Reply::Submitted {
            run: RunId::new("run-2"),
            number: RunNo(1)
        }]
    );

    next.settle();
    next
}

/// Gives the tasks of this name another command.
fn change_command(graph: &mut Graph, name: &str) {
    for task in &mut graph.tasks {
        if let Function::Process(TaskCommand::Argv(words)) = &mut task.function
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
            task("show").needs(&["each"]),
            task("other"),
        ];
        steps.extend(extra.iter().cloned());
        steps
    };

    let original = graph(&steps(&[]));
    let mut harness = Harness::new(9);
    harness.submit(&original, &PARAMETERS);
    harness.run_to_end(&["clean", "each.1.keep"], &[]);
    let mut changed = graph(&steps(&[task("more")]));
    change_command(&mut changed, "ask");
    let plan = plan(&harness, &original, &changed);
    let reported = plan.tasks().map(|step| {
        let path = step.path;
        let kept = step.reused;
        let rerun = step.rerun;
        format!("{path} {kept}/{rerun} {}", PlanReason::join(&step.reasons))
    });
    assert_eq!(
        reported.collect::<Vec<_>>(),
        [
            "load 1/0 ",
            "clean 0/1 failed before",
            "each.*.ask 0/3 command changed",
            "each.*.keep 2/1 failed before",
            "show 0/1 depends on each",
            "other 1/0 ",
            "more 0/0 new step",
        ]
    );

    let mut next = start_run(&plan, &changed);
    next.run_to_end(&[], &[]);
    let ran: Vec<&str> = next.inputs.keys().map(String::as_str).collect();
    assert_eq!(
        ran,
        [
            "clean",
            "each.0.ask",
            "each.1.ask",
            "each.1.keep",
            "each.2.ask",
            "more",
            "show"
        ]
    );
}

#[test]
fn a_step_keeps_its_result_if_only_reuse_has_changed() {
    let original = with_residents(graph(&[task("f")]));
    let mut harness = Harness::new(1);
    harness.submit(&original, &[]);
    harness.run_to_end(&[], &[]);
    let mut changed = original.clone();
    let Function::Process(TaskCommand::Python(function)) = &mut changed.tasks[0].function else {
        panic!()
    };
    function.reuse = ProcessReuse::Never;
    assert_eq!(plan(&harness, &original, &changed).reused_count(), 1);
}

#[test]
fn a_step_reruns_under_another_executor() {
    let original = graph(&[task("f")]);
    let mut harness = Harness::new(1);
    harness.submit(&original, &[]);
    harness.run_to_end(&[], &[]);

    let mut changed = original.clone();
    changed.tasks[0].environment.executor = "exec:sandbox".parse().ok();
    let plan = plan(&harness, &original, &changed);
    let step = plan.tasks().next().unwrap();
    assert_eq!((step.reused, step.rerun), (0, 1));
    assert_eq!(PlanReason::join(&step.reasons), "executor changed");
}

#[test]
fn a_changed_input_of_one_item_reruns_that_item_and_what_follows() {
    let body = [task("ask"), task("keep").needs(&["ask"]), task("beside")];
    let graph = graph(&[
        map("each", "xs", &body),
        task("show").needs(&["each"]),
        task("other"),
    ]);
    let mut harness = Harness::new(9);
    harness.submit(&graph, &PARAMETERS);
    harness.run_to_end(&[], &[]);
    let changes = compare(&harness, [&graph, &graph], &["each.1.ask"]);
    let plan = finish(
        &harness,
        RetryPlanner::reusing(&graph, RunId::new("run-1"), changes),
    );
    let ask = plan.tasks().find(|task| task.path == "each.*.ask").unwrap();
    assert_eq!((ask.reused, ask.rerun), (2, 1));
    assert_eq!(
        PlanReason::join(&ask.reasons),
        "source of f in a.py changed"
    );

    let mut next = start_run(&plan, &graph);
    next.run_to_end(&[], &[]);
    let ran: Vec<&str> = next.inputs.keys().map(String::as_str).collect();
    assert_eq!(ran, ["each.1.ask", "each.1.keep", "show"]);
}

#[test]
fn a_new_run_offers_its_trace_only_to_a_step_that_has_not_changed_itself() {
    let graph = graph(&[
        task("load"),
        task("fit").needs(&["load"]),
        task("plot").needs(&["load"]),
    ]);
    let mut harness = Harness::new(9);
    harness.submit(&graph, &PARAMETERS);
    harness.run_to_end(&[], &[]);
    let trace = Digest::of(b"trace");
    let mut steps = records(&harness, RunNo(1));
    for step in &mut steps {
        step.metadata.trace = Some(trace);
    }

    let changes = compare(&harness, [&graph, &graph], &["load", "plot"]);
    let mut planner = RetryPlanner::reusing(&graph, RunId::new("run-1"), changes);
    for step in &steps {
        planner.push(&RunLogEntry::Node(step.clone()));
    }
    let mut plan = planner.finish().unwrap();
    for step in steps {
        plan.push(RunLogEntry::Node(step)).unwrap();
    }

    let mut next = start_run(&plan, &graph);
    next.settle();
    next.succeed("load", &[]);
    let reuse = ["fit", "plot"].map(|step| next.running[&next.fence(step)].reuse);
    assert_eq!(reuse, [Reuse::ResultWithTrace(trace), Reuse::Cache]);
}

#[test]
fn a_refusal_also_names_the_edited_and_the_failed_steps() {
    let graph = graph(&[
        task("order"),
        task("pay").needs(&["order"]).non_idempotent(),
        task("mail").non_idempotent(),
        task("flaky"),
        task("other"),
    ]);
    let mut harness = Harness::new(9);
    harness.submit(&graph, &PARAMETERS);
    harness.run_to_end(&["flaky"], &[]);
    let changes = compare(&harness, [&graph, &graph], &["order", "pay", "mail"]);
    let planner = RetryPlanner::with_changes(&graph, RetrySelection::Failed, changes);
    let plan = finish(&harness, planner);
    let advice = &plan.outdated_step().unwrap().advice;
    assert_eq!(advice.steps, ["mail", "flaky", "order", "pay"]);
    assert_eq!(advice.repeated, ["mail", "pay"].map(Arc::<str>::from));
}

#[test]
fn a_non_idempotent_step_is_outdated_by_its_own_changes_and_by_those_before_it() {
    let graph = graph(&[
        task("order"),
        task("pay").needs(&["order"]).non_idempotent(),
        task("other"),
        task("mail").non_idempotent().when("always()"),
    ]);
    let mut harness = Harness::new(9);
    harness.submit(&graph, &PARAMETERS);
    harness.run_to_end(&[], &[]);
    let outdated = |edited: &str, selected: &[&str]| {
        let selection = RetrySelection::new(
            selected.iter().map(|step| step.to_string()).collect(),
            false,
        );
        let changes = compare(&harness, [&graph, &graph], &[edited]);
        let plan = finish(
            &harness,
            RetryPlanner::with_changes(&graph, selection, changes),
        );
        plan.outdated_step()
            .map(|step| format!("{}: {}", step.path, PlanReason::join(&step.reasons)))
    };

    assert_eq!(outdated("other", &[]), None);
    assert_eq!(
        outdated("order", &[]).as_deref(),
        Some("pay: depends on order")
    );
    assert_eq!(
        outdated("mail", &[]).as_deref(),
        Some("mail: source of f in a.py changed")
    );
    assert_eq!(outdated("pay", &["pay"]), None);

    let selected = outdated("other", &["order"]);
    assert_eq!(
        selected.as_deref(),
        Some("pay: depends on a step that runs again")
    );
}

#[test]
fn a_stub_reuses_the_result_of_the_step_it_replaces() {
    let original = graph(&[task("load").next("show"), task("show")]);
    let mut harness = Harness::new(2);
    harness.submit(&original, &PARAMETERS);
    harness.run_to_end(&["show"], &[("load", "rows", "3")]);
    let changed = graph(&[stub("load").next("show"), task("show")]);
    let mut next = start_run(&plan(&harness, &original, &changed), &changed);
    assert_eq!(next.input("show", "rows").as_deref(), Some("3"));
    next.run_to_end(&[], &[]);
    assert!(next.ended.contains_key(&RunNo(1)));
}

#[test]
fn reordered_writers_of_one_value_rerun() {
    let original = graph(&[
        task("a"),
        task("b"),
        task("show").needs(&["a", "b"]),
        task("other"),
    ]);
    let mut harness = Harness::new(9);
    harness.submit(&original, &PARAMETERS);
    harness.run_to_end(&[], &[("a", "y", "1"), ("b", "y", "2")]);
    assert_eq!(harness.inputs["show"]["y"], "2");

    let changed = graph(&[
        task("b"),
        task("a"),
        task("other"),
        task("show").needs(&["a", "b"]),
    ]);
    let mut next = start_run(&plan(&harness, &original, &changed), &changed);
    next.run_to_end(&[], &[("a", "y", "1"), ("b", "y", "2")]);
    assert_eq!(next.inputs["show"]["y"], "1");
    assert!(!next.inputs.contains_key("other"), "it keeps its result");
}

/// One random change: a removed step, or another condition, order or command.
fn mutate(rng: &mut Rng, steps: &mut Vec<Step>) {
    let position = rng.below(steps.len() as u64) as usize;
    let nested = match &mut steps[position].kind {
        StepKind::Map { body, .. } => Some(body),
        StepKind::Composite { branches, .. } => branches.first_mut().map(|(_, steps)| steps),
        _ => None,
    };

    if let Some(nested) = nested.filter(|steps| !steps.is_empty() && rng.chance(50)) {
        return mutate(rng, nested);
    }
    match rng.below(4) {
        0 if steps.len() > 1 => {
            let removed = steps.remove(position).name;
            for step in steps {
                let is_removed = |name: &String| *name == removed;
                step.next = step.next.take().filter(|name| !is_removed(name));
                step.on_failure = step.on_failure.take().filter(|name| !is_removed(name));
                if step.referenced_step() == Some(removed.as_str()) {
                    step.when = None;
                }
                for needs in step.needs.iter_mut() {
                    needs.retain(|name| !is_removed(name));
                }
            }
        }
        1 if steps[position].finalizer().is_none() => {
            let when = ["off", "flag", "no"][rng.below(3) as usize];
            steps[position].when = Some(when.to_owned());
        }
        2 => {
            let other = rng.below(steps.len() as u64) as usize;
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
        let mut steps = random::random_steps(&mut rng, 0);
        let original = graph(&steps);
        let mut harness = Harness::new(3);
        harness.submit(&original, &PARAMETERS);
        while !harness.ended.contains_key(&run) {
            random::random_event(&mut harness, &mut rng, seed);
        }

        mutate(&mut rng, &mut steps);
        let Ok(mut changed) = try_graph(&steps) else {
            continue;
        };
        if rng.chance(30) {
            let name = &steps[rng.below(steps.len() as u64) as usize].name;
            change_command(&mut changed, name);
        }

        let mut next = start_run(&plan(&harness, &original, &changed), &changed);
        while !next.ended.contains_key(&run) {
            random::random_event(&mut next, &mut rng, seed);
        }
        random::with_model_result(&changed, seed, false, |succeeds, outputs, model| {
            for record in records(&next, run) {
                let is_cache_hit = record.metadata.is_cache_hit();
                if is_cache_hit && record.status == NodeStatus::Succeeded {
                    let path = &*record.path;
                    let visible = [harness.inputs.get(path), model.inputs.get(path)];
                    assert_eq!(visible[0], visible[1], "seed {seed}: what {path} sees");
                }
            }
            random::check_against_model(&next, run, seed, succeeds, outputs, &model);
        });
    }
}
