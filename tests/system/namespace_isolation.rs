//! Namespaces on one worker that runs as root, checked with canaries from inside steps.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use crate::container_gpus::StandIns;
use crate::containers::Engine;
use crate::out_of_memory::{MemoryCgroup, oom_killer};
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::isolation::{cluster, run, set_mode, start_worker};
use crate::support::project::{CommandOutput, TestProject, wait_until};
use crate::tools::{require, require_root};

const AS_NOBODY: [&str; 2] = ["--task-user", "65534"];
/// Keeps a step running until the test lets it go.
const HOLD: &str = "echo ready; until [ -e HOST/go ]; do sleep 0.05; done";
/// The users of namespaces may be unable to read the Python in root's PATH.
const SYSTEM_PATH: (&str, &str) = ("PATH", "/usr/bin:/bin");

/// A cluster with one worker. Runs are written `NAMESPACE/ID`, and have one step.
pub struct Teams(pub Cluster);

impl Teams {
    pub fn only_default(flags: &[&str], variables: &[(&str, &str)]) -> Teams {
        require_root();
        Teams(cluster(
            &[&AS_NOBODY, flags].concat(),
            &[&[SYSTEM_PATH], variables].concat(),
        ))
    }

    pub fn start(flags: &[&str], variables: &[(&str, &str)]) -> Teams {
        let teams = Teams::only_default(flags, variables);
        teams.create_namespaces();
        teams
    }

    pub fn create_namespaces(&self) {
        for name in ["ml", "etl"] {
            assert_success(self.0.dagmar(&["namespace", "create", name]));
        }
    }

    pub fn submit_pipeline(&self, name: &str, pipeline: &Json) {
        let (namespace, id) = name.split_once('/').expect("it has a namespace");
        let flags = ["--namespace", namespace, "--run-id", id, "--detach"];
        assert_success(run(&self.0, &pipeline.to_string(), &flags));
    }

    pub fn submit(&self, name: &str, step: Json) {
        self.submit_pipeline(name, &json!({"steps": {"a": step}}));
    }

    pub fn dagmar(&self, command: &str, name: &str) -> CommandOutput {
        let (namespace, id) = name.split_once('/').expect("it has a namespace");
        self.0.dagmar(&[command, id, "--namespace", namespace])
    }

    fn await_text(&self, command: &str, name: &str, text: &str) -> String {
        let output = || self.dagmar(command, &format!("{name}/a")).out;
        wait_until(text, || {
            Some(output()).filter(|output| output.contains(text))
        })
    }

    /// Waits for a run to succeed, and returns its output.
    #[track_caller]
    pub fn finish(&self, name: &str) -> String {
        let ended = self.dagmar("wait", name);
        let logs = self.dagmar("logs", &format!("{name}/a"));
        assert_eq!(ended.code, Some(0), "{name}: {ended:?} {logs:?}");
        logs.out
    }

    #[track_caller]
    pub fn shell(&self, name: &str, script: &str) -> String {
        self.submit(name, json!({"command": script}));
        self.finish(name)
    }

    pub fn restart_worker(&mut self) {
        Cluster::kill(&mut self.0.worker);
        start_worker(&mut self.0, &AS_NOBODY);
    }
}

impl Drop for Teams {
    fn drop(&mut self) {
        if let Some(worker) = self.0.worker.take() {
            worker.signal(Signal::INT);
            eprintln!("{}", worker.wait().err);
        }
    }
}

/// Leaves canaries wherever a step keeps something, and prints their paths.
const VICTIM: &str = r#"
for file in $PWD/file $HOME/file $TMPDIR/file $XDG_CACHE_HOME/file $DAGMAR_SCRATCH/file HOST/$$; do
  echo canary >$file; echo $file
done
echo $DAGMAR_PARAMETERS /proc/$$/cmdline /proc/$$/environ /proc/$$/cwd/file
echo $$ >HOST/pid
"#;

