//! Isolation on a worker: a submitter gets neither the daemon's rights and credentials nor the
//! secrets of another project, and cannot block the worker for others.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::{Cluster, Settings};
use crate::support::project::{CommandOutput, TestProject, until};
use crate::support::strace::skip;

const NOBODY: u32 = 65_534;
const AS_NOBODY: [&str; 2] = ["--task-user", "65534"];

/// A cluster whose only worker has these flags and variables. The directory `host` is not part of
/// the project, anybody can write to it, and it comes first in the worker's PATH.
fn cluster(flags: &[&str], variables: &[(&str, &str)]) -> Cluster {
    let project = TestProject::new();
    fs::create_dir(project.path("host")).expect("the directory is ours");
    project.write("host/.gitignore", "*\n");
    set_mode(&project.path(""), 0o755);
    set_mode(&project.path("host"), 0o777);
    let host = project.path("host").display().to_string();
    let path = format!("{host}:{}", std::env::var("PATH").expect("PATH is set"));
    let own = [("PATH", &*path), ("HOME", &*host)];
    let variables = own.iter().chain(variables);
    let variables = variables.map(|(name, value)| (name.to_string(), value.to_string())).collect();
    let settings = Settings { variables, ..Settings::default() };
    let address = "127.0.0.1:0".to_owned();
    let mut cluster = Cluster { project, address, coordinator: None, worker: None, settings };
    cluster.start_coordinator();
    start_worker(&mut cluster, flags);
    cluster
}

fn start_worker(cluster: &mut Cluster, flags: &[&str]) {
    cluster.worker = Some(cluster.worker(&[&["--data", "w", "--cpus", "4"], flags].concat()));
    until("the worker has a directory", || cluster.project.path("w/lock").exists().then_some(()));
}

/// The same with a task user; None if this process cannot have one.
fn cluster_with_task_user(flags: &[&str], variables: &[(&str, &str)]) -> Option<Cluster> {
    if !rustix::process::geteuid().is_root() {
        skip("only root can start steps as another user");
        return None;
    }
    Some(cluster(&[&AS_NOBODY, flags].concat(), variables))
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the file is ours");
}

/// Replaces `HOST` by the path of that directory.
fn expand(cluster: &Cluster, text: &str) -> String {
    text.replace("HOST", &cluster.project.path("host").display().to_string())
}

fn install(cluster: &Cluster, program: &str, script: &str) {
    let name = format!("host/{program}");
    cluster.project.write(&name, &format!("#!/bin/sh\n{}\n", expand(cluster, script)));
    set_mode(&cluster.project.path(&name), 0o755);
}

fn run(cluster: &Cluster, pipeline: &str, flags: &[&str]) -> CommandOutput {
    cluster.project.write("pipeline.yaml", &expand(cluster, pipeline));
    cluster.dagmar(&[&["run"], flags].concat())
}

#[track_caller]
fn succeeds(cluster: &Cluster, pipeline: &str) {
    let ran = run(cluster, pipeline, &[]);
    assert_eq!(ran.code, Some(0), "{pipeline}: {ran:?}");
}

/// Prints the real and effective user and group, all groups, and two variables.
const IDENTITY: &str = "echo $(id -ru) $(id -u) $(id -rg) $(id -G) ${PRIVATE-none} ${SHARED-none}";

#[test]
fn python_is_asked_for_its_packages_as_the_task_user() {
    let variables = [("PRIVATE", "private"), ("SHARED", "shared")];
    let Some(cluster) = cluster_with_task_user(&["--secret", "SHARED"], &variables) else { return };
    install(&cluster, "python3", &format!("[ $1 != -c ] || {IDENTITY} >>HOST/ran"));
    succeeds(&cluster, "steps: {a: {cache: true, command: 'python3 x.py'}}");
    let ran = cluster.project.read("host/ran");
    let is_nobody = |line: &str| line == "65534 65534 65534 65534 none none";
    assert!(!ran.is_empty() && ran.lines().all(is_nobody), "{ran}");
}

