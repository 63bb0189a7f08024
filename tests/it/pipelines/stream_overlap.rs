//! A model works while its items are made, and has the next one when it ends the last.

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject};

#[test]
fn a_model_on_a_gpu_reads_a_map_that_stays_a_few_items_ahead() {
    let program = r#"
import os
from pathlib import Path
import dagmar as dg

@dg.task
def decode(x: int) -> int:
    Path(f"decoded/{x}").touch()
    return x

@dg.task(gpus=1)
class Model:
    def __init__(self):
        self.calls = 0

    def __call__(self, x: int) -> int:
        self.calls += 1
        ahead = len(os.listdir("decoded")) - self.calls
        assert ahead < 45, f"the map is {ahead} items ahead"
        return self.calls

@dg.task
def check(calls: list[int]):
    assert sorted(calls) == list(range(1, 61)), "one process has made all calls"

@dg.pipeline
def flow():
    check(Model().map(decode.map(list(range(60))), stream=True))
"#;
    let project = TestProject::new();
    project.write("flow.py", program);
    std::fs::create_dir(project.path("decoded")).unwrap();
    let mut command = project.command(&["run", "flow.py", "-j", "2"]);
    let device = format!("GPU-{}-overlap", std::process::id());
    command.env("CUDA_VISIBLE_DEVICES", device);
    assert_success(RunningCommand::start(command).wait());
}

#[test]
fn the_next_item_is_fetched_during_a_call_and_survives_its_crash() {
    let program = r#"
import os
import time
from pathlib import Path
import dagmar as dg

@dg.task
def write(name: str) -> dg.File:
    path = dg.scratch(name)
    path.write_text(name)
    return dg.File(path)

@dg.task(gpus=1)
class Model:
    def __call__(self, file: dg.File, worker: str) -> str:
        if Path(file).read_text() == "first.txt":
            while not list(Path(worker).rglob("second.txt")):
                time.sleep(0.01)
            os._exit(1)
        return Path(file).read_text()

@dg.task
def check(results: list[str]):
    assert results == ["second.txt"]

@dg.pipeline
def flow(worker: str):
    files = write.options(requires={"role": "writer"}).map(["first.txt", "second.txt"])
    check(Model().map(files, worker=worker, allow_failures=True))
"#;
    let cluster = Cluster::in_project(TestProject::new());
    cluster.project.write("flow.py", program);
    let _writer = cluster.spawn_worker(&["--data", "w1", "--name", "w1", "--label", "role=writer"]);
    let _gpu = cluster.spawn_worker(&["--data", "gpu", "--name", "gpu", "--resource", "gpus=1"]);

    let worker = format!("worker={}", cluster.project.path("gpu").display());
    assert_success(cluster.dagmar(&["run", "flow.py", "-p", &worker]));
}
