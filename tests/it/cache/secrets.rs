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