#[test]
fn a_step_reaches_no_file_or_process_of_another_namespace() {
    let teams = Teams::start(&[], &[]);
    for (victim, other) in [("ml", "etl"), ("etl", "default"), ("default", "ml")] {
        let name = format!("{victim}/r");
        let step = json!({"command": format!("{VICTIM}{HOLD}")});
        teams.submit_pipeline(
            &name,
            &json!({"parameters": {"p": "canary"}, "steps": {"a": step}}),
        );
        let paths = teams
            .await_text("logs", &name, "ready")
            .replace("ready", "")
            .replace('\n', " ");
        let pid = teams.0.project.read("host/pid");
        teams.0.project.remove("host/pid");
        let probe = format!(
            "exec 2>/dev/null; grep -l canary {paths} || true; ! kill -0 {} || echo signal",
            pid.trim()
        );
        assert_eq!(
            teams.shell(&format!("{other}/spy"), &probe),
            "",
            "{other} reaches {victim}"
        );
        assert_eq!(
            teams
                .shell(&format!("{victim}/control"), &probe)
                .lines()
                .count(),
            11
        );
    }
}

#[test]
fn runs_share_a_fork_server_only_while_they_share_a_home() {
    let teams = Teams::only_default(&[], &[]);
    let work = "import os\ndef f(): print(os.getppid(), 'forkserver' in open('/proc/%d/cmdline' % os.getppid()).read())";
    teams.0.project.write("work.py", work);
    let server_of = |name: &str| {
        teams.submit(name, json!({"command_type": "python", "command": "work.f"}));
        let output = teams.finish(name);
        assert!(output.contains("True"), "{output}");
        output
    };
    assert_eq!(server_of("default/a"), server_of("default/b"));

    teams.create_namespaces();
    assert_ne!(server_of("ml/a"), server_of("ml/b"));
}

#[test]
fn each_namespace_compiles_its_own_sdk_once() {
    let teams = Teams::start(&[], &[]);
    let work = "import sys\n\
        def f():\n \
            events = []\n \
            sys.addaudithook(lambda event, _: events.append(event))\n \
            import dagmar.authoring.yaml as module\n \
            print(events.count('compile'), module.__cached__)";
    teams.0.project.write("work.py", work);
    let step = json!({"command_type": "python", "command": "work.f", "warm": false});
    let [first, second, other] = ["ml/a", "ml/b", "etl/a"].map(|name| {
        teams.submit(name, step.clone());
        teams.finish(name)
    });
    assert!(!first.starts_with("0 ") && !other.starts_with("0 "));
    let bytecode = second.trim().strip_prefix("0 ").expect(&second);

    let planting = format!("touch {bytecode} 2>&- || echo refused");
    assert_eq!(teams.shell("etl/b", &planting), "refused\n");
    let beside_sources = format!("touch $(dirname {bytecode})/../new.py 2>&- || echo refused");
    assert_eq!(teams.shell("ml/c", &beside_sources), "refused\n");
}

#[test]
fn a_run_has_its_own_home_and_shares_only_the_cache_of_its_namespace() {
    let teams = Teams::start(&[], &[]);
    let script =
        "for it in HOME TMPDIR XDG_CACHE_HOME; do mkdir $(printenv $it)/x 2>&- || echo $it; done";
    let found = ["ml/a", "ml/b", "etl/a"].map(|name| teams.shell(name, script));
    assert_eq!(found, ["", "XDG_CACHE_HOME\n", ""]);

    let body = "os.mkdir(os.path.expanduser('~/x')); print(open('/proc/%d/cmdline' % os.getppid()).read())";
    teams.0.project.write(
        "work.py",
        &format!("import os\ndef nothing(): pass\ndef f(): {body}"),
    );
    let steps = json!({
        "first": {"command_type": "python", "command": "work.nothing"},
        "a": {"command_type": "python", "command": "work.f", "needs": ["first"]},
    });
    for name in ["ml/c", "ml/d", "etl/c"] {
        teams.submit_pipeline(name, &json!({"steps": steps}));
        assert!(teams.finish(name).contains("forkserver"), "{name}");
    }

    assert_success(teams.dagmar("rm", "etl/a"));
    let homes = || teams.0.project.list("w/namespaces/etl/homes");
    wait_until("the home is removed", || homes().is_empty().then_some(()));
}

