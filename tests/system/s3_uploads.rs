//! Garbage collection in a bucket during uploads.

use crate::support::assertions::assert_exit;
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
    let bucket = Bucket::start();
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), bucket.settings());
    let project = &cluster.project;
    let on = &*cluster.address;
    let other = TestProject::new();
    let remove_during = |run, arguments: &[&str]| {
        let (upload, removed) = bucket
            .while_upload_is_held(|| project.start(arguments), || cluster.dagmar(&["rm", run]));
        (upload.wait(), removed)
    };

    let tar = other.sibling_path("run.tar");
    let assert_complete = |run| assert_exit(cluster.dagmar(&["export", run, "-o", &tar]), 0, &[]);
    assert_exit(cluster.dagmar(&["run", "--run-id", "one"]), 0, &[]);

    let (output, removed) = remove_during(
        "one",
        &["run", "--run-id", "two", "-p", "text=held-file", "--on", on],
    );
    assert_exit(removed, 0, &["kept because a live run may need"]);
    assert_exit(output, 0, &[]);
    assert_complete("two");

    project.write("data", "held-project");
    let (output, removed) = remove_during("two", &["run", "--run-id", "three", "--on", on]);
    assert_exit(removed, 0, &[]);
    assert_exit(output, 0, &[]);
    assert_complete("three");

    // `send` has finished uploading the project by the time it uploads the results.
    let local = [
        "run",
        "--isolated",
        "--run-id",
        "four",
        "-p",
        "text=held-result",
        "-p",
        "code=1",
    ];
    assert_exit(project.dagmar(&local), 1, &[]);

    let (sent, removed) = remove_during("three", &["send", "four", on]);
    assert_exit(removed, 0, &[]);
    assert!(!sent.err.contains("were deleted"), "{sent:?}");
    assert_exit(cluster.dagmar(&["wait", "four"]), 1, &[]);
    assert_complete("four");
}
