//! Where and how a step runs: what causes a miss although no input has changed, and what must not.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::support::assertions::assert_success;
use crate::support::cache::{EditedProject, cached_script};
use crate::support::cluster::Cluster;
use crate::support::project::TestProject;

/// Makes a repository with a remote, without needing git.
const ADD_REMOTE: &str = r#"mkdir -p .git/objects .git/refs; echo 'ref: refs/heads/main' > .git/HEAD
    printf '[remote "origin"]\nurl = https://example.com/a/b.git\n' > .git/config"#;

#[track_caller]
fn assert_plans(project: &EditedProject<'_>, command: &str, expected: &str) {
    let arguments = Vec::from_iter(command.split(' ').chain(["--dry-run"]));
    let plan = project.dagmar(&arguments);
    assert!(plan.out.contains(expected), "{command}: {plan:?}");
}

#[test]
fn cpus_count_for_a_new_run_but_not_for_a_retry() {
    let project = EditedProject::new(
        "steps: {s: {cache: true, resources: {cpus: 1}, command: 'echo $OMP_NUM_THREADS'}}",
    );
    project.check(&[
        ("echo --jobs 2 > $OUT/flags", "s", "1"),
        ("echo --jobs 3 > $OUT/flags", "", "1"),
        ("sed -i 's/cpus: 1/cpus: 2/' pipeline.yaml", "s", "2"),
    ]);
    assert_plans(&project, "run --use-cached r1", "resources.cpus changed");
    assert_plans(&project, "retry r1", "s  keeps its result");
}

#[test]
fn the_cpus_on_which_a_step_may_run_count() {
    let script = "python3 -c 'import os; print(len(os.sched_getaffinity(0)))'";
    let project = EditedProject::new(&cached_script(script));
    let all = sched_getaffinity(None).unwrap();
    project.check(&[("", "s", &all.count().to_string())]);

    // This affects only the thread of this test, and the processes that it starts.
    let mut one = CpuSet::new();
    one.set((0..CpuSet::MAX_CPU).find(|cpu| all.is_set(*cpu)).unwrap());
    sched_setaffinity(None, &one).unwrap();
    let executed = if all.count() > 1 { "s" } else { "" };
    project.check(&[("", executed, "1")]);
    sched_setaffinity(None, &all).unwrap();
}

#[test]
fn a_copy_of_the_project_does_not_reuse_a_path_of_the_original() {
    let original = EditedProject::new(&cached_script("pwd -P > manifest"));
    original.edit(ADD_REMOTE);
    original.run();
    let copy = TestProject::new();
    original.edit(&format!("cp -a . {}", copy.path("").display()));

    assert_success(copy.dagmar(&["run", "--run-id", "copy"]));
    assert_ne!(copy.read("manifest"), original.project.read("manifest"));
    let why = copy.dagmar(&["why", "--cache", "copy/s"]).out;
    assert!(why.contains("project directory changed"), "{why}");
}

#[test]
fn adding_a_remote_keeps_the_cache() {
    let pipeline = cached_script("echo 1");
    let edits = [("", "s", "1"), (ADD_REMOTE, "", "1")];
    EditedProject::new(&pipeline).check(&edits);
    let cluster = Cluster::with("");
    EditedProject::new(&pipeline).on(&cluster).check(&edits);
}

#[test]
fn with_pass_env_another_job_hits_in_a_restored_directory() {
    let pipeline = cached_script("cat data; echo $MODE");
    let restore = "tar -cf $OUT/saved .dagmar data; rm -rf .dagmar data; tar -xmf $OUT/saved
        echo MODE=a JOB=2 EXTRA=1 > $OUT/variables";
    EditedProject::new(&format!("pass_env: [MODE]\n{pipeline}")).check(&[
        (
            "echo 1 > data; echo MODE=a JOB=1 > $OUT/variables",
            "s",
            "1\na",
        ),
        (restore, "", "1\na"),
        ("echo MODE=b > $OUT/variables", "s", "1\nb"),
    ]);
}

