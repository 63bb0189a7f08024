//! Ordinary projects: a change of an input runs the step, and a harmless change is a hit.

use crate::support::cache::{EditedProject, cached_script, check_everywhere};

#[test]
fn the_type_of_a_listed_entry_counts() {
    let edits = [
        (
            "mkdir data; touch data/a data/b; ln -s a data/c",
            "s",
            "a b",
        ),
        ("ln -sf a data/b", "s", "a"),
        ("echo > unrelated", "", "a"),
        ("rm data/c; touch data/c", "s", "a c"),
        ("rm data/c; mkdir data/c; touch data/c/d", "s", "a d"),
    ];
    let script = "echo $(find data -type f | xargs -n1 basename | sort)";
    check_everywhere(&cached_script(script), &edits);
}

#[test]
fn a_dotenv_file_counts_wherever_it_is_found() {
    let project = EditedProject::new(&cached_script("python3 app/main.py"));
    project.edit("mkdir app");
    let main = "
from pathlib import Path
files = (parent / '.env' for parent in Path(__file__).resolve().parents)
print(next(file for file in files if file.is_file()).read_text())
";
    project.project.write("app/main.py", main);
    project.check(&[
        ("echo A=1 > .env", "s", "A=1"),
        ("echo 'x = 1' > app/unused.py", "", "A=1"),
        ("echo A=2 > .env", "s", "A=2"),
        ("echo A=3 > app/.env", "s", "A=3"),
    ]);
}

#[test]
fn an_editable_package_counts_by_its_source() {
    let script =
        "python3 -c \"import site; site.addsitedir('$OUT/site'); import lib; print(lib.V)\"";
    let install = "mkdir -p $OUT/site $OUT/src/lib; echo $OUT/src > $OUT/site/lib.pth
        echo 'V = 1' > $OUT/src/lib/__init__.py";
    EditedProject::new(&cached_script(script)).check(&[
        (install, "s", "1"),
        ("echo 'W = 1' > $OUT/src/lib/unused.py", "", "1"),
        ("echo 'V = 2' > $OUT/src/lib/__init__.py", "s", "2"),
        ("echo 'V = 3' > lib.py", "s", "3"),
    ]);
}

#[test]
fn an_upgraded_or_shadowed_tool_counts() {
    let install = |dir: &str, version: u32| {
        format!(
            "mkdir -p $OUT/bin $OUT/usr/bin; cd $OUT/{dir}
            printf '#!/bin/sh\\necho {version}' > tool; chmod +x tool"
        )
    };
    EditedProject::new(&cached_script("tool")).check(&[
        (&install("usr/bin", 1), "s", "1"),
        ("cp $OUT/usr/bin/tool $OUT/bin/other", "", "1"),
        (&install("usr/bin", 2), "s", "2"),
        (&install("bin", 3), "s", "3"),
    ]);
}

#[test]
fn the_files_of_a_static_binary_count() {
    let project = EditedProject::new(&cached_script("./first"));
    let source = "#include <stdio.h>\nint main(void) { putchar(getc(fopen(\"in\", \"r\")) + N); }";
    project.project.write("first.c", source);
    project.check(&[
        ("cc -static -DN=0 -o first first.c; echo a > in", "s", "a"),
        ("echo >> first.c", "", "a"),
        ("echo b > in", "s", "b"),
        ("cc -static -DN=1 -o first first.c", "s", "c"),
    ]);
}

/// Runs its arguments on `db`, and prints the last result.
const SQL: &str = "
import sqlite3, sys
with sqlite3.connect('db') as db:
    rows = [db.execute(statement).fetchall() for statement in sys.argv[1:]]
print(*(value for row in rows[-1] for value in row))
";

#[test]
fn a_database_that_is_only_queried_is_an_input() {
    let project = EditedProject::new(&cached_script("python3 sql.py 'select x from t'"));
    project.project.write("sql.py", SQL);
    project.check(&[
        (
            "python3 sql.py 'create table t(x)' 'insert into t values (1)'",
            "s",
            "1",
        ),
        ("python3 sql.py 'select x from t'", "", "1"),
        ("python3 sql.py 'update t set x = 2'", "s", "2"),
    ]);
}

#[test]
fn a_read_only_query_of_a_write_ahead_log_is_cached() {
    let project = EditedProject::new(&cached_script("python3 query.py 'select x from t'"));
    project.project.write("sql.py", SQL);
    project.project.write(
        "query.py",
        &SQL.replace("'db'", "'file:db?mode=ro', uri=True"),
    );
    let create = "python3 sql.py 'pragma journal_mode=wal' 'create table t as select 1 as x'";
    project.check(&[
        (create, "s", "1"),
        ("", "", "1"),
        ("python3 sql.py 'update t set x = 2'", "s", "2"),
    ]);
}

#[test]
fn a_flag_that_the_step_deletes_is_an_input() {
    let script = "if test -f flag; then echo set; else echo unset; fi; rm -f flag";
    EditedProject::new(&cached_script(script)).check(&[
        ("touch flag", "s", "set"),
        ("", "s", "unset"),
        ("touch flag", "", "set"),
        ("", "", "unset"),
    ]);
}

