//! GPUs with stand-ins for NVIDIA's libraries and for PyTorch. `tests/gpu` needs the real ones.

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};

use dagmar_types::collections::SortedSet;
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::docs;
use crate::support::project::{CommandOutput, RunningCommand, TestProject, wait_until};
use crate::support::workers::worker_entry;

/// Has the parts of PyTorch that the hooks use. A tensor is a number of GiB.
const TORCH_CUDA: &str = r#"
_queued_calls, _fraction = [], 1.0
def _is_compiled(): return True
def _lazy_call(call): _queued_calls.append(call)
def is_available(): return _is_compiled() and bool(__import__("os").getenv("CUDA_VISIBLE_DEVICES"))
def set_per_process_memory_fraction(fraction): globals().update(_fraction=fraction)
def allocate(gib):
    while _queued_calls: _queued_calls.pop()()
    if gib > 80 * _fraction: raise RuntimeError("CUDA out of memory. Tried to allocate")
"#;

const STEPS: &str = r#"
import asyncio, ctypes, os, time
import dagmar as dg
import torch.cuda

@dg.task(gpus=0.125)
def greedy(gib: int) -> str:
    torch.cuda.allocate(gib)
    return os.getenv("XLA_PYTHON_CLIENT_MEM_FRACTION", "all")

@dg.pipeline
def once():
    greedy.options(idempotent=False)(30)

@dg.task
def choose() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"

@dg.task
def load():
    raise RuntimeError("Attempting to deserialize object on a CUDA device but ...")

def embed(cuda, item):
    if item == "assert":
        cuda.fail_assertion()
    cuda.cuCtxPushCurrent_v2(None)
    if cuda.cuCtxSynchronize() or item == "corrupt":
        raise RuntimeError(item)
    return os.getpid()

@dg.task(gpus=2)
class Model:
    def __init__(self):
        self.cuda = ctypes.CDLL("libcuda.so.1")
        self.cuda.cuInit(0)

    def __call__(self, item: str) -> int:
        return embed(self.cuda, item)

@dg.task(gpus=2, concurrency=4)
async def ask(item: str) -> int:
    cuda = ctypes.CDLL("libcuda.so.1")
    cuda.cuInit(0)
    await asyncio.sleep(0 if item == "assert" else 0.3)
    return embed(cuda, item)

@dg.task(gpus=1)
class Slow:
    def __call__(self, item: int) -> int:
        time.sleep(0.1)
        return os.getpid()

@dg.pipeline
def slow_items():
    return Slow().map(list(range(12)), max_parallel=2)

@dg.pipeline
def items():
    return Model().map(["a", "corrupt", "b", "assert", "c", "d"], allow_failures=True)

@dg.pipeline
def concurrent_items():
    return ask.map(["a", "assert", "b", "c"], allow_failures=True)
"#;

/// Prints its device, takes 20 GiB of it, and waits.
const HOLD: &str = "echo $CUDA_VISIBLE_DEVICES > $dir/seen
                    echo $CUDA_VISIBLE_DEVICES $$ 20 >> $LD_LIBRARY_PATH/processes
                    until [ -e $dir/go ]; do sleep 0.01; done";

/// A host with two GPUs of 80 GiB.
struct Host {
    libraries: TempDir,
    /// No other test has these.
    devices: [String; 2],
}

impl Host {
    fn new() -> Host {
        let libraries = TempDir::new().unwrap();
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../gpu/stand_in");
        for (source, library) in [("nvml.c", "libnvidia-ml.so.1"), ("cuda.c", "libcuda.so.1")] {
            let mut compiler = Command::new("cc");
            compiler.args(["-shared", "-fPIC", "-o"]);
            compiler.arg(libraries.path().join(library));
            assert!(
                compiler
                    .arg(sources.join(source))
                    .status()
                    .unwrap()
                    .success()
            );
        }
        let name = libraries.path().file_name().unwrap().to_str().unwrap();
        let devices = [0, 1].map(|index| format!("GPU-{name}-{index}"));
        let host = Host { libraries, devices };
        host.set_devices(["90 Test A", "90 Test A"]);
        host
    }

    /// Each is a utilization and a model.
    fn set_devices(&self, states: [&str; 2]) {
        let [first, second] = &self.devices;
        let text = format!("{first} {}\n{second} {}\n", states[0], states[1]);
        self.write("devices", &text);
    }

