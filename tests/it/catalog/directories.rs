//! Directories as artifacts, in place, in workspaces and on a cluster.

use std::fs;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

/// Runs a pipeline in all three ways, and returns each result with the output of the step `check`.
fn run_everywhere(pipeline: &str) -> [(CommandOutput, String); 3] {
    let run = ["run", "--run-id", "r"];
    let logs = ["logs", "r/check"];
    let [in_place, isolated] = [&[][..], &["--isolated"]].map(|options| {
        let project = TestProject::with(pipeline);
        (
            project.dagmar(&[&run[..], options].concat()),
            project.dagmar(&logs).out,
        )
    });
    let cluster = Cluster::with(pipeline);
    [
        in_place,
        isolated,
        (cluster.dagmar(&run), cluster.dagmar(&logs).out),
    ]
}

#[track_caller]
fn check_everywhere(pipeline: &str, expected: &str) {
    for (run, output) in run_everywhere(pipeline) {
        assert_eq!((run.code, &*output), (Some(0), expected), "{run:?}");
    }
}

#[test]
fn links_empty_directories_and_odd_names_arrive_unchanged() {
    check_everywhere(
        r#"
steps:
  make:
    command: |
      mkdir -p model/v2 model/empty/deep
      head -c 700000 /dev/zero > model/v2/weights
      ln -s v2 model/latest
      : > model/zero
      printf odd > "model/$(printf 'caf\351\n*')"
      printf '#!/bin/sh\necho ran\n' > model/run && chmod +x model/run
    catalog: {put: [model]}
  remove: {needs: [make], command: rm -rf model}
  check:
    needs: [remove]
    command: |
      test -d model/empty/deep -a -f model/zero
      readlink model/latest
      wc -c < model/latest/weights
      model/run
      cat "model/$(printf 'caf\351\n*')"
    catalog: {get: [model]}
"#,
        "v2\n700000\nran\nodd",
    );
}

