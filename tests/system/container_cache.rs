//! The cache treats a step in a container like the same step on the host.

use std::os::unix::fs::{chown, symlink};
use std::os::unix::process::CommandExt;

use serde_json::json;

use crate::container_hosts::Host;
use crate::containers::Engine;
use crate::namespace_isolation::Teams;
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::{RunningCommand, TestProject, wait_until};

const STEPS: &str = "
container: IMAGE
cache: true
steps:
  appends: {command: 'echo x >>log'}
  copies: {command: 'cat link >$DAGMAR_SCRATCH/t; cat $DAGMAR_SCRATCH/t >copy'}
  lists: {command: 'echo *.csv >../list', working_dir: data}
  probes: {command: 'if [ -e flag ]; then echo yes; fi >probe'}
";

/// Builds images that have only a static program, which copies a character from `in` to `out`. Its
/// argument is the mode in which it opens `out`. No dynamic program can start in the second image.
const STATIC_IMAGES: &str = r#"
mkdir static; mkdir -m 777 static/volume
cc -static -include stdio.h -o static/copy -x c - <<END
int main(int n, char **argv) { return fputc(fgetc(fopen("in", "r")), fopen("out", argv[1])) < 0; }
END
cc -shared -o static/fail.so -x c - <<END
__attribute__((constructor)) void fail() { __builtin_exit(1); }
END
tar -C static -c . | docker import - static
tar -C static -c . | docker import --change 'ENV LD_PRELOAD=/fail.so' - preloads
tar -C static -c . | docker import --change 'VOLUME /volume' - volume
"#;

fn run(host: &Host, project: &TestProject, id: &str) {
    assert_success(host.dagmar(project, &["run", "--run-id", id]).wait());
}

fn is_hit(host: &Host, project: &TestProject, step: &str) -> bool {
    let why = host.dagmar(project, &["why", "--cache", step]).wait();
    why.out.contains("cache hit")
}

/// `image` is `false` for the host.
fn check_rules_of_reuse(host: &Host, image: &str) {
    let project = TestProject::with(&STEPS.replace("IMAGE", image));
    let hits_of = |id: &str| {
        run(host, &project, id);
        let mut steps = vec!["appends", "copies", "lists", "probes"];
        steps.retain(|step| is_hit(host, &project, &format!("{id}/{step}")));
        steps
    };
    let files = || ["log", "copy", "list", "probe"].map(|name| project.read(name));
    std::fs::create_dir(project.path("data")).expect("it is writable");
    project.write("data/a.csv", "1");
    symlink("data/a.csv", project.path("link")).expect("it is writable");
    run(host, &project, "first");

    project.remove("copy");
    project.write("unrelated", "");
    assert_eq!(hits_of("same"), ["copies", "lists", "probes"], "{image}");
    // The step that appends is up to date.
    assert_eq!(files(), ["x\n", "1", "a.csv\n", ""], "{image}");

    for name in ["data/a.csv", "data/b.csv", "flag", "log"] {
        project.write(name, "2");
    }
    assert_eq!(hits_of("changed"), [""; 0], "{image}");
    assert_eq!(files(), ["2x\n", "2", "a.csv b.csv\n", "yes\n"], "{image}");
}

fn check_other_writer(host: &Host) {
    // The step waits for a file in its scratch directory, which is not an input.
    let command = ": >$DAGMAR_SCRATCH/go; echo $DAGMAR_SCRATCH >began
                   until [ -s $DAGMAR_SCRATCH/go ]; do sleep 0.01; done
                   echo own >/tmp/own; cat /tmp/own >own";
    let step = json!({"container": host.image, "cache": true, "command": command});
    let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
    let first = host.dagmar(&project, &["run"]);
    let scratch = wait_until("the step runs", || {
        project.read("began").strip_suffix('\n').map(str::to_owned)
    });
    project.write("shard", "of another step");
    project.write(&format!("{scratch}/go"), "go");
    assert_success(first.wait());

    project.remove("shard");
    project.remove("own");
    run(host, &project, "second");
    assert_eq!(project.read("own"), "own\n");
    assert!(!project.path("shard").exists());
}

fn check(host: &Host) {
    check_rules_of_reuse(host, "false");
    check_rules_of_reuse(host, &host.image);
    check_other_writer(host);
}

#[test]
fn docker_reuses_what_the_host_reuses() {
    check(&Host::docker());
}

#[test]
fn rootless_podman_reuses_what_the_host_reuses() {
    check(&Host::rootless_podman());
}

#[test]
fn apptainer_reuses_what_the_host_reuses() {
    check(&Host::apptainer());
}

/// Some builds of squashfuse never answer a request for the time of birth of a file.
#[test]
fn the_tracer_does_not_hang_in_an_image_that_fuse_serves() {
    let host = Host::apptainer();
    let step = json!({"container": host.image, "cache": true, "command": "cat /image"});
    let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
    let mut command = host.command(&project, &["run"]);
    // Root can always open /dev/fuse, and needs it in a user namespace.
    command.uid(0).gid(0);
    command.env_remove("APPTAINER_UNSQUASH");
    command.env("APPTAINER_USERNS", "true");
    chown(project.path(""), Some(0), Some(0)).expect("the test runs as root");
    assert_success(RunningCommand::start(command).wait());
}

#[test]
fn the_tracer_needs_nothing_from_the_image_and_admits_what_it_cannot_see() {
    let host = Host::docker();
    host.sh(STATIC_IMAGES);
    let project_in = |image: &str, mode: &str| {
        let step = json!({"container": image, "cache": true, "command": ["/copy", mode]});
        let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
        project.write("in", "1");
        project
    };

    let project = project_in("static", "w");
    run(&host, &project, "first");
    project.remove("out");
    run(&host, &project, "second");
    assert!(is_hit(&host, &project, "second/a"));
    assert_eq!(project.read("out"), "1");

    let project = project_in("preloads", "a");
    assert_exit(
        host.dagmar(&project, &["run"]).wait(),
        0,
        &["the tracer cannot start"],
    );
    assert_eq!(project.read("out"), "1", "the command ran once");

    let project = project_in("volume", "w");
    symlink("/volume/out", project.path("out")).expect("it is writable");
    assert_exit(
        host.dagmar(&project, &["run"]).wait(),
        0,
        &["it used /volume/out"],
    );
}

#[test]
fn a_container_of_the_broker_depends_on_the_files_of_its_namespace() {
    let engine = Engine::start();
    let socket = format!("unix://{}", engine.project.path("socket").display());
    let teams = Teams::start(&[], &[("DOCKER_HOST", &socket)]);
    let command = "echo $DAGMAR_RUN; cat $XDG_CACHE_HOME/n";
    let output_of = |run: &str| {
        teams.submit(
            run,
            json!({"container": "tools:1", "cache": true, "command": command}),
        );
        teams.finish(run)
    };

    teams.shell("ml/one", "echo 1 >$XDG_CACHE_HOME/n");
    assert_eq!(output_of("ml/first"), "first\n1\n");
    assert_eq!(output_of("ml/same"), "first\n1\n");
    teams.shell("ml/two", "echo 2 >$XDG_CACHE_HOME/n");
    assert_eq!(output_of("ml/changed"), "changed\n2\n");
}
