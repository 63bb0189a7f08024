//! A worker that runs as root and starts steps as another user.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;

use dagmar_types::collections::SortedSet;

use crate::support::cluster::Cluster;
use crate::support::isolation::{assert_succeeds, cluster, install, run, set_mode, start_worker};
use crate::tools::require_root;

const NOBODY: u32 = 65_534;

const AS_NOBODY: [&str; 2] = ["--task-user", "65534"];

fn cluster_with_task_user(flags: &[&str], variables: &[(&str, &str)]) -> Cluster {
    require_root();
    cluster(&[&AS_NOBODY, flags].concat(), variables)
}

/// Prints the real and effective user and group, all groups, and two variables.
const IDENTITY: &str = "echo $(id -ru) $(id -u) $(id -rg) $(id -G) ${PRIVATE-none} ${SHARED-none}";

#[test]
fn python_packages_are_listed_as_the_task_user() {
    let variables = [("PRIVATE", "private"), ("SHARED", "shared")];
    let cluster = cluster_with_task_user(&["--secret", "SHARED"], &variables);
    install(
        &cluster,
        "python3",
        &format!("[ $1 != -c ] || {IDENTITY} >>HOST/ran"),
    );
    assert_succeeds(&cluster, "steps: {a: {command: 'python3 x.py'}}");

    let identities = cluster.project.read("host/ran");
    let is_nobody = |line: &str| line == "65534 65534 65534 65534 none none";
    assert!(
        !identities.is_empty() && identities.lines().all(is_nobody),
        "{identities}"
    );
}

#[test]
fn a_secret_program_runs_as_the_task_user() {
    let variables = [("PRIVATE", "private"), ("SHARED", "shared")];
    let cluster = cluster_with_task_user(&["--secret", "SHARED"], &variables);
    let response = r#"echo '{"protocol": 1, "result": {"secrets": {"KEY": "a canary"}}}'"#;
    let leads_session = "[ $(cut -d ' ' -f 6 /proc/$$/stat) = $$ ] || exit";
    let script = format!("{IDENTITY} >HOST/ran; {leads_session}; {response}");
    install(&cluster, "dagmar-test", &script);
    let pipeline = "secrets: {type: 'exec:test'}\nsteps: {a: {secrets: [KEY], command: 'true'}}";
    assert_succeeds(&cluster, pipeline);
    assert_eq!(
        cluster.project.read("host/ran"),
        "65534 65534 65534 65534 none shared\n"
    );
}

#[test]
fn a_secret_cannot_be_read_from_the_process_of_the_worker() {
    let cluster = cluster_with_task_user(&[], &[]);
    let pipeline = "secrets: {type: files, location: /proc/self}\n\
                    steps: {s: {secrets: [maps], command: 'true'}}";
    let result = run(&cluster, pipeline, &[]);
    assert!(
        result.code == Some(1) && result.err.contains("maps"),
        "{result:?}"
    );
}

#[test]
fn the_run_log_lists_no_packages_that_the_task_user_cannot_read() {
    let cluster = cluster_with_task_user(&[], &[]);
    for package in [
        "host/closed/confidential-1.dist-info",
        "host/open/public-1.dist-info",
    ] {
        fs::create_dir_all(cluster.project.path(package)).expect("the directory is writable");
    }

    set_mode(&cluster.project.path("host/closed"), 0o700);
    install(
        &cluster,
        "python3",
        "echo 3.12; echo $0; echo HOST/closed; echo HOST/open",
    );
    assert_succeeds(&cluster, "steps: {a: {command: 'true'}}");

    let run_log = cluster.dagmar(&["show", "@latest", "-o", "json"]).out;
    assert!(
        run_log.contains("\"public\"") && !run_log.contains("confidential"),
        "{run_log}"
    );
}

#[test]
fn the_cache_lists_no_directory_that_the_task_user_cannot_read() {
    let cluster = cluster_with_task_user(&[], &[]);
    fs::create_dir_all(cluster.project.path("host/closed")).expect("the directory is writable");
    let pipeline = "steps: {a: {cache: true, command: 'ls HOST/closed || true'}}";
    assert_succeeds(&cluster, pipeline);

    set_mode(&cluster.project.path("host/closed"), 0o700);
    cluster.project.write("host/closed/confidential", "");
    assert_succeeds(&cluster, pipeline);

    // Traces are stored on the coordinator, and run logs name the files that have changed.
    let mut grep = Command::new("grep");
    let found = grep
        .args(["-rlD", "skip", "confidential"])
        .arg(cluster.project.path("c"))
        .output();
    assert_eq!(
        String::from_utf8_lossy(&found.expect("there is a grep").stdout),
        ""
    );
}

