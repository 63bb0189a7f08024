//! Unusual ways in which a step reaches a file. None of them may give a stale hit.

use crate::support::cache::{Edit, EditedProject, cached_script};

/// The tracer skips calls with the descriptor `UNOBSERVED`, so they can stand for another process.
const PYTHON_HELPERS: &str = "
import mmap, os
from contextlib import suppress
UNOBSERVED = 0x7FFFFFDA
def append_as_another_process(path, data):
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
    file = os.open(os.path.abspath(path), flags, 0o600, dir_fd=UNOBSERVED)
    os.write(file, data)
    os.close(file)
";

#[track_caller]
fn check(script: &str, edits: &[Edit<'_>]) {
    EditedProject::new(&cached_script(script)).check(edits);
}

#[track_caller]
fn check_python(program: &str, edits: &[Edit<'_>]) {
    let project = EditedProject::new(&cached_script("python3 -I step.py"));
    let source = format!("{PYTHON_HELPERS}{program}");
    project.project.write("step.py", &source);
    project.check(edits);
}

#[test]
fn a_file_that_the_step_fails_to_remove_is_an_input() {
    check(
        "rmdir a 2> /dev/null || cat a 2> /dev/null || echo missing",
        &[("echo 1 > a", "s", "1"), ("rm a", "s", "missing")],
    );
}

#[test]
fn an_existing_output_directory_is_not_taken_for_a_new_one() {
    check(
        "test -d d; mkdir -p d; echo 1 > d/a",
        &[("mkdir d; touch d/b", "s", ""), ("touch d/c", "", "")],
    );
}

#[test]
fn an_entry_that_appears_after_the_listing_was_not_seen() {
    let program = "
print(os.listdir('d'))
append_as_another_process('d/a', b'')
with suppress(OSError): os.rmdir('d/a')";
    check_python(program, &[("mkdir d", "s", "[]"), ("", "s", "['a']")]);
}

#[test]
fn another_writer_is_not_missed_in_a_busy_directory() {
    let program = "
table = open('table', 'r+')
print(table.read())
for n in range(int(open('/proc/sys/fs/inotify/max_queued_events').read())):
    append_as_another_process(f'noise{n % 2}', b'')
append_as_another_process('table', b'b')";
    check_python(
        program,
        &[
            ("printf a > table; touch -d @1 table", "s", "a"),
            ("", "s", "ab"),
        ],
    );
}

#[test]
fn a_file_is_not_taken_for_a_directory_with_a_shorter_name() {
    check(
        "test -d data; cat $PWD/data2",
        &[
            ("mkdir data; echo 1 > data2", "s", "1"),
            ("echo 2 > data2", "s", "2"),
        ],
    );
}

#[test]
fn a_link_that_replaces_a_directory_for_a_while_is_followed() {
    check(
        "rmdir d; ln -s e d; cat $PWD/d/a 2> /dev/null || echo missing; rm d; mkdir d",
        &[("mkdir d e", "s", "missing"), ("echo 1 > e/a", "s", "1")],
    );
}

#[test]
fn a_file_is_the_same_through_a_link_to_its_directory() {
    check(
        "test -L link; cat $PWD/link/a 2> /dev/null || echo missing; unlink link",
        &[
            ("mkdir d; ln -s d link; echo 1 > d/a", "s", "1"),
            ("ln -s d link", "", "1"),
            ("ln -s d link; echo 2 > d/a", "s", "2"),
        ],
    );
}

#[test]
fn a_file_that_is_mapped_before_it_is_emptied_is_an_input() {
    let program = "
with suppress(FileNotFoundError):
    writer = os.open('a', os.O_RDWR)
    print(mmap.mmap(os.open('a', os.O_RDONLY), 0, prot=mmap.PROT_READ)[:].decode())
    os.ftruncate(writer, 0)";
    check_python(program, &[("echo 1 > a", "s", "1"), ("rm a", "s", "")]);
}

#[test]
fn a_failed_exclusive_creation_is_a_test_of_its_path() {
    let program = "
try: open('a', 'x')
except FileExistsError: print('held')
open('a', 'w').write('mine')";
    check_python(program, &[("touch a", "s", "held"), ("rm a", "s", "")]);
}

#[test]
fn a_missing_interpreter_counts() {
    check(
        "./script 2> /dev/null || echo missing",
        &[
            (
                r"printf '#! ./shell\necho ran' > script; chmod +x script",
                "s",
                "missing",
            ),
            ("ln -s /bin/sh shell", "s", "ran"),
        ],
    );
}

#[test]
fn a_path_through_proc_starts_in_the_directory_of_the_thread() {
    check(
        "cd d; cat /proc/thread-self/cwd/a",
        &[
            ("mkdir d; echo 1 > d/a", "s", "1"),
            ("echo 2 > d/a", "s", "2"),
        ],
    );
}

#[test]
fn a_listed_output_directory_must_still_exist() {
    check(
        "cd v; echo *; mkdir -p d; echo 1 > d/a",
        &[("mkdir -p v/d", "s", "d"), ("rm -r v/d", "s", "*")],
    );
}

#[test]
fn the_dynamic_loader_counts() {
    check(
        "./program 2> /dev/null || echo missing",
        &[
            (
                "cp $(ldd /bin/sh | grep -o '/[^ ]*/ld-[^ ]*' | head -1) loader
                 echo 'int main(void) {}' | cc -xc - -o program -Wl,--dynamic-linker=./loader",
                "s",
                "",
            ),
            ("rm loader", "s", "missing"),
        ],
    );
}

#[test]
fn a_write_through_a_link_is_restored() {
    check(
        "echo 1 > link",
        &[
            ("ln -s a link", "s", ""),
            ("rm a", "", ""),
            ("grep 1 a", "", ""),
        ],
    );
}

#[test]
fn an_exclusive_open_that_creates_nothing_follows_a_link() {
    let program = "print(open(os.open('link', os.O_EXCL)).read())";
    check_python(
        program,
        &[
            ("ln -s a link; echo 1 > a", "s", "1"),
            ("echo 2 > a", "s", "2"),
        ],
    );
}

#[test]
fn a_process_that_hides_its_memory_gets_no_stale_result() {
    let program = "
import ctypes
PR_SET_DUMPABLE = 4
ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0)
print(open('a').read())";
    check_python(
        program,
        &[("echo 1 > a", "s", "1"), ("echo 2 > a", "s", "2")],
    );
}

#[test]
fn a_pattern_for_directories_ignores_no_file() {
    let pipeline = "steps: {s: {cache: {ignore: ['run*/']}, command: cat run.txt}}";
    EditedProject::new(pipeline).check(&[
        ("echo 1 > run.txt", "s", "1"),
        ("echo 2 > run.txt", "s", "2"),
    ]);
}

#[test]
fn ignoring_the_file_of_parameters_hides_no_parameter() {
    let pipeline = "
parameters: {n: 1}
steps:
  s: {cache: {ignore: ['/**/*.json', '**/*.json', .dagmar]}, command_type: python, command: work.show}";
    EditedProject::new(pipeline).check(&[
        (
            r#"echo 'import json, os
def show(): print(json.load(open(os.environ["DAGMAR_PARAMETERS"]))["n"])' > work.py"#,
            "s",
            "1",
        ),
        ("sed -i 's/n: 1/n: 2/' pipeline.yaml", "s", "2"),
    ]);
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_step_that_makes_a_32_bit_call_is_not_cached() {
    // Call 4 is `write` in that ABI, and `stat` in ours.
    let source = r#"int main(void) { __asm__("int $0x80" : : "a"(4), "b"(0), "c"(0), "d"(0)); }"#;
    let project = EditedProject::new(&cached_script("./old"));
    project.project.write("old.c", source);
    project.edit("cc -o old old.c; ./old || touch unsupported");
    if project.project.path("unsupported").exists() {
        eprintln!("skipped: this kernel has no 32-bit calls");
        return;
    }
    project.check(&[("", "s", ""), ("", "s", "")]);
}

/// After Ctrl-C, a command may end before Dagmar itself has handled the signal.
#[test]
fn a_command_is_not_cached_if_only_its_tracer_has_noticed_a_signal() {
    let project = EditedProject::new("");
    let script = "kill $PPID; cat /proc/sys/kernel/random/uuid";
    let run = || {
        project
            .dagmar(&["run", "--cache", "--", "sh", "-c", script])
            .out
    };
    assert_ne!(run(), run());
}

#[test]
fn a_file_that_is_mapped_and_then_emptied_was_read() {
    let program = "
file = os.open('a', os.O_RDWR)
content = mmap.mmap(file, 0)[:]
os.ftruncate(file, 0)
print(content.decode())";
    check_python(
        program,
        &[("printf 1 > a", "s", "1"), ("printf 2 > a", "s", "2")],
    );
}
