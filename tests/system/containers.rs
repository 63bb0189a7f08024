//! Steps in containers, with a real engine.

use std::fs::File;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;

use crate::container_gpus;
use crate::out_of_memory::oom_killer;
use crate::support::project::{RunningCommand, TestProject, run_with_input, signal, wait_until};
use crate::tools::{require_program, require_root};

/// Copies a shell and a few programs of this machine with their libraries to the directory `root`.
pub const ROOT_FILE_SYSTEM: &str = r#"
set -e
mkdir -p root/bin root/tmp
chmod 1777 root/tmp
for program in sh cat sleep id mkdir setsid; do
  path=$(command -v "$program")
  for file in $(ldd "$path" | grep -o '/[^ ]*'); do
    mkdir -p "root$(dirname "$file")"
    cp -L "$file" "root$file"
  done
  cp -L "$path" "root/bin/$program"
done
echo made of tools >root/image
"#;

const STEPS: &str = r#"
parameters: {city: Oslo}
env: {LEVEL: 3}
container: tools:1
steps:
  inside:
    env: {OWN: yes}
    resources: {cpus: 0.5, memory: 64MB}
    command: |
      echo "$city $LEVEL $OWN ${OUTSIDE:-none}"
      cat /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || cat /sys/fs/cgroup/memory.max
      echo text > made
      export DAGMAR_PRM_second=two
      echo n=4 > $DAGMAR_OUTPUT
  outside: {needs: [inside], container: false, command: 'cat made; echo "$second $n $OUTSIDE"'}
  passed: {pass_env: [OUTSIDE], command: 'test -n "$OUTSIDE"'}
  fails: {needs: [outside, passed], command: 'exit 3'}
"#;

/// A private container engine, which is stopped on drop.
pub struct Engine {
    pub project: TestProject,
    daemon: Child,
}

impl Engine {
    /// Changes neither networks nor the firewall.
    pub fn start() -> Engine {
        require_root();
        require_program("dockerd", "docker.io");
        let project = TestProject::new();
        let log = File::create(project.path("log")).expect("the directory is writable");
        let mut command = Command::new("dockerd");
        command.env("PATH", container_gpus::path_with_hook());
        for (option, name) in [
            ("--data-root", "data"),
            ("--exec-root", "run"),
            ("-p", "pid"),
        ] {
            command.arg(option).arg(project.path(name));
        }

        command.args([
            "--bridge=none",
            "--iptables=false",
            "--ip6tables=false",
            "--host",
        ]);
        command.arg(format!("unix://{}", project.path("socket").display()));
        let daemon = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        let engine = Engine {
            project,
            daemon: daemon.expect("dockerd starts"),
        };
        wait_until("the engine answers", || {
            engine.docker(&["version"]).status.success().then_some(())
        });
        let import = format!("{ROOT_FILE_SYSTEM}tar -C root -c . | docker import - tools:1");
        let output = engine
            .command("sh")
            .args(["-c", &import])
            .output()
            .expect("sh starts");
        assert!(output.status.success(), "{output:?}");
        engine
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.project.path(""));
        command.env(
            "DOCKER_HOST",
            format!("unix://{}", self.project.path("socket").display()),
        );
        command
    }

    fn docker(&self, arguments: &[&str]) -> std::process::Output {
        self.command("docker")
            .args(arguments)
            .output()
            .expect("docker starts")
    }

    /// The names of all containers.
    pub fn containers(&self) -> String {
        let output = self.docker(&["ps", "--all", "--format", "{{.Names}}"]);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Starts the program with this engine.
    fn dagmar(&self, project: &TestProject, arguments: &[&str]) -> RunningCommand {
        let mut command = project.command(arguments);
        command.env(
            "DOCKER_HOST",
            format!("unix://{}", self.project.path("socket").display()),
        );
        command.env("OUTSIDE", "here");
        RunningCommand::start(command)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        signal(self.daemon.id(), Signal::TERM);
        let _ = self.daemon.wait();
        // The daemon leaves this mount behind, which would keep the directory from being deleted.
        let network = self.project.path("run/netns/default");
        let _ = Command::new("umount").arg(network).output();
    }
}

