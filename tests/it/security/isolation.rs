//! Isolation on a worker: a submitter gets neither the daemon's rights and credentials nor the
//! secrets of another project, and cannot block the worker for others.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::isolation::{assert_succeeds, cluster, expand, install, run};
use crate::support::project::{TestProject, wait_until};

#[test]
fn a_secret_command_gets_no_credentials_of_a_worker_without_a_task_user() {
    let cluster = cluster(
        &["--secret", "SHARED"],
        &[("PRIVATE", "private"), ("SHARED", "shared")],
    );
    assert_succeeds(
        &cluster,
        "secrets: {type: command, command: 'echo ${PRIVATE-none} $SHARED | tee HOST/saw'}\n\
         steps: {a: {secrets: [KEY], command: 'true'}}",
    );
    assert_eq!(cluster.project.read("host/saw"), "none shared\n");
}

#[test]
fn a_checkpoint_has_nothing_that_its_links_lead_to_outside() {
    assert_succeeds(
        &cluster(&[], &[]),
        "
steps:
  one:
    retry: 2
    command: |
      cd $DAGMAR_CHECKPOINT
      [ $DAGMAR_ATTEMPT = 1 ] || { echo more >> file; exec test $(ls) = file; }
      touch file; ln -s ../.. up; ln -s $PWD/../.. above; ln -s /etc/passwd users; exit 1
",
    );
}

#[test]
fn a_crafted_region_cannot_leak_worker_credentials() {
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
    for region in [
        format!("x@{host}/"),
        format!("eu-west-1@{host}#"),
        "s3".to_owned(),
    ] {
        let source = format!("secrets: {{type: aws-secrets-manager, region: '{region}'}}");
        let pipeline = format!("{source}\nsteps: {{a: {{secrets: [KEY], command: 'true'}}}}");
        let output = run(&cluster, &pipeline, &[]);
        assert!(
            listener.accept().is_err(),
            "the worker has connected to {region}"
        );
        assert!(
            output.code == Some(1) && output.err.contains("invalid AWS region"),
            "{output:?}"
        );
    }
}