#[test]
fn default_is_confined_once_the_cluster_has_another_namespace() {
    let shared = TempDir::new_in("/run").expect("root can");
    set_mode(shared.path(), 0o777);
    let shared = shared.path().display();
    let teams = Teams::only_default(&["--allow-write", &format!("ml:{shared}")], &[]);
    let probe = format!(
        "echo $(grep NoNewPrivs /proc/self/status) $(umask) $(touch {shared}/$$ 2>&- && echo wrote)"
    );
    teams.submit(
        "default/old",
        json!({"command": format!("echo >~/left; {HOLD}; {probe}")}),
    );
    teams.await_text("logs", "default/old", "ready");
    teams.create_namespaces();
    assert_eq!(teams.shell("default/new", &probe), "NoNewPrivs: 1 0077\n");
    assert_eq!(teams.shell("ml/new", &probe), "NoNewPrivs: 1 0077 wrote\n");

    let readable = "cd HOST/../w; find . work/left worker logs blobs supervisor workspaces namespaces \
                    namespaces/ml/supervisor -maxdepth 0 '(' -readable -o -writable ')' \
                    ! '(' -type s ! -writable ')' 2>&- || true";
    assert_eq!(teams.shell("ml/spy", readable), "");

    teams.0.project.write("host/go", "");
    assert_eq!(
        teams.finish("default/old"),
        "ready\nNoNewPrivs: 0 0022 wrote\n"
    );
}

#[test]
fn secrets_exist_only_for_the_namespaces_that_they_are_granted_to() {
    let files = TestProject::new();
    files.write("KEY", "canary-in-file");
    set_mode(&files.path(""), 0o700);
    let directory = files.path("").display().to_string();
    let variables = [
        ("KEY", "canary-in-variable"),
        ("CREDENTIALS_DIRECTORY", &directory),
    ];
    let teams = Teams::start(
        &["--secret", "ml:KEY", "--secret-file", "ml:KEY"],
        &variables,
    );
    let helper = "grep -q 'NoNewPrivs:.1' /proc/self/status && printenv KEY";
    let step = json!({"secrets": ["KEY"], "command": "echo ${#KEY}"});
    for (id, secrets, length, refusal) in [
        ("env", json!({"type": "env"}), "18\n", "--secret"),
        (
            "files",
            json!({"type": "files"}),
            "14\n",
            "the secret `KEY`",
        ),
        (
            "command",
            json!({"type": "command", "config": {"command": helper}}),
            "18\n",
            "cannot read secret",
        ),
    ] {
        let pipeline = json!({"secrets": secrets, "steps": {"a": step}});
        let [granted, other] = ["ml", "etl"].map(|namespace| format!("{namespace}/{id}"));
        teams.submit_pipeline(&granted, &pipeline);
        assert_eq!(teams.finish(&granted), length);
        teams.submit_pipeline(&other, &pipeline);
        teams.await_text(
            if id == "command" { "show" } else { "why" },
            &other,
            refusal,
        );
    }

    assert!(!teams.0.project.contains("c", "canary-in"));
    set_mode(&files.path(""), 0o755);
    teams.submit("default/open", json!({"command": "true"}));
    teams.await_text(
        "why",
        "default/open",
        "could read the secrets of other namespaces",
    );
}

#[test]
fn a_restarted_worker_adopts_the_steps_of_all_namespaces() {
    let mut teams = Teams::start(&[], &[]);
    let step = json!({
        "command": format!("id -u; {HOLD}; echo $DAGMAR_ATTEMPT | tee ~/out out"),
        "catalog": {"put": ["out"]},
        "idempotent": false,
    });
    let before = ["ml/r", "etl/r"].map(|name| {
        teams.submit(name, step.clone());
        teams.await_text("logs", name, "ready")
    });
    assert_ne!(before[0], before[1]);

    teams.restart_worker();
    assert_eq!(teams.shell("ml/later", "id -u; echo ready"), before[0]);
    teams.0.project.write("host/go", "");
    assert_eq!(
        ["ml/r", "etl/r"].map(|name| teams.finish(name)),
        before.map(|output| output + "1\n")
    );
}

#[test]
fn a_step_that_kills_its_supervisor_disturbs_no_other_namespace() {
    let teams = Teams::start(&[], &[]);
    teams.submit("ml/r", json!({"command": HOLD, "idempotent": false}));
    teams.await_text("logs", "ml/r", "ready");
    teams.shell(
        "etl/r",
        "if mkdir HOST/once 2>&-; then kill -9 $PPID $$; fi",
    );
    teams.0.project.write("host/go", "");
    teams.finish("ml/r");
}