#[test]
fn a_step_runs_in_the_container_that_it_names() {
    let engine = Engine::start();
    let project = TestProject::with(STEPS);
    let run = engine.dagmar(&project, &["run", "--run-id", "r"]).wait();
    assert_eq!(run.code, Some(1), "{}", run.err);

    let output = |step: &str| project.dagmar(&["logs", &format!("r/{step}")]).out;
    assert_eq!(
        output("inside"),
        format!("Oslo 3 yes none\n{}\n", 64_000_000 / 4096 * 4096)
    );
    assert_eq!(output("outside"), "text\ntwo 4 here\n");

    let record = project.run_log("r").expect("the run has a log");
    let image = engine.docker(&["image", "inspect", "tools:1", "--format", "{{.Id}}"]);
    let image = String::from_utf8_lossy(&image.stdout);
    for step in ["inside", "fails"] {
        let code = &record["steps"][step]["code_identities"][1];
        assert_eq!(code["code_identifier"], image.trim(), "{step}");
        assert_eq!(code["code_identifier_type"], "docker");
    }

    assert!(record["steps"]["outside"]["code_identities"][1].is_null());
    assert_eq!(record["steps"]["fails"]["attempts"][0]["message"], "exit 3");
    assert_eq!(engine.containers(), "");

    // The executor setting of Magnus and runnable runs every task in a container.
    let other = TestProject::with("steps: {a: {command: 'echo \"$GREETING\"; cat /image'}}\n");
    let executor = "executor: {type: local-container, config: {docker_image: 'tools:1', \
                    environment: {GREETING: hello}}}\n";
    other.write("config.yaml", executor);
    let run = engine
        .dagmar(&other, &["run", "--run-id", "o", "-c", "config.yaml"])
        .wait();
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(other.dagmar(&["logs", "o/a"]).out, "hello\nmade of tools\n");

    check_retagged_image(&engine);

    let missing = TestProject::with("steps: {a: {container: 'localhost:1/none', command: x}}\n");
    let run = engine.dagmar(&missing, &["run"]).wait();
    assert!(
        run.err.contains("cannot pull image `localhost:1/none`"),
        "{}",
        run.err
    );
}

fn check_retagged_image(engine: &Engine) {
    let project = TestProject::with(
        "steps: {a: {container: app, cache: true, command: 'echo v=${V:-1} > $DAGMAR_OUTPUT'}}",
    );
    let sh = |text: &str| {
        let output = engine
            .command("sh")
            .args(["-c", text])
            .output()
            .expect("sh starts");
        assert!(output.status.success(), "{output:?}");
    };

    let dagmar = |line: &str| {
        engine
            .dagmar(&project, &line.split(' ').collect::<Vec<_>>())
            .wait()
    };

    sh("docker tag tools:1 app");
    dagmar("run --run-id old");
    dagmar("run --run-id same");
    assert_eq!(
        dagmar("why --cache same/a").out,
        "same/a  cache hit: reused the result of old/a\n"
    );
    assert_eq!(
        dagmar("run --dry-run --use-cached old").out,
        "a  keeps its result\n"
    );

    sh("tar -C root -c . | docker import --change 'ENV V=2' - app");
    assert_eq!(
        dagmar("run --dry-run --use-cached old").out,
        "a  runs: container image changed\n"
    );

    dagmar("run --run-id new");
    assert_eq!(
        project.run_log("new").expect("the run has a log")["parameters"]["v"],
        2
    );

    let rerun = dagmar("reproduce old -v");
    assert!(rerun.out.contains("a  output v  identical"), "{rerun:?}");
    sh("docker rmi tools:1");
    let rerun = dagmar("reproduce old");
    assert!(
        rerun.code == Some(1)
            && rerun
                .out
                .contains("a  note: ran in another environment: container image"),
        "{rerun:?}"
    );
}

#[test]
fn the_processes_of_a_container_are_measured_and_listed() {
    let engine = Engine::start();
    let project = TestProject::with(
        "steps: {a: {container: 'tools:1', command: 'sleep 1000 & while :; do :; done'}}\n",
    );
    let run = engine.dagmar(&project, &["run", "--run-id", "r"]);
    // The client of the container is idle.
    let step = wait_until("the step uses a CPU", || {
        let shown = project.dagmar(&["show", "r", "--stacks", "-o", "json"]);
        let steps: serde_json::Value = serde_json::from_str(&shown.out).ok()?;
        (steps[0]["cpus"].as_f64()? > 0.2).then(|| steps[0].clone())
    });
    let stacks = step["stacks"].as_str().unwrap();
    assert!(stacks.contains("MB): sleep 1000\n"), "{stacks}");

    assert_eq!(project.dagmar(&["cancel", "r"]).code, Some(0));
    run.wait();
}

