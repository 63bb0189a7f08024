//! Python programs whose pipelines run on a cluster.

use crate::sdk::functions::has_python;
use crate::sdk::programs::python;
use crate::support::cluster::Cluster;
use crate::support::project::TestProject;

const PROGRAM: &str = r#"
import os, sys
from dagmar import *

def make(odd):
    open("made.txt", "w").write("text")
    return {odd}, list(range(100_000))

if __name__ == "__main__":
    os.environ["DAGMAR_TOKEN_FILE"] = os.path.abspath("c/token")
    # Away from the files of the daemons.
    os.chdir("project")
    step = PythonTask("make", make, returns=[pickled("set"), "big"], catalog=Catalog(put="*.txt"))
    run = Pipeline([step], parameters={"odd": "\x7f"}).run(on=sys.argv[1], run_id="r")
    print(run["set"], len(run.parameters["big"]), list(run.files))
    print(run.files["made.txt"].read_text())
    try:
        Pipeline([step, step]).to_yaml()
    except PipelineError as error:
        print("stands in the list 2 times" in str(error))
"#;

#[test]
fn results_of_a_cluster_come_to_the_program() {
    if !has_python() {
        return;
    }
    let cluster = Cluster::within(TestProject::new());
    std::fs::create_dir(cluster.project.path("project")).expect("it can be made");
    cluster.project.write("project/p.py", PROGRAM);
    let said = python(&cluster.project, &["project/p.py", &cluster.address]);
    assert_eq!(said.out, "{'\\x7f'} 100000 ['made.txt']\ntext\nTrue\n", "{}", said.err);
    let path = cluster.dagmar(&["catalog", "path", "r:made.txt"]);
    assert_eq!(cluster.project.read(path.out.trim_end()), "text", "{path:?}");
    let unknown = cluster.dagmar(&["catalog", "path", &"0".repeat(64)]);
    assert!(unknown.code != Some(0) && unknown.out.is_empty(), "{unknown:?}");
}
