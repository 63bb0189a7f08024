//! Garbage collection in a bucket during uploads.

use crate::support::assertions::check;
use crate::support::cluster::Cluster;
use crate::support::project::TestProject;
use crate::tools::bucket::Bucket;

const PIPELINE: &str = "
parameters: {text: plain, code: 0}
steps:
  a: {command: 'echo same > same; echo $text > own', catalog: {put: [same, own]}}
  b: {needs: [a], command: 'exit $code', catalog: {get: [own]}}
";

#[test]
fn a_removal_deletes_nothing_from_uploads_in_progress() {
    let bucket = Bucket::open();
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), bucket.settings());
    let (project, on, away) = (&cluster.project, &*cluster.address, TestProject::new());
    let remove_during = |run, arguments: &[&str]| {
        let (upload, removed) =
            bucket.holding(|| project.start(arguments), || cluster.dagmar(&["rm", run]));
        (upload.end(), removed)
    };
    let tar = away.beside("run.tar");
    let check_whole = |run| check(cluster.dagmar(&["export", run, "-o", &tar]), 0, &[]);
    check(cluster.dagmar(&["run", "--run-id", "one"]), 0, &[]);

    let (ran, removed) =
        remove_during("one", &["run", "--run-id", "two", "-p", "text=held-file", "--on", on]);
    check(removed, 0, &["2 files stay for now"]);
    check(ran, 0, &[]);
    check_whole("two");

    project.write("data", "held-project");
    let (ran, removed) = remove_during("two", &["run", "--run-id", "three", "--on", on]);
    check(removed, 0, &[]);
    check(ran, 0, &[]);
    check_whole("three");

    // `send` has finished uploading the project by the time it uploads the results.
    let local = ["run", "--isolated", "--run-id", "four", "-p", "text=held-result", "-p", "code=1"];
    check(project.dagmar(&local), 1, &[]);
    let (sent, _) = remove_during("three", &["send", "four", on]);
    assert!(sent.err.contains("have just been removed"), "{sent:?}");
}
