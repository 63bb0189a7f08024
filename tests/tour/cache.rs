//! Step caching with `cache: true`: entries, retries, clusters and dry runs.

use crate::support::cache::{TOKEN, executes};
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::TestProject;

fn steps() -> String {
    format!(
        "
parameters: {{n: 1}}
steps:
  clean:
    cache: true
    command: '{TOKEN}; sort -u raw.txt > clean.txt; echo cleaned'
    catalog: {{put: [clean.txt]}}
  show: {{needs: [clean], command: 'cat clean.txt; echo $token', catalog: {{get: [clean.txt]}}}}
"
    )
}

#[test]
fn a_step_runs_again_only_after_a_change() {
    let project = TestProject::with(&steps());
    let mut executes = executes(&project);
    let plan = || project.dagmar(&["run", "--dry-run"]).out;
    project.write("raw.txt", "b\na\nb\n");
    assert_eq!(
        plan(),
        "clean  runs: no earlier run has a result for this step\nshow   runs\n"
    );
    assert!(executes(&[]));

    project.remove("clean.txt");
    assert_eq!(plan(), "clean  keeps its result\nshow   runs\n");
    assert!(!executes(&[]));
    assert!(
        project
            .dagmar(&["logs", "r2/clean"])
            .out
            .contains("cleaned\n")
    );

    project.write("raw.txt", "c\n");
    assert_eq!(plan(), "clean  runs: file raw.txt changed\nshow   runs\n");
    assert!(executes(&[]) && executes(&["-p", "n=2"]));

    let why = project.dagmar(&["why", "--cache", "r4/clean"]).out;
    assert!(
        why.contains("r3/clean") && why.contains("parameter n changed"),
        "{why}"
    );
}

#[test]
fn a_result_stays_while_a_run_names_its_trace() {
    let project = TestProject::with(&steps());
    project.write("raw.txt", "a\n");
    let mut executes = executes(&project);
    assert!(executes(&[]) && !executes(&[]));
    assert_eq!(project.dagmar(&["rm", "r1"]).code, Some(0));
    assert!(!executes(&[]), "the hit in r2 has kept it");
    assert_eq!(project.dagmar(&["rm", "r2", "r3"]).code, Some(0));
    assert_eq!(project.list(".dagmar/results"), ["salt"]);
    assert!(executes(&[]));
}

#[test]
fn a_plan_follows_cache_hits_down_the_graph() {
    let steps = steps().replace("show: {", "show: {cache: true, ");
    let project = TestProject::with(&steps);
    for text in ["a\n", "b\nc\n"] {
        project.write("raw.txt", text);
        assert_eq!(project.dagmar(&["run"]).code, Some(0));
    }

    let plan = || project.dagmar(&["run", "--dry-run"]).out;
    project.write("raw.txt", "a\n");
    assert_eq!(
        plan(),
        "clean  keeps its result\nshow   keeps its result\n",
        "those of the first"
    );

    project.write("raw.txt", "new\n");
    assert!(plan().contains("show   unknown: "), "{}", plan());
    project.write("raw.txt", "b\nc\n");
    project.remove("clean.txt");
    project.write("pipeline.yaml", &steps.replace("cat clean", "sort clean"));
    assert_eq!(
        plan(),
        "clean  keeps its result\nshow   runs: command changed\n"
    );
}

#[test]
fn items_are_found_by_value_and_a_plan_follows_their_results() {
    let project = TestProject::with(&format!(
        "
parameters: {{all: [a, b]}}
steps:
  each:
    type: map
    iterate_on: all
    iterate_as: one
    branch: {{steps: {{s: {{cache: true, command: '{TOKEN}'}}}}}}
  last: {{needs: [each], cache: true, command: 'echo $token'}}
"
    ));
    let tokens = |name: &str, flags: &[&str]| {
        let run = project.dagmar(&[&["run", "--run-id", name][..], flags].concat());
        assert_eq!(run.code, Some(0), "{}", run.err);
        project.run_log(name).expect("the run has a log")["parameters"]["token"].clone()
    };

    let first = tokens("r1", &[]);
    let longer = r#"all=["c", "a", "b"]"#;
    let plan = project.dagmar(&["run", "--dry-run"]).out;
    assert!(
        plan.contains("keeps its 2 results") && plan.contains("keeps its result"),
        "{plan}"
    );

    let plan = project.dagmar(&["run", "--dry-run", "-p", longer]).out;
    assert!(
        plan.contains("keeps 2 results, runs for 1 item") && plan.contains("unknown"),
        "{plan}"
    );

    let second = tokens("r2", &["-p", longer]);
    assert_eq!((&second[1], &second[2]), (&first[0], &first[1]));
    assert_ne!(second[0], first[0]);
}