/// `tests/deploy/cgroup_v2` checks the same with version 2.
#[test]
fn the_cpu_weight_of_a_namespace_follows_its_requests_and_cannot_be_evaded() {
    const HIERARCHY: &str = "/sys/fs/cgroup/cpu";
    require(Path::new(HIERARCHY).exists(), "cgroups of version 1");
    let mut teams = Teams::start(&[], &[]);
    let script = format!(
        "own={HIERARCHY}$(grep -E ':cpu[,:]' /proc/self/cgroup | cut -d : -f 3); echo $own; {HOLD}
        for it in $own/cpu.shares $own/../cgroup.procs; do ! (echo $$ >$it) || exit 1; done"
    );
    let cgroups = [("ml/r", 3), ("etl/r", 1)].map(|(name, cpus)| {
        teams.submit(
            name,
            json!({"command": script, "resources": {"cpus": cpus}}),
        );
        teams
            .await_text("logs", name, "ready")
            .replace("\nready\n", "")
    });
    let await_weights = |expected: [&str; 2]| {
        let read = |cgroup| fs::read_to_string(format!("{cgroup}/cpu.shares")).expect("it exists");
        wait_until("the weights", || {
            (cgroups.each_ref().map(read) == expected).then_some(())
        });
    };

    await_weights(["3072\n", "1024\n"]);
    fs::write(format!("{}/cpu.shares", cgroups[0]), "2").expect("root can");
    teams.restart_worker();
    await_weights(["3072\n", "1024\n"]);
    teams.0.project.write("host/go", "");
    teams.finish("ml/r");
    await_weights(["1024\n", "1024\n"]);
}

const MEMORY_USERS: &str = r#"
import os, time

def wait_for(name):
    while not os.path.exists(f"{os.environ['SIGNALS']}/{name}"):
        time.sleep(0.02)

def enter_host():
    print(os.getpid(), "started", flush=True)
    wait_for(os.getpid())

def large():
    enter_host()
    held = b"x" * (30 << 20)
    print("allocated", flush=True)
    wait_for("go")

def many_small():
    enter_host()
    for _ in range(12):
        if os.fork() == 0:
            held = b"x" * (5 << 20)
            wait_for("go")
            os._exit(0)
    os.wait()
    raise MemoryError
"#;

#[test]
fn a_step_within_its_memory_survives_when_another_namespace_exhausts_the_host() {
    let _alone = oom_killer();
    let small_host = MemoryCgroup::create();
    for flags in [&[][..], &["--no-cgroups", "--max-processes", "0"]] {
        let teams = Teams::start(flags, &[]);
        teams.0.project.write("work.py", MEMORY_USERS);
        let start = |name, function: &str, resources: Json| {
            let step = json!({
                "command_type": "python",
                "command": function,
                "resources": resources,
                "idempotent": false,
                "env": {"SIGNALS": "HOST"},
            });
            teams.submit(name, step);
            let pid = teams
                .await_text("logs", name, " started\n")
                .replace(" started\n", "");
            fs::write(small_host.0.join("cgroup.procs"), &pid).expect("root can");
            teams.0.project.write(&format!("host/{pid}"), "");
        };

        start("ml/r", "work.large", json!({"memory": "100MB"}));
        teams.await_text("logs", "ml/r", "allocated");
        let earlier_kills = small_host.oom_kills();
        start("etl/r", "work.many_small", json!({"cpus": 1}));
        assert_eq!(teams.dagmar("wait", "etl/r").code, Some(1));
        assert!(
            small_host.oom_kills() > earlier_kills,
            "the host did not run out of memory"
        );

        teams.0.project.write("host/go", "");
        teams.finish("ml/r");
    }
}

#[test]
fn every_kind_of_step_without_memory_is_preferred_by_the_oom_killer() {
    let engine = Engine::start();
    let socket = format!("unix://{}", engine.project.path("socket").display());
    let teams = Teams::start(&[], &[("DOCKER_HOST", &socket)]);
    let script = "(until [ $(cat /proc/self/oom_score_adj) = 1000 ]; do sleep 0.02; done) & wait";
    teams.0.project.write(
        "work.py",
        &format!("import os\ndef f(): os.system('{script}')"),
    );
    let steps = json!({
        "a": {"command": script},
        "traced": {"command": script, "cache": true},
        "container": {"command": script, "container": "tools:1"},
        "cold": {"command_type": "python", "command": "work.f"},
        "warm": {"command_type": "python", "command": "work.f", "needs": ["cold"]},
        "resident": {"command_type": "python", "command": "work.f", "reuse": true},
    });
    teams.submit_pipeline("ml/r", &json!({"steps": steps}));
    teams.finish("ml/r");
}

