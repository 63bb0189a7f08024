//! Step caching with `cache: true`.

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::TestProject;

const STEPS: &str = "
parameters: {n: 1}
steps:
  clean:
    cache: true
    command: |
      echo ran >> ran
      sort -u raw.txt > clean.txt
      echo lines=$(wc -l < clean.txt) >> $DAGMAR_OUTPUT
    catalog: {put: [clean.txt]}
  count: {needs: [clean], command: 'cat clean.txt; echo $lines'}
";

/// Runs the pipeline, and returns how often the first step has run by now.
fn run(project: &TestProject, name: &str, flags: &[&str]) -> usize {
    let run = project.dagmar(&[&["run", "--run-id", name][..], flags].concat());
    assert_eq!(run.code, Some(0), "{}", run.err);
    project.read("ran").lines().count()
}

#[test]
fn a_step_runs_again_only_after_a_change() {
    let project = TestProject::with(STEPS);
    let why = |run: &str| project.dagmar(&["why", "--cache", &format!("{run}/clean")]).out;
    project.write("raw.txt", "b\na\nb\n");
    let first = run(&project, "r1", &[]);
    assert_eq!(
        (first, &*why("r1")),
        (1, "r1/clean  cache miss: no earlier run has a result for this step\n")
    );

    project.remove("clean.txt");
    assert_eq!(project.dagmar(&["run", "--dry-run"]).out, "clean  keeps its result\ncount  runs\n");
    assert_eq!(run(&project, "r2", &[]), 1);
    assert_eq!(why("r2"), "r2/clean  cache hit: reused the result of r1/clean\n");
    assert_eq!(project.dagmar(&["logs", "r2/count"]).out, "a\nb\n2\n", "its file is restored");

    project.write("raw.txt", "c\n");
    assert_eq!(
        project.dagmar(&["run", "--dry-run"]).out,
        "clean  runs: file raw.txt changed\ncount  runs\n"
    );
    assert_eq!(run(&project, "r4", &[]), 2);
    let expected = "r4/clean  cache miss: inputs changed since r1/clean\n  file raw.txt\n";
    assert_eq!(why("r4"), expected);
    assert_eq!(run(&project, "r5", &["-p", "n=2"]), 3);
    assert!(why("r5").ends_with("since r4/clean\n  parameter n\n"), "{}", why("r5"));

    assert_eq!(project.dagmar(&["rm", "r5"]).code, Some(0));
    assert_eq!(run(&project, "r6", &["-p", "n=2"]), 4, "the result went with its run");
}

#[test]
fn a_plan_follows_cache_hits_down_the_graph() {
    let steps = STEPS.replace("count: {", "count: {cache: true, ").replace("echo ran", "echo x");
    let project = TestProject::with(&steps);
    for (name, text) in [("r1", "a\n"), ("r2", "b\nc\n")] {
        project.write("raw.txt", text);
        run(&project, name, &[]);
    }
    let plan = || project.dagmar(&["run", "--dry-run"]).out;
    project.write("raw.txt", "a\n");
    assert_eq!(plan(), "clean  keeps its result\ncount  keeps its result\n", "those of r1");
    project.write("raw.txt", "new\n");
    assert!(plan().contains("count  runs: unless there is a cache hit"), "{}", plan());
    project.write("raw.txt", "b\nc\n");
    project.remove("clean.txt");
    project.write("pipeline.yaml", &steps.replace("cat ", "sort "));
    assert_eq!(plan(), "clean  keeps its result\ncount  runs: command changed\n");
}

#[test]
fn files_outside_of_the_project_and_the_executable_bit_count() {
    let other = TestProject::new();
    let (relative, absolute) = (other.sibling_path("a.txt"), other.path("b.txt"));
    let command =
        format!("echo ran >> ran; cat {relative} {}; [ -x tool ] || echo no", absolute.display());
    let project =
        TestProject::with(&format!("steps: {{one: {{cache: true, command: '{command}'}}}}"));
    ["a.txt", "b.txt"].iter().for_each(|name| other.write(name, "1"));
    project.write("tool", "1");
    assert_eq!((run(&project, "r1", &[]), run(&project, "r2", &[])), (1, 1));
    other.write("a.txt", "2");
    assert_eq!((run(&project, "r3", &[]), run(&project, "r4", &[])), (2, 2));
    other.write("b.txt", "2");
    assert_eq!((run(&project, "r5", &[]), run(&project, "r6", &[])), (3, 3));
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(project.path("tool"), mode).expect("the file exists");
    assert_eq!((run(&project, "r7", &[]), run(&project, "r8", &[])), (4, 4));
}