#[test]
fn a_plan_follows_a_changed_directory_and_a_reducer() {
    let project = TestProject::with(
        "
cache: true
parameters: {data: {type: dir, default: ./data}}
steps:
  each:
    type: map
    iterate_on: data
    iterate_as: file
    branch: {steps: {s: {command: 'echo n=$(cat $file) >> $DAGMAR_OUTPUT'}}}
    reducer: max
  last: {needs: [each], command: echo $n}
",
    );
    let plan = || project.dagmar(&["run", "--dry-run"]).out;
    std::fs::create_dir(project.path("data")).unwrap();
    project.write("data/a", "1");
    project.write("data/b", "2");
    assert_eq!(project.dagmar(&["run"]).code, Some(0));
    assert_eq!(plan().matches("keeps its").count(), 3, "{}", plan());

    project.write("data/c", "3");
    assert!(
        plan().contains("keeps 2 results, runs for 1 item"),
        "{}",
        plan()
    );
}

#[test]
fn a_plan_counts_every_item_despite_limits_on_concurrency() {
    let project = TestProject::with(
        "
cache: true
parameters: {all: [a]}
steps:
  each:
    type: map
    iterate_on: all
    iterate_as: one
    max_parallel: 1
    branch:
      steps:
        first: {mutex: database, command: echo first $one}
        second: {needs: [first], command: echo second $one}
",
    );
    assert_eq!(project.dagmar(&["run"]).code, Some(0));

    let longer = r#"all=["b", "a", "c"]"#;
    let plan = project.dagmar(&["run", "--dry-run", "-p", longer]).out;
    for expected in [
        "first   keeps 1 result, runs for 2 items",
        "second  keeps 1 result, unknown for the other items",
    ] {
        assert!(plan.contains(expected), "{plan}");
    }
}

#[test]
fn a_plan_follows_conditions_and_loops() {
    let project = TestProject::with(
        "
cache: true
parameters: {x: 1, count: 0, finished: false}
steps:
  check: {when: params.x < 5, command: echo checked}
  again:
    needs: [check]
    type: loop
    max_iterations: 5
    break_on: finished
    branch:
      steps:
        add:
          command: 'count=$(($count + 1)); if [ $count = 2 ]; then finished=true; fi'
          returns: [count, finished]
  last: {needs: [again], command: echo $count}
",
    );
    assert_eq!(project.dagmar(&["run"]).code, Some(0));

    let plan = project.dagmar(&["run", "--dry-run"]).out;
    assert_eq!(plan.matches("keeps its result").count(), 2, "{plan}");
    assert!(plan.contains("keeps its 2 results"), "{plan}");

    let plan = project.dagmar(&["run", "--dry-run", "-p", "x=9"]).out;
    assert_eq!(plan.matches("is skipped").count(), 3, "{plan}");
}

#[test]
fn a_retry_bypasses_the_cache() {
    let project = TestProject::with(&format!(
        "steps: {{s: {{cache: true, command: '{TOKEN}'}}}}"
    ));
    let token = || project.run_log("r").expect("the run has a log")["parameters"]["token"].clone();
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let first = token();
    assert_eq!(project.dagmar(&["retry", "r", "--step", "s"]).code, Some(0));
    assert_ne!(token(), first);
}

