//! Results of an earlier run for a changed pipeline: `--use-cached`, `--dry-run` and `retry`.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const STEPS: &str = "
steps:
  load:
    trace: true
    command: 'sort raw.txt > sorted.txt; echo lines=$(wc -l < sorted.txt) >> $DAGMAR_OUTPUT'
    catalog: {put: [sorted.txt]}
  each:
    type: map
    iterate_on: cities
    iterate_as: city
    branch: {steps: {ask: {command: 'echo $city; [ -d \"$city\" ]'}}}
  tell: {needs: [load], command: 'echo $lines'}
parameters: {cities: [Oslo, Bergen]}
";

/// The steps that a dry run lists, each with the first word of its verdict.
fn plan(project: &TestProject, flags: &[&str]) -> String {
    let output = project.dagmar(&[&["run", "--dry-run", "--use-cached", "r1"][..], flags].concat());
    assert_eq!(output.code, Some(0), "{}", output.err);
    let lines = output.out.lines().filter_map(|line| {
        let (step, verdict) = line.split_once("  ")?;
        Some(format!("{step}: {}", verdict.trim()))
    });
    lines.collect::<Vec<_>>().join("; ")
}

#[test]
fn only_changed_steps_run_again() {
    let project = TestProject::with(STEPS);
    project.write("raw.txt", "b\na\n");
    std::fs::create_dir(project.path("Oslo")).expect("it is new");
    assert_eq!(project.dagmar(&["run", "--run-id", "r1"]).code, Some(1));

    std::fs::create_dir(project.path("Bergen")).expect("it is new");
    let same = "load: keeps its result; each[*].ask: keeps 1 result, runs for 1 item: failed before; \
                tell: keeps its result";
    assert_eq!(plan(&project, &[]), same);

    project.remove("sorted.txt");
    let second = project.dagmar(&["run", "--run-id", "r2", "--use-cached", "r1"]);
    assert_eq!(second.code, Some(0), "{}", second.err);
    assert!(
        second.err.contains("r2  reusing 3 results from r1"),
        "{}",
        second.err
    );
    assert_eq!(project.read("sorted.txt"), "a\nb\n", "its file is restored");
    assert_eq!(
        project.dagmar(&["logs", "r2"]).out,
        "each[1].ask | Bergen\n"
    );

    let why = project.dagmar(&["why", "--cache", "r2/load"]).out;
    assert_eq!(why, "r2/load  cache hit: reused the result of r1/load\n");
    assert_eq!(
        project.run_log("r2").expect("a run log")["original_run_id"],
        "r1"
    );
    assert_eq!(
        project.run_log("r2").expect("a run log")["use_cached"],
        true
    );

    project.write(
        "pipeline.yaml",
        &STEPS.replace("echo $lines", "echo there are $lines"),
    );
    assert!(plan(&project, &[]).ends_with("tell: runs: command changed"));

    let third = project.dagmar(&["run", "--run-id", "r3", "--use-cached", "r2"]);
    assert_eq!(third.code, Some(0), "{}", third.err);
    assert_eq!(project.dagmar(&["logs", "r3"]).out, "tell | there are 2\n");

    project.remove("sorted.txt");
    let detached = ["run", "--run-id", "r4", "--use-cached", "r3", "--detach"];
    let fourth = project.dagmar(&detached);
    assert_eq!(
        (fourth.code, &*fourth.out),
        (Some(0), "r4\n"),
        "{}",
        fourth.err
    );
    assert!(
        fourth.err.contains("r4  reusing 4 results from r3"),
        "{}",
        fourth.err
    );
    assert_eq!(project.dagmar(&["wait", "r4"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "r4"]).out, "");
    assert_eq!(project.read("sorted.txt"), "a\nb\n", "its file is restored");

    project.write("raw.txt", "c\n");
    let output = plan(&project, &["-p", "cities=[\"Oslo\"]"]);
    assert!(
        output.starts_with("load: runs: parameter cities changed, file raw.txt changed; "),
        "{output}"
    );
    assert!(
        output.contains("tell: runs: command changed, parameter cities"),
        "{output}"
    );
}