#[test]
fn an_input_with_enough_files_for_several_threads_arrives_unchanged() {
    check_everywhere(
        r"
steps:
  make:
    command: |
      mkdir -p data/shared/deep data/empty && cd data
      for number in $(seq 600); do printf %4096d $number > shared/deep/$number; done
      ln -s shared/deep link && chmod +x shared/deep/1 shared/deep/99
      sum=$(cat link/* | cksum) && cd .. && data=data
    returns: [{name: data, type: dir}, sum]
  check:
    needs: [make]
    command: |
      cd $data && test -d empty
      test $(cat link/* | cksum | tr ' ' _) = $(echo $sum | tr ' ' _)
      find . -type f -perm 444 | wc -l
      find . -type f -perm 555 | sort
",
        "598\n./shared/deep/1\n./shared/deep/99\n",
    );
}

#[test]
fn the_trees_of_map_items_and_later_steps_are_combined_by_path() {
    check_everywhere(
        "
parameters: {xs: [a, b, c]}
steps:
  each:
    type: map
    iterate_on: xs
    iterate_as: x
    max_parallel: 1
    branch:
      steps:
        write: {command: 'mkdir -p out; echo $x | tee out/$x out/last', catalog: {put: [out]}}
  patch: {needs: [each], command: 'mkdir -p out; echo patched > out/a', catalog: {put: [out/a]}}
  remove: {needs: [patch], command: rm -rf out}
  check: {needs: [remove], command: 'cat out/*', catalog: {get: ['out/*']}}
",
        "patched\nb\nc\nc\n",
    );
}

#[test]
fn a_link_cannot_bring_a_file_from_outside_into_a_tree() {
    let pipeline =
        "steps: {check: {command: 'mkdir out; ln -s /etc/passwd out/l', catalog: {put: [out]}}}";
    for (run, _) in run_everywhere(pipeline) {
        assert!(
            run.code == Some(1) && run.err.contains("`out/l` is outside"),
            "{run:?}"
        );
    }
}

const MANY_FILES: &str = "
parameters: {edit: 'true'}
steps:
  make:
    command: mkdir -p data; cd data; seq 300000 | split -a 4 -l 100; eval \"$edit\"
    catalog: {put: [data]}
  check: {needs: [make], command: 'cat data/* | wc -l', catalog: {get: [data]}}
";

/// The sizes and names of the blobs in the local catalog, largest first.
fn blobs(project: &TestProject) -> Vec<(u64, String)> {
    let sized = project.list(".dagmar/catalog").into_iter().map(|name| {
        let path = project.path(".dagmar/catalog").join(&name);
        (fs::metadata(path).expect("the blob exists").len(), name)
    });
    let mut blobs: Vec<_> = sized.collect();
    blobs.sort_by(|a, b| b.cmp(a));
    blobs
}

#[test]
fn thousands_of_files_make_few_blobs_and_a_change_stores_only_that_file() {
    let project = TestProject::with(MANY_FILES);
    assert_eq!(
        project
            .dagmar(&["run", "--isolated", "--run-id", "first"])
            .code,
        Some(0)
    );
    assert_eq!(project.dagmar(&["logs", "first/check"]).out, "300000\n");

    let first = blobs(&project);
    assert!(first.len() < 20, "{first:?}");
    let edited = project.dagmar(&["run", "--isolated", "-p", "edit=echo > xabcd"]);
    assert_eq!(edited.code, Some(0), "{edited:?}");
    assert_eq!(project.dagmar(&["logs", "@latest/check"]).out, "299901\n");

    let added = blobs(&project)
        .into_iter()
        .filter(|blob| !first.contains(blob));
    assert!(
        added.map(|(size, _)| size).sum::<u64>() < 200_000,
        "the file and part of the listing"
    );
}

#[test]
fn a_corrupt_pack_is_repaired_by_the_next_put() {
    let project = TestProject::with(MANY_FILES);
    assert_eq!(project.dagmar(&["run", "--isolated"]).code, Some(0));
    let pack = project.path(".dagmar/catalog").join(&blobs(&project)[0].1);
    let intact = fs::read(&pack).unwrap();
    fs::write(&pack, [b"X", &intact[1..]].concat()).unwrap();
    assert_eq!(project.dagmar(&["run", "--isolated"]).code, Some(0));
    assert_eq!(fs::read(&pack).unwrap(), intact);
}

#[test]
fn a_large_output_in_the_users_directory_is_copied_and_not_linked() {
    let project =
        TestProject::with("steps: {a: {command: 'seq 200000 > big', catalog: {put: [big]}}}");
    assert_eq!(project.dagmar(&["run"]).code, Some(0));
    let original = project.read("big");
    project.write("big", "overwritten");
    let stored = project.read(&format!(".dagmar/catalog/{}", blobs(&project)[0].1));
    assert!(stored == original);
}

#[test]
fn a_named_directory_keeps_its_repository_and_refuses_a_broken_link() {
    check_everywhere(
        "
steps:
  make: {command: 'mkdir -p o/.git; echo main > o/.git/HEAD; echo > o/f', catalog: {put: [o]}}
  remove: {needs: [make], command: rm -rf o}
  check: {needs: [remove], command: cat o/.git/HEAD, catalog: {get: [o]}}
",
        "main\n",
    );
    let pipeline = "steps: {check: {command: 'mkdir o; ln -s ../none o/l', catalog: {put: [o]}}}";
    for (run, _) in run_everywhere(pipeline) {
        assert!(
            run.code == Some(1) && run.err.contains("`o/l` is a link to a file"),
            "{run:?}"
        );
    }
}

/// A project whose parameter `data` is a directory with a large file and two small ones.
fn project_with_data(steps: &str) -> TestProject {
    let project = TestProject::with(&format!(
        "parameters: {{data: {{type: dir, default: raw}}}}\n{steps}"
    ));
    fs::create_dir_all(project.path("raw/old")).expect("it can be created");
    fs::write(project.path("raw/large"), vec![7; 2 << 20]).expect("it can be written");
    project.write("raw/small", "first\n");
    project.write("raw/old/gone", "");
    project
}

#[test]
fn the_next_local_run_updates_only_the_changed_files_of_an_input() {
    let project = project_with_data(
        "steps: {a: {command: 'cd $data; stat -c %i.%y large; cksum < large; cat small; ls'}}",
    );
    let run = || {
        let output = project.dagmar(&["run"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        project.dagmar(&["logs", "@latest/a"]).out
    };

    let first = run();
    project.write("raw/small", "second\n");
    fs::remove_dir_all(project.path("raw/old")).unwrap();
    let second = run();
    let after_stamp = |text: &str| text.split_once('\n').unwrap().1.to_owned();
    let inode = |text: &str| text.split_once('.').unwrap().0.to_owned();
    assert_eq!(inode(&second), inode(&first));
    assert_eq!(
        after_stamp(&second),
        after_stamp(&first)
            .replace("first", "second")
            .replace("old\n", "")
    );

    // A spare that was modified is not used.
    let spare = &project.list(".dagmar/spare-inputs")[0];
    let small = format!(".dagmar/spare-inputs/{spare}/raw/small");
    project.remove(&small);
    project.write(&small, "forged\n");
    assert_eq!(after_stamp(&run()), after_stamp(&second));
    assert_eq!(project.dagmar(&["rm", "@latest"]).code, Some(0));
    assert!(!project.path(".dagmar/spare-inputs").exists());
}

#[test]
fn removing_a_run_does_not_break_a_submission_that_shares_its_data() {
    let project = project_with_data("steps: {a: {command: 'cat $data/small'}}");
    assert_eq!(project.dagmar(&["run", "--run-id", "r0"]).code, Some(0));
    for number in 1..12 {
        let run = project.start(&["run", "--run-id", &format!("r{number}")]);
        let removed = project.dagmar(&["rm", &format!("r{}", number - 1)]);
        let output = run.wait();
        assert_eq!(
            (output.code, removed.code),
            (Some(0), Some(0)),
            "{output:?} {removed:?}"
        );
    }
}

#[test]
fn a_step_that_fails_learns_that_its_input_was_modified() {
    let project = project_with_data("steps: {a: {command: 'rm -f $data/small; exit 3'}}");
    let output = project.dagmar(&["run"]);
    assert!(
        output.err.contains("exit 3") && output.err.contains("`raw` was modified"),
        "{output:?}"
    );
}

#[test]
fn a_step_cannot_return_the_directories_of_the_worker_or_a_swapped_scratch_directory() {
    for command in [
        "m=$data/../..",
        "rmdir $DAGMAR_SCRATCH; ln -s /etc $DAGMAR_SCRATCH; m=$DAGMAR_SCRATCH",
    ] {
        let steps =
            format!("steps: {{a: {{command: '{command}', returns: [{{name: m, type: dir}}]}}}}");
        let output = project_with_data(&steps).dagmar(&["run"]);
        assert!(
            output.code == Some(1) && output.err.contains("outside"),
            "{output:?}"
        );
    }
}

#[test]
fn a_batch_of_paths_that_no_variable_can_hold_is_refused() {
    let project = project_with_data(
        "
steps:
  each:
    type: map
    iterate_on: data
    batch: 2000
    iterate_as: files
    branch: {steps: {a: {command: 'echo ${#files}'}}}",
    );
    for number in 0..1_500 {
        project.write(&format!("raw/{number}"), "");
    }

    let output = project.dagmar(&["run"]);
    assert!(
        output.code == Some(1) && output.err.contains("too long for a"),
        "{output:?}"
    );
}

#[test]
fn get_keeps_a_copy_of_a_replaced_file_that_the_catalog_lacks() {
    let project = TestProject::with(
        r"
steps:
  make:
    command: mkdir out; echo auto > out/labels; echo one > out/a; echo two > out/b
    catalog: {put: [out]}
  edit: {needs: [make], command: echo hand >> out/labels; cp out/a out/b}
  check: {needs: [edit], command: cat out/labels out/b, catalog: {get: [out]}}
",
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(project.dagmar(&["logs", "r/check"]).out, "auto\ntwo\n");
    assert!(
        run.err.contains("out/labels changed during the run"),
        "{run:?}"
    );

    let copies = format!(".dagmar/edits/r/{}/out", project.list(".dagmar/edits/r")[0]);
    assert_eq!(project.list(&copies), ["labels"]);
    assert_eq!(project.read(&format!("{copies}/labels")), "auto\nhand\n");
}