    /// Lets a process use these GiB of each device.
    fn occupy(&self, pid: u32, gib: [u32; 2]) {
        let [first, second] = &self.devices;
        let text = format!("{first} {pid} {}\n{second} {pid} {}\n", gib[0], gib[1]);
        self.write("processes", &text);
    }

    fn write(&self, name: &str, text: &str) {
        let draft = self.libraries.path().join("draft");
        fs::write(&draft, text).unwrap();
        fs::rename(draft, self.libraries.path().join(name)).unwrap();
    }

    fn variables(&self) -> Vec<(String, String)> {
        let libraries = self.libraries.path().display().to_string();
        vec![
            ("LD_LIBRARY_PATH".to_owned(), libraries),
            ("CUDA_VISIBLE_DEVICES".to_owned(), self.devices.join(",")),
        ]
    }

    fn start(&self, project: &TestProject, arguments: &[&str]) -> RunningCommand {
        let mut command = project.command(arguments);
        command.envs(self.variables());
        RunningCommand::start(command)
    }

    fn cluster(&self) -> Cluster {
        let settings = ClusterSettings {
            variables: self.variables(),
            ..ClusterSettings::default()
        };
        Cluster::with_settings(new_project(), settings)
    }

    fn locally_and_on_a_cluster(&self, check: impl Fn(&Place<'_>)) {
        let project = new_project();
        check(&Place {
            project: &project,
            dagmar: &|arguments| self.start(&project, arguments).wait(),
        });
        let cluster = self.cluster();
        check(&Place::of(&cluster, &|arguments| on(&cluster, arguments)));
    }
}

/// Unlike `Cluster::dagmar`, this adds nothing after a command.
fn on(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    let target = ["--on", &cluster.address];
    cluster.project.dagmar(&[&target, arguments].concat())
}

fn new_project() -> TestProject {
    let project = TestProject::new();
    fs::create_dir(project.path("torch")).unwrap();
    project.write("torch/__init__.py", "");
    project.write("torch/cuda.py", TORCH_CUDA);
    project.write("steps.py", STEPS);
    project
}

struct Place<'a> {
    project: &'a TestProject,
    dagmar: &'a dyn Fn(&[&str]) -> CommandOutput,
}

impl<'a> Place<'a> {
    fn of(cluster: &'a Cluster, dagmar: &'a dyn Fn(&[&str]) -> CommandOutput) -> Self {
        let project = &cluster.project;
        Place { project, dagmar }
    }

    #[track_caller]
    fn output(&self, arguments: &[&str]) -> String {
        let output = (self.dagmar)(arguments);
        assert_eq!(output.code, Some(0), "{}", output.err);
        output.out + &output.err
    }

    fn json(&self, arguments: &[&str]) -> Json {
        let output = (self.dagmar)(&[arguments, &["-o", "json"]].concat());
        serde_json::from_str(&output.out).expect(&output.err)
    }

    /// The run log of a run that may fail.
    fn run(&self, arguments: &[&str]) -> Json {
        (self.dagmar)(&[&["run"], arguments].concat());
        self.json(&["show", "@latest"])
    }

    /// Runs a map whose items return the ids of their processes.
    fn pids_of(&self, target: &str) -> Vec<u32> {
        result_of(&self.output(&["run", target]))
    }

    /// Starts [`HOLD`] as the step `sh`.
    fn hold(&self, run: &str, gpus: &str) {
        let script = format!("dir={}\n{HOLD}", self.project.path("").display());
        let options = ["run", "--detach", "--run-id", run, "--gpus", gpus];
        self.output(&[&options[..], &["--", "sh", "-c", &script]].concat());
    }

    fn held_device(&self) -> String {
        wait_until("the step has started", || {
            let seen = self.project.read("seen");
            seen.strip_suffix('\n').map(str::to_owned)
        })
    }

    fn finish(&self, run: &str) {
        self.project.write("go", "");
        self.output(&["wait", run]);
        self.project.remove("go");
        self.project.remove("seen");
    }
}

fn result_of(output: &str) -> Vec<u32> {
    let line = output
        .lines()
        .find_map(|line| line.strip_prefix("  result "));
    serde_json::from_str(line.expect(output)).unwrap()
}