#[test]
fn a_file_that_was_edited_during_the_run_counts_as_changed() {
    let project = TestProject::with(
        "
steps:
  one: {trace: true, command: 'cat script > out; touch began; until [ -e go ]; do sleep 0.01; done'}
",
    );
    project.write("script", "as it was");
    let run = project.start(&["run", "--run-id", "r1"]);
    crate::support::project::wait_until("the step has read the script", || {
        project.path("began").exists().then_some(())
    });
    project.write("script", "as it is now");
    project.write("go", "");
    assert_eq!(run.wait().code, Some(0));

    let output = plan(&project, &[]);
    assert!(output.contains("script changed"), "{output}");
}

/// Each step reads something that is not a separate word of its command.
const READERS: &str = "
trace: true
parameters: {files: [a.csv], n: 1}
steps:
  map:
    type: map
    iterate_on: files
    iterate_as: file
    branch: {steps: {one: {command: 'cat \"$file\"'}}}
  glob: {command: 'cat *.csv'}
  braces: {command: 'bash -c \"cat {a,a}.csv\"'}
  composed: {command: 'part=a; cat $part.csv'}
  script: {command: sh ./main.sh}
  python: {command: python3 main.py}
  variable: {env: {F: a.csv}, command: 'cat $F'}
  absolute: {command: 'cat $PWD/a.csv'}
  nothing: {command: 'echo $n'}
";

#[test]
fn every_input_of_a_step_invalidates_its_result() {
    let project = TestProject::with(READERS);
    project.write("main.sh", "#!/bin/sh\n. ./lib.sh\n");
    project.write("main.py", "print(open('a' + '.csv').read())");
    project.write("lib.sh", "echo 1");
    project.write("a.csv", "1");
    let run = project.dagmar(&["run", "--run-id", "r1"]);
    assert_eq!(run.code, Some(0), "{}", run.err);

    let rerun_steps = || {
        let plan = plan(&project, &[]);
        let steps = plan
            .split("; ")
            .filter(|step| !step.ends_with("keeps its result"));
        steps.map(str::to_owned).collect::<Vec<_>>()
    };

    assert_eq!(rerun_steps(), [""; 0]);
    project.write("lib.sh", "echo 2");
    assert_eq!(rerun_steps(), ["script: runs: file lib.sh changed"]);

    project.write("lib.sh", "echo 1");
    project.write("a.csv", "2");
    let readers = [
        "map[*].one",
        "glob",
        "braces",
        "composed",
        "python",
        "variable",
        "absolute",
    ];
    assert_eq!(
        rerun_steps(),
        readers.map(|step| format!("{step}: runs: file a.csv changed"))
    );
}

#[test]
fn only_ended_runs_have_results() {
    let project = TestProject::with("steps: {one: {command: 'true'}}");
    let output = project.dagmar(&["run", "--use-cached", "@latest"]);
    assert_eq!(output.code, Some(7), "{}", output.err);
    assert_eq!(project.live_runs(), Vec::<String>::new());
}

const TYPO: &str = "
parameters: {region: eu, rows: 3}
steps:
  load: {command: 'echo load >> ran; echo loaded=$region-$rows >> $DAGMAR_OUTPUT'}
  tell: {needs: [load], command: 'echo tell >> ran; ehco $loaded'}
";

#[test]
fn a_file_to_which_all_runs_append_changes_no_step() {
    let project =
        TestProject::with(&TYPO.replace("load >> ran;", "load >> ran; echo load >> log;"));
    for run in ["r", "other"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(1));
    }

    project.write(
        "pipeline.yaml",
        &project
            .read("pipeline.yaml")
            .replace("ehco", "cat log; echo"),
    );
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);
    assert!(
        retried.err.contains("1 step keeps its result"),
        "{}",
        retried.err
    );
    assert_eq!(project.read("ran"), "load\ntell\nload\ntell\ntell\n");
}