#[test]
fn the_operator_can_choose_the_user_of_a_namespace() {
    let teams = Teams::start(&["--task-user", "ml:daemon"], &[]);
    let users = ["ml/r", "etl/r"].map(|name| teams.shell(name, "whoami"));
    assert_eq!(users, ["daemon\n", "dagmar-etl\n"]);
}

#[test]
fn results_are_cached_within_a_namespace() {
    let teams = Teams::start(&[], &[]);
    let command = "echo $(whoami) $(id -gn); echo $DAGMAR_FENCE >$TMPDIR/fence; cat $TMPDIR/fence";
    let [first, second, other] = ["ml/a", "ml/b", "etl/a"].map(|name| {
        teams.submit(name, json!({"command": command, "cache": true}));
        teams.finish(name)
    });
    assert!(
        first.starts_with("dagmar-ml dagmar-ml\n") && second.contains(&first),
        "{first} {second}"
    );
    assert!(other.starts_with("dagmar-etl"), "{other}");
}

#[test]
fn a_store_that_steps_could_read_is_closed_or_else_refused() {
    let mut teams = Teams::start(&[], &[]);
    let store = TestProject::new();
    set_mode(&store.path(""), 0o755);
    Cluster::kill(&mut teams.0.coordinator);
    teams.0.settings.store = Some(format!("file://{}", store.path("").display()));
    teams.0.start_coordinator();
    teams.shell("etl/closed", &format!("! ls {}", store.path("").display()));

    // The coordinator closes the store whenever it first serves a namespace.
    assert_success(teams.0.dagmar(&["ls", "--namespace", "ml"]));
    set_mode(&store.path(""), 0o755);
    teams.submit("ml/open", json!({"command": "true"}));
    teams.await_text("why", "ml/open", "could read the files of other namespaces");
}

#[test]
fn namespaces_never_hold_the_same_gpu() {
    let teams = Teams::start(&["--resource", "gpus=2"], &[]);
    teams.0.project.write(
        "work.py",
        "import os\ndef f(): print(os.getpid(), 'loaded')",
    );
    let resident = json!({"command_type": "python", "command": "work.f", "reuse": true, "resources": {"gpus": 2}});

    // The process stays for the last step.
    let mut steps = json!({"a": resident, "b": {"needs": ["a"], "command": HOLD}, "c": resident});
    steps["c"]["needs"] = json!(["b"]);
    teams.submit_pipeline("default/r", &json!({"steps": steps}));
    let pid = teams
        .await_text("logs", "default/r", "loaded")
        .replace(" loaded\n", "");
    let command = format!("echo $CUDA_VISIBLE_DEVICES; {HOLD}");
    let gpus = ["ml/r", "etl/r"].map(|name| {
        teams.submit(name, json!({"command": command, "resources": {"gpus": 1}}));
        teams.await_text("logs", name, "ready")
    });
    assert_eq!(gpus, ["0\nready\n", "1\nready\n"]);
    assert!(fs::metadata(format!("/proc/{pid}")).is_err());
}

#[test]
fn the_broker_gives_a_container_the_gpu_of_its_lease() {
    let gpus = StandIns::new("broker");
    let engine = Engine::start();
    let host = format!("unix://{}", engine.project.path("socket").display());
    let teams = Teams::start(
        &[],
        &[
            ("DOCKER_HOST", &host),
            ("CUDA_VISIBLE_DEVICES", &gpus.names[1]),
        ],
    );
    let command = "echo $CUDA_VISIBLE_DEVICES /dev/stand-in*";
    teams.submit(
        "ml/r",
        json!({"container": "tools:1", "command": command, "resources": {"gpus": 0.5}}),
    );
    assert_eq!(
        teams.await_text("logs", "ml/r", "stand-in"),
        "0 /dev/stand-in-1\n"
    );
}