/// A program that has nothing to do with Dagmar. It ends when it is dropped.
fn foreign_program() -> RunningCommand {
    let mut command = Command::new("cat");
    command.stdin(Stdio::piped());
    RunningCommand::start(command)
}

#[test]
fn a_step_avoids_foreign_programs_and_waits_only_if_they_leave_too_little() {
    let host = Host::new();
    let foreign = foreign_program();
    host.occupy(foreign.id(), [50, 45]);
    host.locally_and_on_a_cluster(|place| {
        place.hold("share", "0.25");
        assert_eq!(place.held_device(), host.devices[1]);
        place.finish("share");

        place.hold("whole", "1");
        let why = wait_until("the step waits", || {
            let why = place.output(&["why", "whole"]);
            why.contains("in use by other programs").then_some(why)
        });
        let transcript = docs::block("gpus-why");
        let (command, expected) = docs::exchanges(&transcript).next().unwrap();
        docs::assert_output_matches(command, &why, expected);
        assert!(why.contains(&format!("cat (process {})", foreign.id())));
        assert!(!place.project.path("seen").exists());

        host.occupy(foreign.id(), [30, 45]);
        assert_eq!(place.held_device(), host.devices[0]);
        place.finish("whole");
        host.occupy(foreign.id(), [50, 45]);
    });
}

#[test]
fn a_model_is_not_loaded_again_and_again_while_one_gpu_is_occupied() {
    let host = Host::new();
    let foreign = foreign_program();
    host.occupy(foreign.id(), [0, 70]);
    host.locally_and_on_a_cluster(|place| {
        // The first two items arrive before either has a device.
        let pids = place.pids_of("steps.py:slow_items");
        assert!(SortedSet::from_iter(&pids).len() <= 2, "{pids:?}");
    });
}

#[test]
fn two_local_runs_do_not_evict_each_other_between_items() {
    let host = Host::new();
    let [first, second] = [new_project(), new_project()];
    let start = |project: &TestProject| {
        let mut command = project.command(&["run", "steps.py:slow_items"]);
        command.envs(host.variables());
        command.env("CUDA_VISIBLE_DEVICES", &host.devices[0]);
        RunningCommand::start(command)
    };
    for run in [start(&first), start(&second)] {
        let pids = result_of(&run.wait().out);
        assert!(SortedSet::from_iter(&pids).len() <= 2, "{pids:?}");
    }
}

#[test]
fn a_step_waits_neither_for_its_submitter_nor_for_a_process_that_it_cannot_see() {
    for pid in [std::process::id(), 5_000_000] {
        let host = Host::new();
        host.occupy(pid, [79, 78]);
        host.locally_and_on_a_cluster(|place| {
            place.hold("r", "1");
            assert_eq!(place.held_device(), host.devices[1]);
            place.finish("r");
        });
    }
}

#[test]
fn a_step_shows_and_records_what_it_makes_of_its_gpu() {
    let host = Host::new();
    host.locally_and_on_a_cluster(|place| {
        for (run, gpus) in [("whole", "1"), ("share", "0.5")] {
            place.hold(run, gpus);
            wait_until("the curves have the GPU", || {
                let rows = place.json(&["metrics", run, "--usage", "--series"]);
                let last = rows[0]["series"]["gpu_memory_bytes"].as_array()?.last()?;
                (last["value"] == 20_u64 << 30).then_some(())
            });
            assert!(place.output(&["top"]).contains("90%, 21.4 GB"));
            place.finish(run);

            let shown = place.output(&["show", &format!("{run}/sh")]);
            assert!(shown.contains("Test A, driver 580.1"), "{shown}");
            assert!(shown.contains("90% on average, 21.4 GB at peak"), "{shown}");
        }
    });
}

#[test]
fn diff_and_reproduce_name_another_gpu() {
    let host = Host::new();
    let step = json!({"command": "echo x=$$ >> $DAGMAR_OUTPUT", "resources": {"gpus": 1}});
    let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
    let dagmar = |arguments: &[&str]| host.start(&project, arguments).wait();
    assert_success(dagmar(&["run", "--run-id", "first"]));
    host.set_devices(["90 Test B", "90 Test B"]);
    host.write("driver", "590.2");
    assert_success(dagmar(&["run", "--run-id", "second"]));

    for command in [&["diff", "first", "second"][..], &["reproduce", "first"]] {
        let CommandOutput { out, err, .. } = dagmar(command);
        let text = out + &err;
        assert!(text.contains("Test A → Test B"), "{text}");
        assert!(text.contains("580.1 → 590.2"), "{text}");
    }
}