#[test]
fn a_result_is_compared_with_the_files_that_made_it() {
    let project = TestProject::with(
        "
steps:
  a: {trace: true, command: 'echo x=$(cat s.txt) >> $DAGMAR_OUTPUT'}
  b: {needs: [a], command: sh f.sh}
",
    );
    project.write("s.txt", "1");
    project.write("f.sh", "false");
    assert_eq!(
        project.dagmar(&["run", "--run-id", "r", "--isolated"]).code,
        Some(1)
    );

    project.write("s.txt", "2");
    project.write("f.sh", "true");
    assert_eq!(
        project.dagmar(&["retry", "r", "--keep-successful"]).code,
        Some(0)
    );

    // The retry has reused a result that was computed from the first file.
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);
    assert!(
        retried.err.contains("a  runs: file s.txt changed"),
        "{}",
        retried.err
    );
    assert_eq!(
        project.run_log("r").expect("it exists")["parameters"]["x"],
        2
    );
}

#[test]
fn fixing_a_pipeline_error_reruns_one_step() {
    let project = TestProject::with(TYPO);
    assert_eq!(
        project
            .dagmar(&["run", "--run-id", "r", "-p", "region=us"])
            .code,
        Some(1)
    );

    project.write("pipeline.yaml", &TYPO.replace("ehco", "echo"));
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);
    assert!(
        retried.err.contains("r  retry 1: 1 step keeps its result"),
        "{}",
        retried.err
    );
    assert!(
        retried.err.contains("tell  runs: command changed"),
        "{}",
        retried.err
    );
    assert_eq!(project.read("ran"), "load\ntell\ntell\n");
    assert_eq!(project.dagmar(&["logs", "r/tell:2"]).out, "us-3\n");

    let record = project.run_log("r").expect("a run log");
    assert_eq!(
        record["steps"]["tell"]["attempts"].as_array().map(Vec::len),
        Some(2)
    );

    let refused = project.dagmar(&["retry", "r"]);
    assert!(
        refused.err.contains("nothing has changed since"),
        "{}",
        refused.err
    );

    // A changed default, and a value that was passed explicitly to the first run.
    project.write(
        "pipeline.yaml",
        &TYPO.replace("ehco", "echo").replace("rows: 3", "rows: 4"),
    );
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);
    assert_eq!(project.dagmar(&["logs", "r/tell:3"]).out, "us-4\n");
    assert_eq!(
        project.list(".dagmar/runs/r"),
        ["0", "1", "2"],
        "each generation has an archive"
    );

    // A deleted step does not appear in the result.
    let alone = TYPO.replace("rows: 3", "rows: 4");
    project.write(
        "pipeline.yaml",
        alone.split("  tell:").next().expect("it has a beginning"),
    );
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);

    let steps = project.run_log("r").expect("a run log")["steps"].clone();
    assert!(
        steps["load"].is_object() && steps["tell"].is_null(),
        "{steps}"
    );
}

#[test]
fn an_explicit_value_stays_when_the_default_changes() {
    let steps = "
parameters: {n: 1}
steps: {one: {command: 'echo n=$n; false'}}
";
    let project = TestProject::with(steps);
    assert_eq!(
        project.dagmar(&["run", "--run-id", "r", "-p", "n=1"]).code,
        Some(1)
    );

    let fixed = steps.replace("n: 1", "n: 9");
    for (attempt, steps) in [(2, fixed.clone()), (3, fixed.replace("false", "true"))] {
        project.write("pipeline.yaml", &steps);
        project.dagmar(&["retry", "r"]);
        assert_eq!(
            project.dagmar(&["logs", &format!("r/one:{attempt}")]).out,
            "n=1\n"
        );
    }
}

