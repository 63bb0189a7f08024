//! Tests of exported variables: they become outputs, and the script behaves as it would without us.
//!
//! Every script runs twice in each available shell: unchanged, and with the trap that collects its
//! exports. Exit status and streams must be equal.

use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use dagmar_environment::task::{exported_variables, outputs};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::output::OutputSource;

use crate::fixture::{Fixture, scope, script};

/// Parameters of the script, in its environment and as values.
const PARAMETERS: [(&str, &str); 3] = [("x", "1"), ("list", "[1, 2]"), ("text", "\"a b\"")];

fn run(shell: &str, text: &str, dir: &Path) -> Output {
    let mut command = Command::new(shell);
    command
        .arg0("sh")
        .args(["-e", "-c", text, "sh"])
        .current_dir(dir);
    command
        .env("DAGMAR_OUTPUT", dir.join("it's output"))
        .stdin(Stdio::null());
    command.env(
        "JUNK",
        std::ffi::OsString::from_vec(b"\xff\x81\n'\"".to_vec()),
    );
    for (name, value) in PARAMETERS {
        command
            .env(format!("MAGNUS_PRM_{name}"), value)
            .env(format!("DAGMAR_PRM_{name}"), value);
    }
    command.output().unwrap()
}

/// `expected` is the list of outputs, or the beginning of the error message.
#[track_caller]
fn check(text: &str, expected: Result<&[(&str, &str)], &str>) {
    let fixture = Fixture::new();
    let dir = fixture.root.join("here");
    let parameters = scope(&PARAMETERS);
    let (prepared, has_preamble) = exported_variables::with_preamble(text, &[]);
    assert!(has_preamble, "{text}");

    for shell in ["/bin/dash", "/bin/bash"]
        .into_iter()
        .filter(|shell| Path::new(shell).exists())
    {
        let plain = run(shell, text, &dir);
        // A script that ran before may have put something else in the place of the file.
        let _ = exported_variables::create_file(&dir.join("it's output"));
        let instrumented = run(shell, &prepared, &dir);
        let observed = |output: &Output| {
            let streams = [&output.stdout, &output.stderr];
            (
                output.status,
                streams.map(|bytes| String::from_utf8_lossy(bytes).into_owned()),
            )
        };

        assert_eq!(observed(&instrumented), observed(&plain), "{shell}: {text}");
        let values = outputs::collect(
            &dir.join("it's output"),
            Some(&parameters),
            &[],
            &Default::default(),
        );
        let values = values
            .map(|results| results.outputs)
            .map_err(|error| error.to_string());
        match (&values, expected) {
            (Ok(values), Ok(expected)) => {
                let values: Vec<_> = values
                    .iter()
                    .map(|value| (&*value.name, value.value.raw_json()))
                    .collect();
                assert_eq!(values, expected, "{shell}: {text}");
            }
            (Err(error), Err(prefix)) => {
                assert!(error.starts_with(prefix), "{shell}: {text}: {error}")
            }
            _ => panic!("{shell}: {text}: {values:?}"),
        }
    }
}

