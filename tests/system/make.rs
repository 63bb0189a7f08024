//! A cached step that runs make.

use crate::support::cache::{EditedProject, cached_script};
use crate::tools::require_program;

#[test]
fn included_makefiles_count() {
    require_program("make", "make");
    let project = EditedProject::new(&cached_script("make --silent"));
    let makefile =
        "include config.mk\n-include local.mk\nall:\n\techo $(NAME) $$(cat $(NAME).txt)\n";
    project.project.write("Makefile", makefile);
    project.check(&[
        (
            "echo NAME=a > config.mk; echo 1 > a.txt; echo 2 > b.txt",
            "s",
            "a 1",
        ),
        ("echo 3 > b.txt; touch config.mk", "", "a 1"),
        ("echo NAME=b > config.mk", "s", "b 3"),
        ("echo 4 > b.txt", "s", "b 4"),
        ("echo NAME=a > local.mk", "s", "a 1"),
    ]);
}