#[test]
fn only_the_installed_packages_that_a_step_uses_count() {
    let in_site = |script: &str| format!("cd venv/lib/*/site-packages; {script}");
    let install = in_site("echo V=1 > lib.py");
    EditedProject::new(&cached_script(
        "venv/bin/python -c 'import lib; print(lib.V)'",
    ))
    .check(&[
        (
            &format!("python3 -m venv --without-pip venv; {install}"),
            "s",
            "1",
        ),
        (&in_site("touch other.py; mkdir other-1.dist-info"), "", "1"),
        (
            &in_site("echo 'import lib; lib.V = 2' > patch.pth"),
            "s",
            "2",
        ),
    ]);
}

#[test]
fn a_step_that_updates_a_database_is_up_to_date() {
    let script = "python3 sql.py 'insert into t values (1)' 'select count(*) from t'";
    let project = EditedProject::new(&cached_script(script));
    project.project.write("sql.py", SQL);
    project.check(&[
        ("python3 sql.py 'create table t(x)'", "s", "1"),
        ("", "", "1"),
        ("python3 sql.py 'pragma journal_mode=wal'", "s", "2"),
        ("python3 sql.py 'select x from t'", "", "2"),
    ]);
}

#[test]
fn a_step_counts_only_the_values_that_it_is_given() {
    let pipeline = "
cache: true
parameters: {a: 1, b: 1, c: 1}
steps:
  all: {command: 'true'}
  api: {command_type: python, command: steps.api}
  function: {command_type: python, command: steps.function}
  s: {with: {x: $a}, command: 'echo $x ${b:-unset}'}
";
    let project = EditedProject::new(pipeline);
    let steps = "
import dagmar
def api(): print(dagmar.get_parameter('c'))
def function(b): print(b)
";
    project.project.write("steps.py", steps);
    project.check(&[
        ("", "all api function s", "1 unset"),
        ("echo -p a=2 > $OUT/flags", "all s", "2 unset"),
        ("echo -p b=2 > $OUT/flags", "all function", "1 unset"),
        ("echo -p c=2 > $OUT/flags", "all api", "1 unset"),
    ]);
}

#[test]
fn a_function_counts_only_the_modules_that_it_imports() {
    let pipeline = "steps: {s: {cache: true, command_type: python, command: steps.main}}";
    let create = "printf 'import lib\\ndef main(): print(lib.V)' > steps.py; echo V=1 > lib.py";
    let edits = [
        (create, "s", "1"),
        ("echo V=1 > unused.py", "", "1"),
        ("echo V=2 > lib.py", "s", "2"),
    ];
    check_everywhere(pipeline, &edits);
}