#[test]
fn a_secret_program_runs_as_the_task_user() {
    let variables = [("PRIVATE", "private"), ("SHARED", "shared")];
    let Some(cluster) = cluster_with_task_user(&["--secret", "SHARED"], &variables) else { return };
    let answer = r#"echo '{"protocol": 1, "result": {"secrets": {"KEY": "a canary"}}}'"#;
    let leads_session = "[ $(cut -d ' ' -f 6 /proc/$$/stat) = $$ ] || exit";
    let script = format!("{IDENTITY} >HOST/ran; {leads_session}; {answer}");
    install(&cluster, "dagmar-test", &script);
    let pipeline = "secrets: {type: 'exec:test'}\nsteps: {a: {secrets: [KEY], command: 'true'}}";
    succeeds(&cluster, pipeline);
    assert_eq!(cluster.project.read("host/ran"), "65534 65534 65534 65534 none shared\n");
}

#[test]
fn a_secret_cannot_be_read_from_the_process_of_the_worker() {
    let Some(cluster) = cluster_with_task_user(&[], &[]) else { return };
    let pipeline = "secrets: {type: files, location: /proc/self}\n\
                    steps: {s: {secrets: [maps], command: 'true'}}";
    let result = run(&cluster, pipeline, &[]);
    assert!(result.code == Some(1) && result.err.contains("maps"), "{result:?}");
}

#[test]
fn a_secret_command_gets_no_credentials_of_a_worker_without_a_task_user() {
    let cluster = cluster(&["--secret", "SHARED"], &[("PRIVATE", "private"), ("SHARED", "shared")]);
    succeeds(
        &cluster,
        "secrets: {type: command, command: 'echo ${PRIVATE-none} $SHARED | tee HOST/saw'}\n\
         steps: {a: {secrets: [KEY], command: 'true'}}",
    );
    assert_eq!(cluster.project.read("host/saw"), "none shared\n");
}

#[test]
fn the_cache_lists_no_packages_that_the_task_user_cannot_read() {
    let Some(cluster) = cluster_with_task_user(&[], &[]) else { return };
    let packages = "host/closed/lib/python3/site-packages";
    fs::create_dir_all(cluster.project.path(packages)).expect("the directory is ours");
    set_mode(&cluster.project.path("host/closed"), 0o700);
    cluster.project.write(&format!("{packages}/confidential.py"), "");
    install(&cluster, "python3", "echo 3.12; echo HOST/closed/lib/python3/site-packages");
    for command in ["python3 x.py", "HOST/closed/bin/python x.py || true"] {
        succeeds(&cluster, &format!("steps: {{a: {{cache: true, command: '{command}'}}}}"));
    }
    // Recipes are stored as JSON with the coordinator, and run logs name their changed parts.
    let mut grep = Command::new("grep");
    let found = grep.args(["-rlD", "skip", "confidential"]).arg(cluster.project.path("c")).output();
    assert_eq!(String::from_utf8_lossy(&found.expect("there is a grep").stdout), "");
}

#[test]
fn a_restarted_worker_gives_away_no_file_that_is_linked_into_the_home_of_steps() {
    let Some(mut cluster) = cluster_with_task_user(&[], &[]) else { return };
    let pipeline = "steps: {a: {command: 'touch ~/file; ! ls ~/.. && ! cat ~/../worker'}}";
    succeeds(&cluster, pipeline);
    Cluster::kill(&mut cluster.worker);
    let path = |name: &str| cluster.project.path(name);
    cluster.project.write("host/key", "");
    // A step can do this where `fs.protected_hardlinks` is off.
    fs::hard_link(path("host/key"), path("w/work").join("link")).expect("root can");
    // So it is after a start as the user of steps.
    for name in ["w", "w/worker"] {
        chown(path(name), Some(NOBODY), None).expect("root can");
    }
    start_worker(&mut cluster, &AS_NOBODY);
    succeeds(&cluster, pipeline);
    assert_eq!(fs::metadata(cluster.project.path("host/key")).expect("it is there").uid(), 0);
}

#[test]
fn kept_links_do_not_make_the_worker_write_outside_of_a_workspace() {
    let cluster = cluster(&[], &[]);
    symlink(".", cluster.project.path("a")).expect("the directory is ours");
    // In the second attempt `a/a/up` is `up`, and would lead to the worker's data directory.
    succeeds(
        &cluster,
        "
steps:
  one:
    retry: 2
    keep: [a/a/, a/a/up/planted/]
    command: |
      [ $DAGMAR_ATTEMPT = 1 ] || exit 0
      rm a; mkdir -p a/a planted; touch a/a/file; ln -s ../.. a/a/up; ln -s . planted/link; exit 1
",
    );
    assert!(!cluster.project.path("w/planted").exists());
}