#[test]
fn a_container_runs_as_its_namespace_which_cannot_reach_the_engine() {
    let engine = Engine::start();
    let socket = engine.project.path("socket").display().to_string();
    let mut teams = Teams::start(&[], &[("DOCKER_HOST", &format!("unix://{socket}"))]);
    teams.shell("etl/r", &format!("test -e {socket} && test ! -w {socket}"));
    let uid = teams.shell("ml/process", "id -u");
    let command =
        "id -u; cat /image /proc/self/status; echo $HOME/../../../*; echo n=1 >$DAGMAR_OUTPUT
                   echo ready; until [ -e $XDG_CACHE_HOME/$DAGMAR_RUN ]; do sleep 0.05; done";
    let step = json!({"container": "tools:1", "command": command, "idempotent": false});
    for name in ["ml/adopted", "ml/cancelled"] {
        teams.submit(name, step.clone());
        teams.await_text("logs", name, "ready");
    }

    teams.restart_worker();
    teams.shell("ml/release", "touch $XDG_CACHE_HOME/adopted");
    let output = teams.finish("ml/adopted");
    assert!(
        output.starts_with(&uid) && !output.contains("/etl"),
        "{output}"
    );

    for expected in [
        "made of tools",
        "NoNewPrivs:\t1",
        "CapBnd:\t0000000000000000",
        "../ml\n",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }

    assert_success(teams.dagmar("cancel", "ml/cancelled"));
    teams.dagmar("wait", "ml/cancelled");
    assert_eq!(engine.containers(), "");
}

const BROKER_CLIENT: &str = r#"
import os, socket, sys

os.chdir(os.path.dirname(os.environ["DAGMAR_CONTAINER_BROKER"]))

def connect():
    connection = socket.socket(socket.AF_UNIX)
    connection.connect("containers")
    return connection

idle = [connect() for _ in range(100)]
held = []
for token in ["guessed", os.environ["DAGMAR_DATA_TOKEN"], sys.argv[1]]:
    held.append(connect())
    held[-1].sendall(token.encode() + b"\n")
    print(held[-1].recv(100)[4:].decode())
"#;

#[test]
fn the_broker_starts_one_process_for_each_step_with_a_container_and_none_for_others() {
    let engine = Engine::start();
    let socket = format!("unix://{}", engine.project.path("socket").display());
    let teams = Teams::start(&[], &[("DOCKER_HOST", &socket)]);
    let command = "echo $DAGMAR_DATA_TOKEN ready
                   until [ -e $XDG_CACHE_HOME/go ]; do sleep 0.05; done";
    teams.submit(
        "ml/container",
        json!({"container": "tools:1", "command": command}),
    );
    let token = teams
        .await_text("logs", "ml/container", "ready")
        .replace(" ready\n", "");

    teams.0.project.write("client.py", BROKER_CLIENT);
    let replies = teams.shell(
        "ml/r",
        &format!("python3 client.py {token}; touch $XDG_CACHE_HOME/go"),
    );
    let refusal = r#"{"error":"the request is not from a running step"}"#;
    assert_eq!(
        Vec::from_iter(replies.lines()),
        [refusal, refusal, r#"{"busy":true}"#]
    );
    teams.finish("ml/container");
}

#[test]
fn a_namespace_cannot_use_up_the_processes_of_its_host() {
    const HIERARCHY: &str = "/sys/fs/cgroup/pids";
    require(Path::new(HIERARCHY).exists(), "cgroups of version 1");
    let script = format!(
        "limit={HIERARCHY}$(grep :pids: /proc/self/cgroup | cut -d : -f 3)/../pids.max
        test ! -w $limit
        test $(cat $limit) -le $(($(cat /proc/sys/kernel/pid_max) / 2))"
    );
    Teams::start(&[], &[]).shell("ml/r", &script);
}

#[test]
fn a_worker_that_cannot_separate_refuses_several_namespaces() {
    require_root();
    let worker = ["worker", "--join", "127.0.0.1:1", "--task-user", "root"];
    let arguments = [&worker[..], &["--namespace", "ml", "--namespace", "etl"]].concat();
    assert_exit(
        TestProject::new().dagmar(&arguments),
        2,
        &["can serve only one namespace"],
    );
}

#[test]
fn a_side_file_in_the_home_of_a_run_is_suggested_and_ignored() {
    let teams = Teams::start(&[], &[]);
    let report_of = |name: &str, cache: Json| {
        let steps = json!({
            "a": {"command": "echo a >> ~/history"},
            "b": {"command": "cat ~/history; echo b >> ~/history", "needs": ["a"]},
        });
        teams.submit_pipeline(name, &json!({"cache": cache, "steps": steps}));
        teams.dagmar("wait", name).err
    };

    let first = report_of("ml/first", json!(true));
    assert!(
        first.contains(r#"cache: {ignore: ["~/history"]}"#),
        "{first}"
    );
    report_of("ml/pasted", json!({"ignore": ["~/history"]}));
    let last = report_of("ml/last", json!({"ignore": ["~/history"]}));
    assert!(last.contains("2 cached, 0 ran"), "{last}");
}