#[test]
fn a_map_item_is_keyed_by_its_value() {
    let pipeline = "
cache: true
parameters: {items: [1, 2]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: x
    branch: {steps: {square: {command: 'echo y=$((x * x)) >> $DAGMAR_OUTPUT'}}}
  s: {needs: [each], command: echo $y}
";
    let edits = [
        ("", "each[0].square each[1].square s", "[1, 4]"),
        (
            "sed -i 's/1, 2/3, 2, 1/' pipeline.yaml",
            "each[0].square s",
            "[9, 4, 1]",
        ),
    ];
    check_everywhere(pipeline, &edits);
}

#[test]
fn a_new_file_in_a_mapped_directory_runs_one_item() {
    let pipeline = "
cache: true
parameters: {data: {type: dir, default: ./data}}
steps:
  each:
    type: map
    iterate_on: data
    iterate_as: file
    branch: {steps: {read: {command: 'echo y=$(cat $file) >> $DAGMAR_OUTPUT'}}}
  s: {needs: [each], command: echo $y}
";
    let edits = [
        (
            "mkdir data; echo 2 > data/b; echo 3 > data/c",
            "each[0].read each[1].read s",
            "[2, 3]",
        ),
        ("echo 1 > data/a", "each[0].read s", "[1, 2, 3]"),
        ("echo 4 > data/c", "each[2].read s", "[1, 2, 4]"),
    ];
    check_everywhere(pipeline, &edits);
}

#[test]
fn identical_inputs_are_a_hit_even_if_the_step_before_ran_again() {
    let pipeline = "
cache: true
steps:
  clean: {command: sort -u raw > clean, catalog: {put: [clean]}}
  s: {needs: [clean], command: cat clean, catalog: {get: [clean]}}
";
    let edits = [
        ("echo a > raw", "clean s", "a"),
        ("echo a >> raw", "clean", "a"),
        ("echo b >> raw", "clean s", "a\nb"),
    ];
    check_everywhere(pipeline, &edits);
}

#[test]
fn a_hit_restores_undeclared_files_and_repeats_deletions() {
    let pipeline = "
steps:
  first: {command: echo x > partial, catalog: {put: [partial]}}
  s:
    needs: [first]
    cache: true
    command: unlink partial; mkdir -p out; echo y > out/result; ln -s result out/latest; echo done
";
    let project = EditedProject::new(pipeline);
    project.check(&[("", "first s", "done"), ("rm -r out", "first", "done")]);
    assert_eq!(project.project.read("out/latest"), "y\n");
    assert!(!project.project.path("partial").exists());
}

#[test]
fn a_step_that_looks_at_its_output_hits_if_it_would_find_the_same() {
    EditedProject::new(&cached_script("cp in out; cat out")).check(&[
        ("echo 1 > in", "s", "1"),
        ("echo 2 > in", "s", "2"),
        ("echo 1 > in", "s", "1"),
        ("echo 2 > in", "", "2"),
    ]);
}

#[test]
fn a_hit_never_overwrites_content_that_the_catalog_lacks() {
    // An ignored file is not part of the run's snapshot.
    EditedProject::new(&cached_script("echo result > out; echo done")).check(&[
        ("echo out > .gitignore", "s", "done"),
        ("", "", "done"),
        ("echo 'edited by hand' > out", "s", "done"),
    ]);
}

#[test]
fn a_file_that_the_step_left_outside_of_the_project_must_be_unchanged() {
    EditedProject::new(&cached_script("echo result > $OUT/out; echo done")).check(&[
        ("", "s", "done"),
        ("", "", "done"),
        ("rm $OUT/out", "s", "done"),
    ]);
}

#[test]
fn storing_a_large_file_leaves_it_in_the_project() {
    let project = EditedProject::new(&cached_script("seq 400000 > out"));
    project.run();
    project.edit("seq 400000 | cmp - out; test $(stat -c %h out) = 1");
}

#[test]
fn a_hit_never_overwrites_content_that_is_newer_than_the_snapshot() {
    let pipeline = "steps:
  edit: {command: 'echo $DAGMAR_RUN > out'}
  s: {cache: true, needs: [edit], command: 'echo result > out'}";
    EditedProject::new(pipeline).check(&[("", "edit s", ""), ("", "edit s", "")]);
}

#[test]
fn an_outside_file_that_changes_between_two_items_counts() {
    let project = EditedProject::new(
        "
parameters: {items: [a, b]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: x
    max_parallel: 1
    branch:
      steps:
        s: {cache: true, command: 'cat $OUT/data > $x'}
        edit: {needs: [s], command: 'cmp -s next $OUT/data || cp next $OUT/data'}",
    );
    project.edit("echo old | tee next > $OUT/data");
    project.run();
    project.edit("echo new > next");
    project.run();
    assert_eq!(
        ["a", "b"].map(|item| project.project.read(item)),
        ["old\n", "new\n"]
    );
}

#[test]
fn the_declared_type_of_a_returned_parameter_counts() {
    let project = EditedProject::new(
        "
parameters: {n: {type: int, default: 0}}
steps: {s: {cache: true, with: {}, command: 'echo n=1 >> $DAGMAR_OUTPUT', returns: [n]}}",
    );
    assert_eq!(project.run().log["parameters"]["n"], 1);
    project.edit("sed -i 's/int, default: 0/string, default: a/' pipeline.yaml");
    assert_eq!(project.run().log["parameters"]["n"], "1");
}

#[test]
fn requirements_count_although_the_step_never_reads_them() {
    let project = EditedProject::new(
        "python: {requirements: requirements.txt}\nsteps: {s: {cache: true, command: 'true'}}",
    );
    // An installer that needs no package index, and whose interpreter only prints its version.
    project.edit(
        r#"echo XDG_CACHE_HOME=$OUT/cache > $OUT/variables
        mkdir $OUT/bin; cd $OUT/bin
        echo '#!/bin/sh' | tee uv > version
        echo 'echo 3.12' >> version
        echo '[ $1 != venv ] || { mkdir -p $3/bin; cp $(command -v version) $3/bin/python; }' >> uv
        chmod +x uv version"#,
    );
    for (version, executed) in [(1, "s"), (1, ""), (2, "s")] {
        project.edit(&format!("echo tool=={version} > requirements.txt"));
        assert_eq!(project.run().executed().join(" "), executed);
    }

    // A copy installs an editable package for good, so all of its source counts.
    project.edit("echo --isolated > $OUT/flags; mkdir lib; echo ' -e ./lib' > requirements.txt");
    for (version, executed) in [(1, "s"), (1, ""), (2, "s")] {
        project.edit(&format!("echo V={version} > lib/tool.py"));
        assert_eq!(project.run().executed().join(" "), executed);
    }
}

#[test]
fn a_diff_names_a_listed_file_that_became_a_directory() {
    let project = EditedProject::new(&cached_script("echo $OUT/data/*"));
    for edit in ["mkdir data; touch data/a", "rm data/a; mkdir data/a"] {
        project.edit(&format!("cd $OUT; {edit}"));
        project.run();
    }
    let diff = project.dagmar(&["diff", "r1", "r2"]).out;
    assert!(diff.contains("present → directory"), "{diff}");
}