#[test]
fn a_root_worker_writes_no_files_into_the_store_directory_of_another_user() {
    let Some(mut cluster) = cluster_with_task_user(&[], &[]) else { return };
    let store = cluster.project.path("host/store");
    fs::create_dir(&store).expect("the directory is ours");
    chown(&store, Some(61_235), None).expect("root can");
    Cluster::kill(&mut cluster.coordinator);
    cluster.settings.store = Some(format!("file://{}", store.display()));
    cluster.start_coordinator();
    succeeds(&cluster, "steps: {a: {command: 'echo text >out', catalog: {put: [out]}}}");
    let worker = cluster.worker.take().expect("it runs");
    worker.signal(rustix::process::Signal::INT);
    let log = worker.end().err;
    assert!(log.contains("files go through the coordinator instead"), "{log}");
}

#[test]
fn a_region_sends_the_credentials_of_a_worker_nowhere() {
    let credentials = [
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "not secret"),
        ("AWS_SESSION_TOKEN", "session"),
        ("NO_PROXY", "*"),
    ];
    let cluster = cluster(&[], &credentials);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    listener.set_nonblocking(true).expect("it is ours");
    let host = listener.local_addr().expect("it is bound");
    for region in [format!("x@{host}/"), format!("eu-west-1@{host}#"), "s3".to_owned()] {
        let source = format!("secrets: {{type: aws-secrets-manager, region: '{region}'}}");
        let pipeline = format!("{source}\nsteps: {{a: {{secrets: [KEY], command: 'true'}}}}");
        let ran = run(&cluster, &pipeline, &[]);
        assert!(listener.accept().is_err(), "the worker has connected to {region}");
        assert!(ran.code == Some(1) && ran.err.contains("is not an AWS region"), "{ran:?}");
    }
}

#[test]
fn each_project_gets_its_own_secrets() {
    let cluster = cluster(&[], &[]);
    let response = r#"{"protocol": 1, "result": {"secrets": {"KEY": "%s"}}}"#;
    install(&cluster, "dagmar-test", &format!("printf '{response}' \"$(cat key)\""));
    let command = "{type: command, command: 'echo >>HOST/asked; cat key'}";
    let step = "{secrets: [KEY], command: 'test $KEY = $(cat key)'}";
    for source in [command, "{type: 'exec:test'}"] {
        let pipeline = expand(&cluster, &format!("secrets: {source}\nsteps: {{a: {step}}}"));
        for key in ["first-canary", "second-canary"] {
            let project = TestProject::with(&pipeline);
            project.write("key", key);
            let ran = project.dagmar(&["run", "--on", &cluster.address]);
            assert_eq!(ran.code, Some(0), "{source}, {key}: {ran:?}");
        }
    }
    assert_eq!(cluster.project.read("host/asked"), "\n\n");
}

#[test]
fn a_secret_that_depends_on_an_artifact_is_not_shared_between_runs() {
    let cluster = cluster(&[], &[]);
    let pipeline = "
parameters: {text: none}
secrets: {type: command, command: 'cat key'}
steps:
  a: {command: 'echo $text-canary >key', catalog: {put: [key]}}
  b: {needs: [a], secrets: [KEY], command: 'test $KEY = $(cat key)', catalog: {get: [key]}}
";
    for text in ["text=first", "text=second"] {
        let ran = run(&cluster, pipeline, &["-p", text]);
        assert_eq!(ran.code, Some(0), "{text}: {ran:?}");
    }
}