#[test]
fn objects_declared_outputs_and_item_positions_affect_the_cache() {
    let steps = "
parameters: {same: [a, a]}
steps:
  make: {command_type: python, command: steps.make, returns: [{name: all, kind: object}]}
  take: {needs: [make], cache: true, command_type: python, command: steps.take, returns: [x]}
  two: {cache: true, command: 'v=1; w=2', returns: [w]}
  each:
    type: map
    iterate_on: same
    iterate_as: one
    max_parallel: 1
    branch: {steps: {tell: {cache: true, command: 'echo at=$DAGMAR_ITEM >> $DAGMAR_OUTPUT'}}}
";
    let project = TestProject::with(steps);
    let make = "import os\ndef make(): return {os.getpid()}\n";
    project.write("steps.py", &format!("{make}def take(all): return list(all)[0]\n"));
    let values = |name: &str| {
        run(&project, name, &[]);
        project.run_log(name).expect("the run has a log")["parameters"].clone()
    };
    let first = values("r1");
    assert_eq!(first["at"], serde_json::json!([0, 1]));
    project.write("pipeline.yaml", &steps.replace("[w]", "[v]"));
    let second = values("r2");
    assert_ne!(first["x"], second["x"]);
    assert_eq!(second["v"], 1);
}

#[test]
fn a_retry_bypasses_the_cache() {
    let project = TestProject::with("steps:\n  s: {cache: true, command: echo ran >> ran}\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["retry", "r", "--step", "s"]).code, Some(0));
    assert_eq!(project.read("ran"), "ran\nran\n");
}

#[test]
fn a_cluster_caches_results_and_detects_changes_on_workers() {
    let project = TestProject::new();
    let store = Some(format!("file://{}", project.path("").display()));
    for settings in
        [ClusterSettings::default(), ClusterSettings { store, ..ClusterSettings::default() }]
    {
        check_cluster(settings);
    }
    assert!(project.path("results").is_dir(), "other coordinators find them, too");
}

fn check_cluster(settings: ClusterSettings) {
    let project = TestProject::with(
        "
steps:
  clean:
    cache: true
    command: 'sort raw.txt > clean.txt; echo stage $TZ; echo rows=2 >> $DAGMAR_OUTPUT'
    catalog: {put: [clean.txt]}
  tell: {needs: [clean], command: 'cat clean.txt; echo $rows', catalog: {get: [clean.txt]}}
",
    );
    let mut cluster = Cluster::with_settings(project, settings);
    cluster.project.write("raw.txt", "b\na\n");
    let run = |cluster: &Cluster, name: &str| {
        let run = cluster.dagmar(&["run", "--run-id", name]);
        assert_eq!(run.code, Some(0), "{}", run.err);
        assert_eq!(cluster.dagmar(&["logs", &format!("{name}/tell")]).out, "a\nb\n2\n");
        cluster.dagmar(&["why", "--cache", &format!("{name}/clean")]).out
    };
    let first = run(&cluster, "r1");
    assert_eq!(first, "r1/clean  cache miss: no earlier run has a result for this step\n");
    assert_eq!(run(&cluster, "r2"), "r2/clean  cache hit: reused the result of r1/clean\n");
    assert_eq!(cluster.dagmar(&["logs", "r2/clean"]).out, "", "it did not run");
    let plan = cluster.dagmar(&["run", "--dry-run"]);
    assert!(plan.out.starts_with("clean  keeps its result\ntell   runs  ("), "{plan:?}");

    Cluster::kill(&mut cluster.worker);
    cluster.settings.variables.push(("TZ".to_owned(), "CET".to_owned()));
    cluster.start_worker();
    let changed = "r3/clean  cache miss: inputs changed since r1/clean\n  variable TZ\n";
    assert_eq!(run(&cluster, "r3"), changed);
    assert_eq!(cluster.dagmar(&["logs", "r3/clean"]).out, "stage CET\n");
}

#[test]
fn a_new_secret_counts_as_a_change() {
    let project = TestProject::with(
        "
steps:
  s: {cache: true, secrets: [TOKEN], command: 'test -n \"$TOKEN\"; echo x >> ran'}
",
    );
    for (token, expected_runs) in [("one", 1), ("one", 1), ("two", 2)] {
        let run = project.command(&["run", "-q"]).env("TOKEN", token).output().expect("it runs");
        assert!(run.status.success(), "{run:?}");
        assert_eq!(project.read("ran").lines().count(), expected_runs, "{token}");
    }
}

#[test]
fn a_different_package_or_python_is_a_cache_miss() {
    let project = TestProject::with(
        "
steps:
  f: {cache: true, command_type: python, command: steps.f, returns: [x]}
  g: {cache: true, command: 'echo y=$(python3 g.py) >> $DAGMAR_OUTPUT'}
",
    );
    project.write("steps.py", "import tiny\ndef f(): return tiny.V\n");
    project.write("g.py", "import tiny\nprint(tiny.V)\n");
    // Each folder is an environment with one package.
    let install = |dir: &str, version: u32| {
        let packages = project.path(&format!("{dir}/lib/site-packages"));
        let _ = std::fs::remove_dir_all(&packages);
        let info = packages.join(format!("tiny-{version}.0.dist-info"));
        std::fs::create_dir_all(info).expect("the directory is writable");
        std::fs::write(packages.join("tiny.py"), format!("V = {version}")).expect("it exists");
        let bin = project.path(&format!("{dir}/bin"));
        std::fs::create_dir_all(&bin).expect("the directory is writable");
        let text = format!(
            "#!/bin/sh\nPATH=${{PATH#*:}} PYTHONPATH={}:$PYTHONPATH exec python3 \"$@\"\n",
            packages.display()
        );
        std::fs::write(bin.join("python3"), text).expect("it exists");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(bin.join("python3"), mode).expect("it exists");
        std::fs::write(project.path(&format!("{dir}/.gitignore")), "*").expect("it exists");
    };
    let dagmar = |dir: &str, arguments: &[&str]| {
        let mut command = project.command(arguments);
        let path = std::env::var("PATH").expect("there are programs");
        let bin = project.path(&format!("{dir}/bin"));
        command.env("PATH", format!("{}:{path}", bin.display())).env_remove("VIRTUAL_ENV");
        crate::support::project::RunningCommand::start(command).wait()
    };
    let run = |dir: &str, name: &str| {
        let run = dagmar(dir, &["run", "--run-id", name]);
        assert_eq!(run.code, Some(0), "{run:?}");
        let record = project.run_log(name).expect("the run has a log");
        (record["parameters"]["x"].clone(), record["parameters"]["y"].clone())
    };
    let why = |step: &str| project.dagmar(&["why", "--cache", step]).out;
    install("one", 1);
    assert_eq!(run("one", "r1"), (1.into(), 1.into()));
    assert_eq!(run("one", "r2"), (1.into(), 1.into()));
    assert!(why("r2/f").contains("cache hit: reused the result of r1/f"), "{}", why("r2/f"));
    assert!(why("r2/g").contains("cache hit: reused the result of r1/g"), "{}", why("r2/g"));
    install("one", 2);
    let plan = dagmar("one", &["run", "--dry-run", "--use-cached", "r2"]).out;
    let named = "runs: package tiny of python3 changed";
    assert_eq!(plan, format!("f  {named}\ng  {named}\n"));
    assert_eq!(run("one", "r3"), (2.into(), 2.into()));
    assert!(why("r3/f").ends_with("since r1/f\n  package tiny of python3\n"), "{}", why("r3/f"));

    install("two", 3);
    let other =
        project.read("two/bin/python3").replacen('\n', "\n[ \"$1\" != -c ] || echo 3.99\n", 1);
    project.write("two/bin/python3", &other);
    assert_eq!(run("two", "r4").0, 3);
    assert!(why("r4/f").ends_with("since r3/f\n  version of python3\n"), "{}", why("r4/f"));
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