#[test]
fn workers_share_results_but_check_their_own_directories() {
    let mut cluster = Cluster::with("");
    // With a second namespace, `HOME` and `XDG_CACHE_HOME` are in the worker's data directory.
    assert_success(cluster.dagmar(&["namespace", "create", "other"]));
    let script = "cat $XDG_CACHE_HOME/setting 2>/dev/null || echo none";
    let project = TestProject::with(&cached_script(script));
    let address = cluster.address.clone();
    let run = |file: &str| {
        let output = project.dagmar(&["run", file, "--logs", "--on", &address]);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.out + &output.err
    };
    assert!(run("pipeline.yaml").contains("0 cached, 1 ran"));

    let first = cluster.worker.take().unwrap();
    first.signal(rustix::process::Signal::INT);
    first.wait();
    cluster.worker = Some(cluster.spawn_worker(&["--data", "second", "--name", "second"]));
    assert!(run("pipeline.yaml").contains("1 cached, 0 ran"));

    let set = "steps: {set: {command: 'echo chosen > $XDG_CACHE_HOME/setting'}}";
    project.write("set.yaml", set);
    run("set.yaml");
    assert!(run("pipeline.yaml").contains("chosen"));
}

#[test]
fn compiled_code_next_to_bytecode_is_an_input() {
    // Like Numba, this compiler does not notice that a function in another file was edited.
    let script = "mkdir -p __pycache__; cd __pycache__
        test -e f.nbc || cat ../callee > f.nbc; cat ../callee f.nbc";
    EditedProject::new(&cached_script(script)).check(&[
        ("echo 1 > callee", "s", "1\n1"),
        ("", "", "1\n1"),
        ("echo 2 > callee", "s", "2\n1"),
        ("rm -r __pycache__", "s", "2\n2"),
    ]);
}

#[test]
fn bytecode_counts_only_if_it_can_hide_an_edit() {
    // With `-E`, Python does not load the hooks that compare bytecode with its source.
    let script = "python3 -E -c 'import lib; print(lib.V)'";
    let hidden_edit = "cp -p lib.py old; echo V=4 > lib.py; touch -r old lib.py; rm old";
    let unchecked = "python3 -E -m compileall -f --invalidation-mode unchecked-hash lib.py";
    EditedProject::new(&cached_script(script)).check(&[
        ("echo V=1 > lib.py", "s", "1"),
        ("rm -r __pycache__", "", "1"),
        (&format!("{unchecked}; echo V=2 > lib.py"), "s", "1"),
        ("rm -r __pycache__", "s", "2"),
        (hidden_edit, "s", "2"),
        ("rm -r __pycache__", "s", "4"),
    ]);
}

#[test]
fn use_cached_keeps_a_step_that_used_the_network_or_updated_a_file() {
    let project = EditedProject::new(
        r#"
trace: true
steps:
  a: {command: 'echo a >> log'}
  b: {needs: [a], command: 'echo b >> log'}
  c: {command: [python3, -c, 'import socket; socket.socket().connect_ex(("127.0.0.1", 1))']}
"#,
    );
    project.edit("echo start > log");
    project.run();
    for step in ["a", "b", "c"] {
        let kept = format!("{step}  keeps its result");
        assert_plans(&project, "run --use-cached r1", &kept);
    }
    assert_success(project.dagmar(&["run", "--use-cached", "r1"]));
    assert_eq!(project.project.read("log"), "start\na\nb\n");

    project.edit("echo start > log");
    assert_plans(&project, "run --use-cached r1", "a  runs: file log changed");
}

#[test]
fn a_file_in_the_home_of_a_run_prevents_caching_unless_it_is_ignored() {
    let cluster = Cluster::with("");
    // With a second namespace, each run has its own `HOME`.
    assert_success(cluster.dagmar(&["namespace", "create", "other"]));
    let pipeline = "steps:
  m: {command: 'cat in > ~/note'}
  s: {needs: [m], cache: true, command: 'cat ~/note'}
  lax: {needs: [m], cache: {ignore: ['~/note']}, command: 'cat ~/note'}";
    EditedProject::new(pipeline)
        .on(&cluster)
        .check(&[("echo 1 > in", "lax m s", "1"), ("echo 2 > in", "m s", "2")]);
}

#[test]
fn the_type_of_a_parameter_that_a_call_sets_besides_its_result_counts() {
    let project = EditedProject::new(
        "
cache: true
parameters: {n: {type: int, default: 0}}
steps:
  s: {command_type: python, command: 'flow:f', convert_values: false, with: {}, returns: [a]}",
    );
    let flow = "import os\ndef f(): return os.system('echo n=1 >> $DAGMAR_OUTPUT')";
    project.project.write("flow.py", flow);
    assert_eq!(project.run().log["parameters"]["n"], 1);
    project.edit("sed -i 's/int, default: 0/string, default: a/' pipeline.yaml");
    assert_eq!(project.run().log["parameters"]["n"], "1");
}
