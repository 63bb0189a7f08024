//! Files that a store could lose to `rm`, has lost, or has with other content.

use dagmar_common::ids::Digest;

use crate::catalog::stores::Bucket;
use crate::support::cluster::{Cluster, Settings};
use crate::support::project::{CommandOutput, TestProject};

const PIPELINE: &str = "
parameters: {text: plain, code: 0}
steps:
  a: {command: 'echo same > same; echo $text > own', catalog: {put: [same, own]}}
  b: {needs: [a], command: 'exit $code', catalog: {get: [own]}}
";

#[track_caller]
fn check(said: CommandOutput, code: i32, words: &[&str]) {
    assert_eq!(said.code, Some(code), "{said:?}");
    assert!(words.iter().all(|word| said.err.contains(word)), "{said:?}");
}

#[test]
fn a_removal_takes_nothing_from_uploads_that_go_on() {
    let Some(bucket) = Bucket::open() else { return };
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

    // `send` is done with the project when the results are on their way.
    let local = ["run", "--isolated", "--run-id", "four", "-p", "text=held-result", "-p", "code=1"];
    check(project.dagmar(&local), 1, &[]);
    let (sent, _) = remove_during("three", &["send", "four", on]);
    assert!(sent.err.contains("have just been removed"), "{sent:?}");
}

#[test]
fn a_damaged_file_leaves_a_shared_store_and_is_made_again() {
    let shared = TestProject::new();
    let store = Some(format!("file://{}", shared.path("").display()));
    let settings = Settings { store, ..Settings::default() };
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check(cluster.dagmar(&["run", "--run-id", "r", "-p", "code=1"]), 1, &[]);
    let blob = Digest::of(b"plain\n").to_string();
    let object = format!("blobs/{}/{blob}", &blob[..2]);
    shared.write(&object, "plaiN\n");
    for words in ["the damaged object is removed", "has no blob"] {
        let said = cluster.dagmar(&["export", "r"]);
        assert!(said.err.contains(words) && said.err.contains("its result own"), "{said:?}");
    }
    let refused = cluster.dagmar(&["retry", "r"]);
    assert!(refused.err.contains("dagmar retry r --step a"), "{refused:?}");
    check(cluster.dagmar(&["retry", "r", "--step", "a"]), 1, &[]);
    assert_eq!(shared.read(&object), "plain\n");
}

#[test]
fn an_export_names_the_files_that_are_lost() {
    let project = TestProject::with(PIPELINE);
    check(project.dagmar(&["run", "--isolated", "--run-id", "r"]), 0, &[]);
    project.remove(&format!(".dagmar/catalog/{}", Digest::of(b"plain\n")));
    check(project.dagmar(&["export", "r"]), 0, &["lacks 1 file", "step a: its result own"]);
}