#[test]
fn each_project_gets_its_own_secrets() {
    let cluster = cluster(&[], &[]);
    let response = r#"{"protocol": 1, "result": {"secrets": {"KEY": "%s"}}}"#;
    install(
        &cluster,
        "dagmar-test",
        &format!("printf '{response}' \"$(cat key)\""),
    );
    let command = "{type: command, command: 'echo >>HOST/asked; cat key'}";
    let step = "{secrets: [KEY], command: 'test $KEY = $(cat key)'}";
    for source in [command, "{type: 'exec:test'}"] {
        let pipeline = expand(
            &cluster,
            &format!("secrets: {source}\nsteps: {{a: {step}}}"),
        );
        for key in ["first-canary", "second-canary"] {
            let project = TestProject::with(&pipeline);
            project.write("key", key);
            let output = project.dagmar(&["run", "--on", &cluster.address]);
            assert_eq!(output.code, Some(0), "{source}, {key}: {output:?}");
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
        let output = run(&cluster, pipeline, &["-p", text]);
        assert_eq!(output.code, Some(0), "{text}: {output:?}");
    }
}

#[test]
fn pipes_devices_and_huge_files_in_a_virtual_environment_block_no_worker() {
    let cluster = cluster(&[], &[]);
    // An installer that needs no package index, and whose interpreter only prints its version.
    install(
        &cluster,
        "uv",
        "[ $1 != venv ] || { mkdir -p $3/bin; ln -s HOST/lists $3/bin/python; }",
    );
    install(&cluster, "lists", "echo 3.12");
    let damages = [
        "rm dagmar-hashes.json; mkfifo dagmar-hashes.json $PWD.new; mv $PWD.new $PWD.lock",
        "rm dagmar-python.txt; mkfifo dagmar-python.txt",
        "ln -sf /dev/zero dagmar-hashes.json",
        "truncate -s 1T dagmar-python.txt dagmar-hashes.json",
        "mkdir -p lib/p/site-packages/a; mkfifo lib/p/site-packages/a/RECORD",
    ];
    for (number, damage) in damages.iter().enumerate() {
        cluster
            .project
            .write("requirements.txt", &format!("# environment {number}\n"));
        assert_succeeds(
            &cluster,
            &format!(
                "python: {{requirements: requirements.txt}}\nsteps:\n  \
                 a: {{command: 'cd $VIRTUAL_ENV; {damage}'}}\n  b: {{needs: [a], command: 'true'}}"
            ),
        );
    }

    cluster
        .project
        .write("requirements.txt", &"-r requirements.txt\n".repeat(100));
    let pipeline = "python: {requirements: requirements.txt}\nsteps: {a: {command: 'true'}}";
    let output = run(&cluster, pipeline, &[]);
    assert!(
        output.code == Some(1) && output.err.contains("check for a circular include"),
        "{output:?}"
    );
}

#[test]
fn a_pipe_that_the_cache_comes_across_blocks_no_worker() {
    let cluster = cluster(&[], &[]);
    assert_succeeds(
        &cluster,
        "steps: {a: {cache: true, command: 'mkdir d; mkfifo d/.gitignore; ls d'}}",
    );
}

const PLANTED_PIPES: &str = r#"
steps:
  a: {command: 'true'}
  b: {command: 'true'}
  plant:
    needs: [a, b]
    command: |
      touch $DAGMAR_SCRATCH/used
      for free in $DAGMAR_SCRATCH/../free-*; do
        [ ! -d $free ] || { mkdir $free/.dagmar; mkfifo $free/.dagmar/objects.json; }
      done
      for fence in $(seq $DAGMAR_FENCE $((DAGMAR_FENCE + 5))); do
        mkfifo $(dirname $DAGMAR_PARAMETERS)/$fence.failures.json
      done
  fresh: {needs: [plant], command: 'test -z "$(ls -A $DAGMAR_SCRATCH)"'}
  finalizer: {needs: [fresh], when: always(), command: 'test -f "$DAGMAR_FAILURES"'}
"#;

#[test]
fn pipes_that_a_step_plants_for_later_steps_are_removed() {
    assert_success(TestProject::with(PLANTED_PIPES).dagmar(&["run", "--jobs", "2"]));
}

const HOARDER: &str = r#"
import json, os, socket

os.chdir(os.path.dirname(os.environ["DAGMAR_DATA_SOCKET"]))
request = json.dumps({"token": os.environ["DAGMAR_DATA_TOKEN"], "parameter": "none"}) + "\n"
connections = [socket.socket(socket.AF_UNIX) for _ in range(200)]
served = 0
for number, connection in enumerate(connections):
    connection.connect("socket")
    # The first ones stay idle, and no reply is acknowledged.
    if number >= 150:
        connection.sendall(request.encode())
        served += b"busy" not in connection.recv(100)
assert served == 8, served
assert all(b"busy" in idle.recv(100) for idle in connections[:100])
"#;

#[test]
fn a_step_holds_only_a_few_connections_of_its_worker() {
    let project = TestProject::with("steps: {a: {command: python3 hoard.py}}");
    project.write("hoard.py", HOARDER);
    assert_success(project.dagmar(&["run"]));
}

#[test]
fn a_secret_that_is_too_large_to_mask_is_refused() {
    let project =
        TestProject::with("secrets: {type: dotenv}\nsteps: {a: {secrets: [A], command: 'true'}}");
    project.write(".env", &format!("A={}\n", "x/".repeat(500_000)));
    assert_exit(
        project.dagmar(&["run"]),
        1,
        &["with `A`", "exceed the limit of 128 KiB"],
    );
}

#[test]
fn a_step_cannot_have_countless_outputs() {
    let project =
        TestProject::with("steps: {a: {command: 'seq -f a%.0f=1 200000 >$DAGMAR_OUTPUT'}}");
    assert_exit(project.dagmar(&["run"]), 1, &["at most 100000 outputs"]);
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
    assert_succeeds(&cluster, "steps: {a: {command: 'python3 nest.py'}}");

    let is_nested = |name: &String| {
        cluster
            .project
            .path(&format!("w/workspaces/{name}/d"))
            .exists()
    };

    let is_clean = || !cluster.project.list("w/workspaces").iter().any(is_nested);
    wait_until("the directories are removed", || is_clean().then_some(()));
    assert_succeeds(&cluster, "steps: {a: {command: 'true'}}");
}

#[test]
fn deeply_nested_directories_are_searched_and_abort_no_worker() {
    let cluster = cluster(&[], &[]);
    // Nearly the longest path that the system allows.
    cluster.project.write(
        "nest.py",
        "import os\nfor _ in range(1950): os.mkdir('d'); os.chdir('d')",
    );
    let catalog = "{put: ['**/*.x'], optional: true}";
    assert_succeeds(
        &cluster,
        &format!("steps: {{a: {{command: python3 nest.py, catalog: {catalog}}}}}"),
    );
}

#[test]
fn a_dotenv_file_cannot_expand_without_limit() {
    let project =
        TestProject::with("secrets: {type: dotenv}\nsteps: {a: {secrets: [A], command: 'true'}}");
    project.write(
        ".env",
        &format!("A=0123456789\n{}", "A=${A}${A}\n".repeat(22)),
    );
    let output = project.dagmar(&["run"]);
    assert!(
        output.code == Some(1) && output.err.contains("exceeds the size limit"),
        "{output:?}"
    );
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
        assert_eq!(
            run(&cluster, slow, &["--detach", "--run-id", id]).code,
            Some(0)
        );
    }

    wait_until("both commands run", || {
        (cluster.project.read("host/asked") == "\n\n").then_some(())
    });
    assert_succeeds(&cluster, "steps: {a: {command: 'true'}}");

    // Had this run waited for a command, that one would have missed its deadline.
    cluster.project.write("host/go", "");
    assert_eq!(cluster.dagmar(&["wait", "one", "two"]).code, Some(0));
}