pub fn exported_variables_become_outputs() {
    check("export MAGNUS_PRM_x=2", Ok(&[("x", "2")]));
    check("MAGNUS_PRM_x=2", Ok(&[("x", "2")]));
    check("echo $MAGNUS_PRM_x $$ >/dev/null", Ok(&[]));
    check("MAGNUS_PRM_y=2", Ok(&[]));
    check("export MAGNUS_PRM_x=1 RUNNABLE_PRM_x=1", Ok(&[]));
    check(
        "export RUNNABLE_PRM_y='{\"a\":1}' DAGMAR_PRM_z='a b'",
        Ok(&[("y", "{\"a\": 1}"), ("z", "\"a b\"")]),
    );
    check(
        "unset MAGNUS_PRM_x DAGMAR_PRM_x\nexport MAGNUS_PRM_unset",
        Ok(&[]),
    );
    check(
        "unset MAGNUS_PRM_x; MAGNUS_PRM_list='[3]'",
        Ok(&[("list", "[3]")]),
    );
    check(
        "f() { MAGNUS_PRM_x=5; export DAGMAR_PRM_y=6; }\nf",
        Ok(&[("x", "5"), ("y", "6")]),
    );
    check(
        "MAGNUS_PRM_x='it'\"'\"'s \"q\" $HOME `id` \\ '",
        Ok(&[("x", r#""it's \"q\" $HOME `id` \\ ""#)]),
    );
    check(
        "MAGNUS_PRM_x='one\n\ntwo\n'",
        Ok(&[("x", r#""one\n\ntwo\n""#)]),
    );
    check(
        "MAGNUS_PRM_x=$(printf '\\033[1m\\t\\001é')",
        Ok(&[("x", r#""\u001b[1m\t\u0001\u00e9""#)]),
    );
    check(
        "export MAGNUS_PRM_x=$(printf '\\377')",
        Err("variable MAGNUS_PRM_x: invalid UTF-8"),
    );
    check(
        "export MAGNUS_PRM_x=2 MAGNUS_PRM_y=3; echo x=4 > \"$DAGMAR_OUTPUT\"",
        Ok(&[("x", "4"), ("y", "3")]),
    );
}

pub fn exports_are_collected_however_a_script_exits() {
    let x = Ok(&[("x", "2")][..]);
    check("export MAGNUS_PRM_x=2; exit 0; export MAGNUS_PRM_x=3", x);
    check("export MAGNUS_PRM_x=2 # the end", x);
    check("export MAGNUS_PRM_x=2\n# the end", x);
    check(
        "export MAGNUS_PRM_x=2; cat <<END\n$MAGNUS_PRM_x 'text\nEND",
        x,
    );
    check("export MAGNUS_PRM_x=2\ncat <<END\nno end of it", x);
    check("export MAGNUS_PRM_x=2 \\\n", x);
    check("export MAGNUS_PRM_x=2\nfalse\necho no", x);
    check("export MAGNUS_PRM_x=2\nf() { return 4; }\nf || exit 7", x);
    check("export MAGNUS_PRM_x=2\nkill -KILL $$", Ok(&[]));
    check(
        "export MAGNUS_PRM_x=2\n(export MAGNUS_PRM_x=3; exit 4) || :",
        x,
    );
    check(
        "export MAGNUS_PRM_x=2\necho $(MAGNUS_PRM_x=3; echo $MAGNUS_PRM_x; exit 0)",
        x,
    );
    check(
        "export MAGNUS_PRM_x=2; MAGNUS_PRM_x=3 /bin/true; MAGNUS_PRM_x=4 | cat",
        x,
    );
    check("export MAGNUS_PRM_x=2\nexec 3>&1 >&- 2>&-", x);
    check(
        "export MAGNUS_PRM_x=2\numask 077; IFS=0,EX; cd /; set -Cfu",
        x,
    );
    check("set -x; export MAGNUS_PRM_x=2\necho traced", x);
    check("alias export=false; MAGNUS_PRM_x=2", x);

    // After `exec` there is no shell left to run the trap.
    check(
        "export MAGNUS_PRM_x=2\nexec echo $# \"$0\" \"$@\" $MAGNUS_PRM_x",
        Ok(&[]),
    );
}

pub fn exports_are_collected_alongside_the_traps_of_a_script() {
    let x = Ok(&[("x", "2")][..]);
    for prefix in ["", "\n", "# A comment.\n", "  ", "cd /tmp\n"] {
        for suffix in ["", "\nexit 0", "\nexit 3", "\nfalse", "\n(exit 5)"] {
            let traps = "trap 'echo \"bye $?\"; rm -f it' EXIT";
            check(
                &format!("{prefix}{traps}\nexport MAGNUS_PRM_x=2{suffix}"),
                x,
            );
        }
    }

    check(
        "cd /; trap 'echo bye' EXIT; export MAGNUS_PRM_x=2; exit 0",
        x,
    );
    check("trap 'export MAGNUS_PRM_x=2' EXIT", x);
    check("export MAGNUS_PRM_x=2\ntrap 'exit 6' 0", x);
    check("export MAGNUS_PRM_x=2\ntrap 'exit 0' EXIT\nfalse", x);
    check(
        "export MAGNUS_PRM_x=2\ntrap 'echo a\nfalse\necho b' EXIT",
        x,
    );
    check("export MAGNUS_PRM_x=2\ntrap 'echo a # comment' EXIT INT", x);
    check(
        "export MAGNUS_PRM_x=2\ntrap -- 'nosuch || :\nnosuch || :' EXIT",
        x,
    );
    check("export MAGNUS_PRM_x=2\ntrap 'echo a' EXIT\ntrap - EXIT", x);
    check("export MAGNUS_PRM_x=2\ntrap 'echo a' EXIT\ntrap 0", x);
    check("export MAGNUS_PRM_x=2\ntrap '' EXIT\ntrap 2 EXIT\n", x);
    check(
        "export MAGNUS_PRM_x=2\nIFS=0\ntrap 'echo a' INT 0 TERM\nkill -INT \"$$\"; echo b",
        x,
    );
    check("export MAGNUS_PRM_x=2\nf() {\ntrap 'echo f' EXIT\n}\nf", x);
    check(
        "export MAGNUS_PRM_x=2\n(trap 'echo sub; export MAGNUS_PRM_x=9' EXIT)",
        x,
    );
    check(
        "export MAGNUS_PRM_x=2\ny=$(trap 'echo sub' EXIT; MAGNUS_PRM_x=9)\necho $y",
        x,
    );
    check(
        "export MAGNUS_PRM_x=2\necho trap 'trap' trap; case trap in trap) ;; esac",
        x,
    );
    check(
        "set -u\nexport MAGNUS_PRM_x=2\ntrap 'echo a' TERM\nkill -TERM $$",
        x,
    );
}

pub fn the_preamble_changes_neither_output_nor_exit_status() {
    let none = Ok(&[][..]);
    check(
        "echo $MAGNUS_PRM_x\nnosuch || echo $LINENO\ncd /nosuch || :\n${gone?is gone}",
        none,
    );
    check(
        "nosuch || : _PRM_; ls /nosuch 2>&1 || :; f() {\nnosuch\n}\nf",
        none,
    );
    check("echo _PRM_\necho )", none);
    check("echo _PRM_\necho 'open", none);
    check("echo _PRM_\nif true; then\n", none);
    check("trap 'echo bye' EXIT # _PRM_\nnosuch || :\necho )", none);
    check("echo _PRM_; return 3; echo more", none);
    check("kill -TERM $$ # _PRM_", none);
    check("set -u; echo _PRM_; echo $nothing", none);
    check("exit 256 # _PRM_", none);
    check("readonly MAGNUS_PRM_x; MAGNUS_PRM_x=2", none);
}

/// The exports file is removed in every case, and a script does not fail because it cannot be
/// written.
pub fn a_script_runs_even_if_its_exports_cannot_be_written() {
    check(
        "export MAGNUS_PRM_x=2; mkdir -p \"$DAGMAR_OUTPUT.exports\"; : > \"$DAGMAR_OUTPUT\"",
        Err("exported variables: not a regular file"),
    );
    check("export MAGNUS_PRM_x=2; DAGMAR_EXPORTS=/dev/full", Ok(&[]));
    let mut fixture = Fixture::new();
    let mut start = script(
        1,
        "export MAGNUS_PRM_x=2; MAGNUS_PRM_y=3; echo z=1 >$DAGMAR_OUTPUT",
    );
    start.scope = scope(&PARAMETERS);
    fixture.run(&[start]);
    let outcome = fixture.outcome(1);
    let values = outcome
        .outputs
        .iter()
        .map(|value| (&*value.name, value.value.raw_json(), value.source));
    let values: Vec<_> = values.collect();
    assert_eq!(
        values,
        [
            ("x", "2", OutputSource::Variable),
            ("z", "1", OutputSource::File)
        ]
    );

    // The worker would find its file untouched, so the script itself must report the loss.
    let outcome = fixture.script(6, "export MAGNUS_PRM_x=2; DAGMAR_EXPORTS=/no/such/place");
    assert_eq!(outcome.status, TrialStatus::Failed(ExitReason::Code(125)));

    // As on a full disk: nothing can be written to files, and the script does not notice.
    let full = "trap '' XFSZ\nulimit -f 0\nexport MAGNUS_PRM_x=2";
    let outcome = fixture.script(4, full);
    assert_eq!(
        outcome.status,
        TrialStatus::Failed(ExitReason::InvalidOutput)
    );

    let message = "exported variables: write failed; the disk may be full";
    assert_eq!(&*outcome.last_lines, message);
    let outcome = fixture.script(5, "export MAGNUS_PRM_x=2; exec true");
    assert_eq!(
        (outcome.status, outcome.outputs),
        (TrialStatus::Succeeded, vec![])
    );

    let outcome = fixture.script(2, "export MAGNUS_PRM_x=2; exit 3");
    assert_eq!(
        (outcome.status, outcome.outputs),
        (TrialStatus::Failed(ExitReason::Code(3)), vec![])
    );

    let outcome = fixture.script(3, "export MAGNUS_PRM_x=$(printf '\\377')");
    assert_eq!(
        outcome.status,
        TrialStatus::Failed(ExitReason::InvalidOutput)
    );
    assert!(
        outcome.last_lines.starts_with("variable MAGNUS_PRM_x: "),
        "{}",
        outcome.last_lines
    );

    let remaining = std::fs::read_dir(fixture.root.join("tasks/1/outputs"))
        .unwrap()
        .count();
    assert_eq!(remaining, 0, "the output files are removed");
}