#[test]
fn a_path_in_the_scratch_directory_is_not_cached() {
    let command = format!("{TOKEN}; echo at=$DAGMAR_SCRATCH/x >> $DAGMAR_OUTPUT");
    let project = TestProject::with(&format!(
        "steps: {{s: {{cache: true, command: '{command}'}}}}"
    ));
    let mut executes = executes(&project);
    assert!(executes(&[]) && executes(&[]));
}

#[test]
fn a_cluster_caches_results_and_detects_changes_on_workers() {
    let project = TestProject::new();
    let store = Some(format!("file://{}", project.path("").display()));
    for settings in [
        ClusterSettings::default(),
        ClusterSettings {
            store,
            ..ClusterSettings::default()
        },
    ] {
        check_cluster(settings);
    }

    assert!(
        project.list("results").len() > 1,
        "other coordinators find them, too"
    );
}

fn check_cluster(settings: ClusterSettings) {
    let mut cluster = Cluster::with_settings(TestProject::with(&steps()), settings);
    let run = |cluster: &Cluster, name: &str, raw: &str| {
        cluster.project.write("raw.txt", raw);
        let run = cluster.dagmar(&["run", "--run-id", name]);
        assert_eq!(run.code, Some(0), "{}", run.err);
        cluster.dagmar(&["logs", &format!("{name}/show")]).out
    };

    let first = run(&cluster, "r1", "b\na\n");
    assert!(first.starts_with("a\nb\nt") && run(&cluster, "r2", "c\n").starts_with("c\nt"));
    assert_eq!(run(&cluster, "r3", "b\na\n"), first);
    assert!(
        cluster
            .dagmar(&["logs", "r3/clean"])
            .out
            .contains("cleaned\n")
    );

    let plan = cluster.dagmar(&["run", "--dry-run"]);
    assert!(
        plan.out
            .starts_with("clean  unknown: only a worker can look up the cache"),
        "{plan:?}"
    );

    Cluster::kill(&mut cluster.worker);
    cluster
        .settings
        .variables
        .push(("TZ".to_owned(), "CET".to_owned()));
    cluster.start_worker();
    assert_ne!(run(&cluster, "r4", "b\na\n"), first);

    let why = cluster.dagmar(&["why", "--cache", "r4/clean"]).out;
    assert!(why.contains("variable TZ was added"), "{why}");
}

#[test]
fn a_new_secret_is_a_change_and_a_file_with_it_is_never_stored() {
    let project = TestProject::with(&format!(
        "steps: {{s: {{cache: true, secrets: [KEY], command: '{TOKEN}; echo $KEY > out'}}}}"
    ));
    let run = |name: &str, secret: &str| {
        let run = project
            .command(&["run", "--run-id", name])
            .env("KEY", secret)
            .output();
        assert!(
            run.as_ref().is_ok_and(|output| output.status.success()),
            "{run:?}"
        );
        project.run_log(name).expect("the run has a log")["parameters"]["token"].clone()
    };

    let first = run("r1", "canary-one");
    assert_eq!(run("r2", "canary-one"), first);
    // A snapshot would store it as a file of the project.
    project.remove("out");
    assert_ne!(run("r3", "canary-two"), first);

    for blob in project.list(".dagmar/catalog") {
        let bytes = project.read_bytes(".dagmar/catalog", &blob);
        assert!(
            !String::from_utf8_lossy(&bytes).contains("canary-two"),
            "{blob}"
        );
    }
}

#[test]
fn a_plan_names_the_steps_that_are_skipped() {
    let project = TestProject::with(
        "
parameters: {x: 1}
steps:
  a: {enabled: false, command: 'true'}
  b: {needs: [a], command: 'true'}
  c: {when: params.x > 5, command: 'true'}
  d: {when: params.x < 5, command: 'true'}
  e: {needs: [a], when: always(), command: 'true'}
",
    );
    let expected = "a  is skipped: `enabled: false`
b  is skipped: depends on a
c  is skipped: `when` is false, unless an earlier step changes the parameters
d  runs
e  runs
";
    assert_eq!(project.dagmar(&["run", "--dry-run"]).out, expected);
}
