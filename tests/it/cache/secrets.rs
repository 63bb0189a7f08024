//! What a trace leaves out to protect a secret causes no wrong hit.

use crate::support::cache::EditedProject;
use crate::support::secrets::assert_not_stored;

const SECRET: &str = "canary-one";

/// A project whose cached step gets [`SECRET`] as `$K`.
fn project_with_secret(script: &str) -> EditedProject<'static> {
    let project = EditedProject::new(&format!(
        "secrets: {{type: dotenv}}
steps: {{s: {{cache: true, secrets: [K], command: '{script}'}}}}"
    ));
    project.edit(&format!("echo K={SECRET} > .env"));
    project
}

#[test]
fn a_name_that_is_made_from_a_secret_is_neither_recorded_nor_cached() {
    for (script, executed_again) in [
        ("touch of-$K", "s"),
        ("ln -s $K link", "s"),
        ("test ! -e $K", "s"),
        ("test ! -e $K; test -e out || touch out", "s"),
        ("test -e out || touch out", ""),
    ] {
        let project = project_with_secret(script);
        project.run();
        project.edit("rm -f of-* link out");
        assert_eq!(
            project.run().executed().join(" "),
            executed_again,
            "{script}"
        );
        assert_not_stored(&project.project.path(".dagmar"), &[SECRET]);
    }
}

#[test]
fn an_existing_path_that_contains_a_secret_is_an_ordinary_input() {
    project_with_secret("cat $K/in").check(&[
        (&format!("mkdir {SECRET}; echo 1 > {SECRET}/in"), "s", "1"),
        ("", "", "1"),
        (&format!("echo 2 > {SECRET}/in"), "s", "2"),
    ]);
}

#[test]
fn secret_and_installed_inputs_count_but_are_not_stored() {
    let project = project_with_secret("cat local/key local/venv/lib local/conda/lib > /dev/null");
    project.edit(&format!(
        "echo local > .gitignore
        mkdir -p local/venv local/conda/conda-meta
        cd local
        touch venv/pyvenv.cfg
        echo {SECRET} > key
        echo installed-file | tee venv/lib > conda/lib"
    ));
    project.check(&[
        ("", "s", ""),
        ("", "", ""),
        ("echo more >> local/key", "s", ""),
        ("echo more >> local/venv/lib", "s", ""),
    ]);
    assert_not_stored(
        &project.project.path(".dagmar"),
        &[SECRET, "installed-file"],
    );
}

#[test]
fn credentials_that_the_step_reads_without_declaring_them_are_not_stored() {
    let project = project_with_secret("cat local/* local/.git/config > /dev/null");
    project.edit(
        "echo local > .gitignore
        mkdir -p local/.git
        echo canary-by-name > local/api.key
        echo 'password: canary-7Hq2x' > local/settings.yaml
        echo canary-of-git > local/.git/config",
    );
    project.run();
    assert_not_stored(&project.project.path(".dagmar"), &["canary"]);
}

#[test]
fn the_name_of_an_ignored_file_reveals_no_secret() {
    let project = project_with_secret("echo line >> logs/$K");
    project.edit("mkdir logs; sed -i 's/cache: true/cache: {ignore: [logs]}/' pipeline.yaml");
    project.run();
    assert_not_stored(&project.project.path(".dagmar"), &[SECRET]);
}

#[test]
fn a_retry_does_not_keep_a_step_whose_inputs_were_withheld() {
    let project = EditedProject::new(
        "secrets: {type: dotenv}
steps:
  m: {trace: true, command: 'cat in > made'}
  s: {trace: true, needs: [m], secrets: [K], command: 'touch of-$K; cat made > out'}",
    );
    project.edit(&format!("echo K={SECRET} > .env; echo 1 > in"));
    project.run();
    project.edit("echo 2 > in");
    project.dagmar(&["retry", "r1"]);
    assert_eq!(project.project.read("out"), "2\n");
}

#[test]
fn each_copy_is_keyed_on_its_own_file_of_secrets() {
    let project = EditedProject::new(
        "
cache: true
secrets: {type: dotenv, location: values}
parameters: {items: [one, two]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: x
    max_parallel: 1
    branch:
      steps:
        m: {command: 'echo K=canary-$x > values', catalog: {put: [values]}}
        s: {needs: [m], secrets: [K], command: 'true', catalog: {get: [values]}}",
    );
    project.edit("echo --isolated > $OUT/flags; echo K=canary > values");
    project.run();
    assert_eq!(project.run().executed().join(" "), "");
}