#[test]
fn pipes_devices_and_huge_files_in_a_virtual_environment_block_no_worker() {
    let cluster = cluster(&[], &[]);
    // An installer that needs no package index, and whose interpreter only lists packages.
    install(
        &cluster,
        "uv",
        "[ $1 != venv ] || { mkdir -p $3/bin; ln -s HOST/lists $3/bin/python; }",
    );
    install(&cluster, "lists", "echo python 3");
    let damages = [
        "rm dagmar-hashes.json; mkfifo dagmar-hashes.json $PWD.new; mv $PWD.new $PWD.lock",
        "rm dagmar-packages.txt; mkfifo dagmar-packages.txt",
        "ln -sf /dev/zero dagmar-hashes.json",
        "truncate -s 1T dagmar-packages.txt dagmar-hashes.json",
        "mkdir -p lib/p/site-packages/a; mkfifo lib/p/site-packages/a/RECORD",
    ];
    for (number, damage) in damages.iter().enumerate() {
        cluster.project.write("requirements.txt", &format!("# environment {number}\n"));
        succeeds(
            &cluster,
            &format!(
                "python: {{requirements: requirements.txt}}\nsteps:\n  \
                 a: {{command: 'cd $VIRTUAL_ENV; {damage}'}}\n  b: {{needs: [a], command: 'true'}}"
            ),
        );
    }
    cluster.project.write("requirements.txt", &"-r requirements.txt\n".repeat(100));
    let pipeline = "python: {requirements: requirements.txt}\nsteps: {a: {command: 'true'}}";
    let ran = run(&cluster, pipeline, &[]);
    assert!(ran.code == Some(1) && ran.err.contains("does it include itself?"), "{ran:?}");
}

#[test]
fn a_pipe_that_the_cache_comes_across_blocks_no_worker() {
    let cluster = cluster(&[], &[]);
    succeeds(&cluster, "steps: {a: {cache: true, command: 'mkdir d; mkfifo d/.gitignore; ls d'}}");
}

/// Removes a tree on drop that would overflow the stack of the test's own cleanup.
struct DeepTree(PathBuf);

impl Drop for DeepTree {
    fn drop(&mut self) {
        let _ = Command::new("rm").arg("-rf").arg(&self.0).output();
    }
}

#[test]
fn deeply_nested_directories_are_removed_and_abort_no_worker() {
    let cluster = cluster(&[], &[]);
    let _tree = DeepTree(cluster.project.path("w/workspaces"));
    let nest = "import os\nfor _ in range(19000): os.mkdir('d'); os.chdir('d')\n";
    cluster.project.write("nest.py", nest);
    succeeds(&cluster, "steps: {a: {command: 'python3 nest.py'}}");
    let is_nested =
        |name: &String| cluster.project.path(&format!("w/workspaces/{name}/d")).exists();
    let is_clean = || !cluster.project.names("w/workspaces").iter().any(is_nested);
    until("the directories are removed", || is_clean().then_some(()));
    succeeds(&cluster, "steps: {a: {command: 'true'}}");
}

#[test]
fn deeply_nested_directories_are_searched_and_abort_no_worker() {
    let cluster = cluster(&[], &[]);
    // Nearly the longest path that the system allows.
    cluster
        .project
        .write("nest.py", "import os\nfor _ in range(1950): os.mkdir('d'); os.chdir('d')");
    let catalog = "{put: ['**/*.x'], optional: true}";
    succeeds(&cluster, &format!("steps: {{a: {{command: python3 nest.py, catalog: {catalog}}}}}"));
}

#[test]
fn a_dotenv_file_cannot_expand_without_limit() {
    let project =
        TestProject::with("secrets: {type: dotenv}\nsteps: {a: {secrets: [A], command: 'true'}}");
    project.write(".env", &format!("A=0123456789\n{}", "A=${A}${A}\n".repeat(22)));
    let ran = project.dagmar(&["run"]);
    assert!(ran.code == Some(1) && ran.err.contains("too much text"), "{ran:?}");
}

#[test]
fn slow_secret_commands_do_not_stop_the_runs_of_others() {
    let cluster = cluster(&[], &[]);
    let slow = "
secrets:
  type: command
  command: 'echo >>HOST/asked; until [ -e HOST/go ]; do sleep 0.05; done; echo canary'
steps: {a: {secrets: [KEY], command: 'true'}}
";
    for id in ["one", "two"] {
        assert_eq!(run(&cluster, slow, &["--detach", "--run-id", id]).code, Some(0));
    }
    until("both commands run", || (cluster.project.read("host/asked") == "\n\n").then_some(()));
    succeeds(&cluster, "steps: {a: {command: 'true'}}");
    // Had this run waited for a command, that one would have missed its deadline.
    cluster.project.write("host/go", "");
    assert_eq!(cluster.dagmar(&["wait", "one", "two"]).code, Some(0));
}
