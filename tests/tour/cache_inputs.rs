//! A change of a file that a cached step has used runs the step, and a harmless change is a hit.

use crate::support::cache::{EditedProject, cached_script, check_everywhere};

#[test]
fn a_computed_path_counts_by_its_content() {
    let edits = [
        (
            "mkdir data; echo a > choice; echo one > data/a.txt; echo two > data/b.txt",
            "s",
            "one",
        ),
        (
            "touch data/a.txt; echo ten > data/b.txt; echo > scratch.py",
            "",
            "one",
        ),
        (
            "cp -p data/a.txt old; echo six > data/a.txt; touch -r old data/a.txt",
            "s",
            "six",
        ),
        ("echo b > choice", "s", "ten"),
        ("echo a > choice; mv old data/a.txt", "", "one"),
    ];
    check_everywhere(&cached_script("cat data/$(cat choice).txt"), &edits);
}

#[test]
fn listings_absent_files_and_links_count() {
    let edits = [
        (
            "mkdir data; echo one > data/a; echo two > data/b; ln -s data/a link",
            "s",
            "a b one",
        ),
        ("echo ten > data/b", "", "a b one"),
        ("echo > data/c", "s", "a b c one"),
        ("ln -sf data/b link", "s", "a b c ten"),
        ("echo local > override", "s", "a b c local"),
        ("rm override data/c; ln -sf data/a link", "", "a b one"),
    ];
    let script = "echo $(ls data) $(cat override 2>/dev/null || cat link)";
    check_everywhere(&cached_script(script), &edits);
}

#[test]
fn data_outside_of_the_project_counts() {
    EditedProject::new(&cached_script("cat $OUT/data/*.csv")).check(&[
        ("mkdir $OUT/data; echo 1 > $OUT/data/a.csv", "s", "1"),
        ("touch $OUT/data/a.csv $OUT/other", "", "1"),
        ("echo 2 > $OUT/data/a.csv", "s", "2"),
        ("echo 3 > $OUT/data/b.csv", "s", "2\n3"),
    ]);
}