#[test]
fn requires_selects_a_model() {
    let host = Host::new();
    let pipeline = |model: &str| {
        let mut step = json!({"command": "echo $CUDA_VISIBLE_DEVICES", "resources": {"gpus": 1}});
        step["requires"] = json!({"gpu_model": model});
        json!({"steps": {"a": step}}).to_string()
    };
    let cluster = host.cluster();
    cluster.project.write("pipeline.yaml", &pipeline("Test A"));
    assert_success(cluster.dagmar(&["run"]));

    host.set_devices(["0 Test A", "0 Test B"]);
    let project = TestProject::with(&pipeline("Test B"));
    let CommandOutput { out, err, .. } = host.start(&project, &["run", "--logs"]).wait();
    assert!((out + &err).contains(&host.devices[1]));
}

#[test]
fn a_worker_finds_its_gpus_and_withdraws_one_that_is_lost() {
    let host = Host::new();
    let mut cluster = host.cluster();
    Cluster::kill(&mut cluster.worker);
    cluster.settings.variables.truncate(1);
    cluster.worker = Some(cluster.spawn_worker(&["--data", "counting", "--name", "counting"]));
    let await_gpus = |count: u64| {
        wait_until("the worker offers its working GPUs", || {
            let offered = &worker_entry(&cluster, "counting")["resources"]["gpus"];
            (*offered == count).then_some(())
        });
    };
    await_gpus(2);

    host.set_devices(["-1 Test A", "0 Test A"]);
    await_gpus(1);
    let dagmar = |arguments: &[&str]| on(&cluster, arguments);
    let place = Place::of(&cluster, &dagmar);
    place.hold("r", "1");
    assert_eq!(place.held_device(), "1");

    host.set_devices(["0 Test A", "0 Test A"]);
    await_gpus(2);
    place.finish("r");
}

#[test]
fn a_step_that_exceeds_its_share_gets_twice_as_much() {
    Host::new().locally_and_on_a_cluster(|place| {
        let run = |gib: &str| {
            let log = place.run(&["steps.py:greedy", "-p", gib]);
            let step = &log["steps"]["greedy"];
            let attempts = step["attempts"].as_array().unwrap().len();
            (
                attempts,
                step["gpu"]["requested"].clone(),
                log["status"].clone(),
            )
        };
        assert_eq!(run("gib=9"), (1, json!(0.125), json!("SUCCESS")));
        // The context takes a part of the share.
        assert_eq!(run("gib=20"), (3, json!(0.5), json!("SUCCESS")));
        assert_eq!(run("gib=81"), (4, json!(1), json!("FAIL")));
        let result = place.output(&["run", "steps.py:greedy", "-p", "gib=1"]);
        assert!(result.contains("0.1156"), "{result}");

        let once = (place.dagmar)(&["run", "steps.py:once", "--run-id", "once"]);
        assert_exit(once, 1, &["CUDA out of memory"]);
        let attempts = &place.json(&["show", "once"])["steps"]["greedy"]["attempts"];
        assert_eq!(attempts.as_array().unwrap().len(), 1);

        let script = "import torch.cuda; torch.cuda.allocate(50)";
        let log = place.run(&["--gpus", "0.5", "--", "python3", "-c", script]);
        assert_eq!(log["status"], "SUCCESS");
        let first = &log["steps"]["python3"]["attempts"][0];
        assert_eq!(first["message"], "out of GPU memory");
    });
}

#[test]
fn only_an_unusable_context_replaces_a_process() {
    Host::new().locally_and_on_a_cluster(|place| {
        let pids = place.pids_of("steps.py:items");
        let [a, b, c, d] = pids[..] else {
            panic!("{pids:?}")
        };
        assert!(a == b && b != c && c == d, "{pids:?}");
        assert_eq!(place.pids_of("steps.py:concurrent_items").len(), 3);
    });
}