#[test]
fn a_restarted_worker_does_not_chown_files_linked_into_the_task_home() {
    let mut cluster = cluster_with_task_user(&[], &[]);
    let pipeline = "steps: {a: {command: 'touch ~/file; ! ls ~/.. && ! cat ~/../worker'}}";
    assert_succeeds(&cluster, pipeline);

    Cluster::kill(&mut cluster.worker);
    let path = |name: &str| cluster.project.path(name);
    cluster.project.write("host/key", "");

    // A step can do this where `fs.protected_hardlinks` is off.
    fs::hard_link(path("host/key"), path("w/work").join("link")).expect("root can");
    // This is the ownership after the worker has once run as the task user.
    for name in ["w", "w/worker"] {
        chown(path(name), Some(NOBODY), None).expect("root can");
    }

    start_worker(&mut cluster, &AS_NOBODY);
    assert_succeeds(&cluster, pipeline);
    assert_eq!(
        fs::metadata(cluster.project.path("host/key"))
            .expect("it exists")
            .uid(),
        0
    );
}

#[test]
fn a_root_worker_writes_no_files_into_the_store_directory_of_another_user() {
    let mut cluster = cluster_with_task_user(&[], &[]);
    let store = cluster.project.path("host/store");
    fs::create_dir(&store).expect("the directory is writable");
    chown(&store, Some(61_235), None).expect("root can");
    Cluster::kill(&mut cluster.coordinator);
    cluster.settings.store = Some(format!("file://{}", store.display()));
    cluster.start_coordinator();
    assert_succeeds(
        &cluster,
        "steps: {a: {command: 'echo text >out', catalog: {put: [out]}}}",
    );

    let worker = cluster.worker.take().expect("it runs");
    worker.signal(rustix::process::Signal::INT);
    let log = worker.wait().err;
    assert!(
        log.contains("files through the coordinator instead"),
        "{log}"
    );
}

#[test]
fn the_task_user_passes_directories_and_objects_and_cannot_change_its_inputs() {
    let cluster = cluster_with_task_user(&[], &[]);
    let steps = "def read(model): return bytearray((model / 'weights').read_bytes())\n\
                 def count(weights): return len(weights)\n";
    cluster.project.write("steps.py", steps);
    assert_succeeds(
        &cluster,
        r#"
# The task user may be unable to read the Python in root's PATH.
python: /usr/bin/python3
steps:
  make:
    command: |
      model=$DAGMAR_SCRATCH/model
      mkdir -m 700 "$model" && head -c 1000000 /dev/zero > "$model/weights"
    returns: [{name: model, type: dir}]
  read:
    needs: [make]
    command_type: python
    command: steps.read
    returns: [{name: weights, kind: object}]
  count: {needs: [read], command_type: python, command: steps.count, returns: [n]}
  check:
    needs: [count]
    command: '[ $n = 1000000 ] && ! chmod u+w $model/weights && ! touch $model/new'
"#,
    );
}

#[test]
fn a_step_cannot_return_what_the_task_user_cannot_read() {
    let cluster = cluster_with_task_user(&[], &[]);
    let pipeline = "steps: {a: {command: 'mkdir d; ln -s /etc/shadow d/l; d=d', returns: [{name: d, type: dir}]}}";
    let result = run(&cluster, pipeline, &[]);
    assert!(
        result.code == Some(1) && result.err.contains("outside"),
        "{result:?}"
    );
}

/// Each item notes which copy of the project it has, and leaves a link to a directory of the host
/// where the next item gets its artifact. Item 3 also modifies the project.
const ITEMS_THAT_PLANT_LINKS: &str = "
parameters: {items: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]}
steps:
  write: {command: mkdir data; echo input > data/in, catalog: {put: [data/in]}}
  each:
    type: map
    needs: [write]
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        use:
          mutex: turns
          catalog: {get: [data/in]}
          command: |
            set -e
            [ $(cat code.txt) = original ]
            [ $(cat data/in) = input ]
            stat -c '%i %z' code.txt >> HOST/copies
            rm -r data
            ln -s HOST data
            [ $item != 3 ] || echo modified > code.txt
";

#[test]
fn a_copy_of_the_project_is_reused_unless_a_step_has_modified_it() {
    let cluster = cluster_with_task_user(&[], &[]);
    cluster.project.write("code.txt", "original");
    assert_succeeds(&cluster, ITEMS_THAT_PLANT_LINKS);

    let copies = cluster.project.read("host/copies");
    let distinct: SortedSet<&str> = copies.lines().collect();
    assert_eq!(copies.lines().count(), 12);
    assert!(distinct.len() < 9, "{copies}");
    assert!(!cluster.project.path("host/in").exists());
}