#[test]
fn a_container_ends_with_its_step() {
    let engine = Engine::start();
    let project = TestProject::with(
        "steps: {a: {container: 'tools:1', command: 'echo $$ > began; sleep 1000 & wait'}}\n",
    );
    let terminations: [(&str, &dyn Fn(RunningCommand)); 3] = [
        ("cancelled", &|run| {
            assert_eq!(project.dagmar(&["cancel", "@latest"]).code, Some(0));
            run.wait();
        }),
        ("its run is killed", &|run| {
            run.signal(Signal::KILL);
            run.wait();
        }),
        ("its run and its supervisor are killed", &|run| {
            let supervisors = project.processes_of("__supervisor");
            run.signal(Signal::KILL);
            for pid in supervisors {
                signal(pid, Signal::KILL);
            }
            run.wait();
        }),
    ];
    for (description, end) in terminations {
        let run = engine.dagmar(&project, &["run"]);
        wait_until("the step runs", || {
            project.path("began").exists().then_some(())
        });
        assert_eq!(engine.containers().lines().count(), 1);
        end(run);
        wait_until(description, || engine.containers().is_empty().then_some(()));
        project.wait_until_idle();
        project.remove("began");
    }
}

#[test]
fn an_oom_killed_container_is_retried_with_more_memory() {
    let engine = Engine::start();
    let _alone = oom_killer();
    let project = TestProject::with(
        r#"
steps:
  eat:
    container: tools:1
    resources: {memory: 64MB}
    command: |
      x=12345678 i=0
      while [ $i -lt 24 ]; do x=$x$x; i=$((i + 1)); done
      echo ${#x}
      sleep 5 # for the engine's next sample
"#,
    );
    let run = engine.dagmar(&project, &["run", "--run-id", "r"]).wait();
    assert_eq!(run.code, Some(0), "{run:?}");

    let shown = project.dagmar(&["show", "r/eat"]).out;
    assert!(shown.contains("killed: out of memory"), "{shown}");
    assert!(shown.contains("\n2        done"), "{shown}");
    assert_eq!(project.dagmar(&["logs", "r/eat:2"]).out, "134217728\n");

    let record = project.run_log("r").expect("the run has a log");
    let step = &record["steps"]["eat"];
    assert!(
        step["attempts"][1]["usage"]["peak_memory_bytes"].as_u64() > Some(128 << 20),
        "{step}"
    );
    assert!(step["code_identities"][2].is_null(), "{step}");
}

#[test]
fn a_container_sees_no_other_run_and_no_secret_and_has_a_shell() {
    let engine = Engine::start();
    let project = TestProject::with(
        "
secrets: {type: dotenv}
parameters: {city: Oslo}
steps:
  mine: {secrets: [KEY], command: 'true'}
  look:
    needs: [mine]
    container: tools:1
    env: {LEVEL: 3}
    command: '[ ! -e .dagmar/runs ] && [ ! -s .env ] && cat f && exit 7'
",
    );
    project.write(".env", "KEY=hidden-from-all\n");
    project.write("f", "a file\n");
    assert_eq!(
        engine
            .dagmar(&project, &["run", "--run-id", "r"])
            .wait()
            .code,
        Some(1)
    );
    assert_eq!(project.dagmar(&["logs", "r/look"]).out, "a file\n");
    assert_eq!(project.read(".env"), "KEY=hidden-from-all\n");

    for flags in [&[][..], &["--in-place"]] {
        let mut command = project.command(&[&["shell", "r/look"], flags].concat());
        command.env(
            "DOCKER_HOST",
            format!("unix://{}", engine.project.path("socket").display()),
        );
        let output = run_with_input(
            command,
            "echo $city $LEVEL; cat /image; step; echo code $?\n",
        );
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(
            output
                .out
                .starts_with("Oslo 3\nmade of tools\na file\ncode 7\n"),
            "{output:?}"
        );
    }
    assert_eq!(engine.containers(), "");
}

#[test]
fn a_container_gets_read_only_inputs_and_returns_a_directory_from_its_scratch_space() {
    let engine = Engine::start();
    let project = TestProject::with(
        r#"
parameters: {data: {type: dir, default: raw}}
container: tools:1
steps:
  make:
    command: |
      ! (echo changed > "$data/a")
      model=$DAGMAR_SCRATCH/model
      mkdir "$model" && cat "$data/a" > "$model/weights"
    returns: [{name: model, type: dir}]
  use: {needs: [make], command: 'cat "$model/weights"'}
"#,
    );
    std::fs::create_dir(project.path("raw")).expect("it can be created");
    project.write("raw/a", "original\n");
    let run = engine.dagmar(&project, &["run", "--run-id", "r"]).wait();
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "r/use"]).out, "original\n");
}