#[test]
fn the_environment_of_the_caller_counts_for_a_new_run_but_not_for_a_retry() {
    let project = TestProject::with(
        "steps: {ask: {cache: true, command: 'echo $STAGE'}, last: {command: 'false'}}",
    );
    let dagmar = |stage: &str, arguments: &[&str]| {
        let output = project
            .command(arguments)
            .env("STAGE", stage)
            .output()
            .expect("it runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };

    dagmar("test", &["run", "--run-id", "r"]);
    let use_cached = ["run", "--dry-run", "--use-cached", "r"];
    for (stage, arguments, expected) in [
        ("test", &use_cached[..], "ask   keeps its result"),
        ("prod", &use_cached, "ask   runs: variable STAGE changed"),
        (
            "prod",
            &["retry", "r", "--dry-run"],
            "ask   keeps its result",
        ),
    ] {
        let plan = dagmar(stage, arguments);
        assert!(plan.contains(expected), "{stage} {arguments:?}: {plan}");
    }
}

/// The lines of a plan without the workers, whose names differ from host to host.
fn verdicts(plan: &CommandOutput) -> Vec<&str> {
    let verdict = |line| str::split_once(line, "  (on ").map_or(line, |(verdict, _)| verdict);
    plan.out
        .lines()
        .filter(|line| line.contains("  "))
        .map(verdict)
        .collect()
}

#[test]
fn use_cached_works_on_a_cluster() {
    let steps = "
parameters: {dir: }
steps:
  load: {command: 'sh load.sh; echo load >> $dir/ran', catalog: {put: [out.txt]}}
  tell: {needs: [load], command: 'cat out.txt; false', catalog: {get: [out.txt]}}
";
    let cluster = Cluster::with(steps);
    let project = &cluster.project;
    project.write("load.sh", "echo one > out.txt");
    let dir_param = format!("dir={}", project.path("").display());
    assert_eq!(
        cluster
            .dagmar(&["run", "-p", &dir_param, "--run-id", "r"])
            .code,
        Some(1)
    );

    let steps = steps.replace("; false", "");
    project.write("pipeline.yaml", &steps);
    let plan = cluster.dagmar(&["run", "--dry-run", "-p", &dir_param, "--use-cached", "r"]);
    assert_eq!(
        verdicts(&plan),
        ["load  keeps its result", "tell  runs: command changed"],
        "{plan:?}"
    );

    let retried = cluster.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");
    assert!(
        retried.err.contains("1 step keeps its result"),
        "{retried:?}"
    );
    assert_eq!(cluster.dagmar(&["logs", "r/tell:2"]).out, "one\n");

    let refused = cluster.dagmar(&["retry", "r"]);
    assert!(refused.err.contains("r has succeeded"), "{refused:?}");

    project.write("pipeline.yaml", &steps.replace("cat out", "cat -n out"));
    let run = [
        "run",
        "-p",
        &dir_param,
        "--run-id",
        "s",
        "--use-cached",
        "r",
    ];
    let next = cluster.dagmar(&run);
    assert_eq!(next.code, Some(0), "{next:?}");
    assert!(next.err.contains("s  reusing 1 result from r"), "{next:?}");

    let detached = [
        "run",
        "-p",
        &dir_param,
        "--run-id",
        "t",
        "--use-cached",
        "s",
        "--detach",
    ];
    assert_eq!(cluster.dagmar(&detached).out, "t\n");
    assert_eq!(cluster.dagmar(&["wait", "t"]).code, Some(0));
    assert_eq!(project.read("ran"), "load\n");

    project.remove(&format!(
        "c/blobs/{}",
        dagmar_types::ids::Digest::of(b"one\n")
    ));
    let rerun = cluster.dagmar(&["run", "-p", &dir_param, "--use-cached", "s"]);
    assert!(
        rerun
            .err
            .contains("runs: result out.txt is missing from the catalog"),
        "{rerun:?}"
    );
    assert_eq!(
        (rerun.code, &*project.read("ran")),
        (Some(0), "load\nload\n"),
        "{rerun:?}"
    );

    project.write("load.sh", "echo two > out.txt");
    let plan = cluster.dagmar(&["run", "--dry-run", "-p", &dir_param, "--use-cached", "s"]);
    assert!(plan.out.starts_with("changed: load.sh\n"), "{plan:?}");
}

#[test]
fn on_a_cluster_the_worker_validates_a_cached_step() {
    let cluster = Cluster::with("steps: {a: {cache: true, command: 'echo hello'}}");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let plan = cluster.dagmar(&["run", "--dry-run", "--use-cached", "r"]);
    assert_eq!(
        verdicts(&plan),
        ["a  runs: unless there is a cache hit"],
        "{plan:?}"
    );
}