#[test]
fn a_step_that_misses_the_gpus_of_its_worker_is_told_to_request_one() {
    let host = Host::new();
    let cluster = host.cluster();
    let dagmar = |arguments: &[&str]| on(&cluster, arguments);
    let place = Place::of(&cluster, &dagmar);
    let script = "import torch.cuda as cuda; cuda.is_available(); cuda.is_available()";
    for command in [&["steps.py:choose"][..], &["--", "python3", "-c", script]] {
        let output = place.output(&[&["run"], command].concat());
        assert_eq!(output.matches("add `gpus=1`").count(), 1, "{output}");
        assert!(output.contains("no GPU: "), "{output}");
    }
    assert!(
        !place
            .output(&["run", "--", "python3", "-c", "import torch.cuda"])
            .contains("GPU")
    );
    assert!(
        dagmar(&["run", "steps.py:load"])
            .out
            .contains("Add `gpus=1`")
    );

    let project = new_project();
    let local = host.start(&project, &["run", "steps.py:choose"]).wait();
    assert!(
        local.out.contains("cuda") && !local.err.contains("GPU"),
        "{}",
        local.err
    );
}

#[test]
fn a_package_that_starts_cuda_is_not_preloaded() {
    let host = Host::new();
    let packages = host.libraries.path().join("site-packages");
    fs::create_dir(&packages).unwrap();
    let source = "import ctypes; ctypes.CDLL('libcuda.so.1').cuInit(0)";
    fs::write(packages.join("eager.py"), source).unwrap();

    let step = json!({"command_type": "python", "command": "work.f", "warm": ["eager"]});
    let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
    project.write("work.py", "def f(): import eager");
    let mut command = project.command(&["run", "--run-id", "r"]);
    command.envs(host.variables()).env("PYTHONPATH", packages);
    assert_success(RunningCommand::start(command).wait());
    let why = project.dagmar(&["why", "r/a"]).out;
    assert!(why.contains("an import initializes CUDA"), "{why}");
}

#[test]
fn a_cached_step_hits_on_another_device_and_with_other_compiled_kernels() {
    let host = Host::new();
    let kernels = host.libraries.path().join(".nv");
    fs::create_dir(&kernels).unwrap();
    fs::write(kernels.join("index"), "old").unwrap();
    fs::create_dir_all("/tmp/nvidia-mps").unwrap();
    let daemon = TempDir::new_in("/tmp/nvidia-mps").unwrap();
    let socket = daemon.path().join("control");
    let _listener = UnixListener::bind(&socket).unwrap();

    let script = format!(
        "import socket; socket.socket(socket.AF_UNIX).connect({socket:?}); open({:?}).read()",
        kernels.join("index")
    );
    let mut step = json!({"command": ["python3", "-c", script], "cache": true});
    step["resources"] = json!({"gpus": 1});
    let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
    let is_hit = |visible: &[String]| {
        let mut command = project.command(&["run"]);
        command.envs(host.variables());
        command.env("CUDA_VISIBLE_DEVICES", visible.join(","));
        RunningCommand::start(command)
            .wait()
            .err
            .contains("cached=true")
    };
    assert!(!is_hit(&host.devices));

    let foreign = foreign_program();
    host.occupy(foreign.id(), [70, 0]);
    fs::write(kernels.join("index"), "new").unwrap();
    assert!(is_hit(&host.devices));
    assert!(!is_hit(&host.devices[1..]));

    drop(daemon);
    // This fails if a real daemon uses the directory.
    let _ = fs::remove_dir("/tmp/nvidia-mps");
}

#[test]
fn resources_on_the_command_line_need_a_command() {
    let project = TestProject::with("steps: {a: {command: echo}}");
    assert_exit(
        project.dagmar(&["run", "--gpus", "1"]),
        2,
        &["only to a command"],
    );
    let options = [
        "run", "--cpus", "0.5", "--memory", "1GB", "-o", "json", "--", "true",
    ];
    let log: Json = serde_json::from_str(&project.dagmar(&options).out).unwrap();
    let usage = &log["steps"]["true"]["attempts"][0]["usage"];
    assert_eq!(usage["requested_cpus"], 0.5);
    assert_eq!(usage["requested_memory_bytes"], 1_000_000_000);
}
