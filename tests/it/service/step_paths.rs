//! Step paths have one spelling in what commands print and in what they accept.

use dagmar_proto::v1;
use dagmar_types::error::Code;
use serde_json::Value as Json;

use crate::support::assertions::assert_exit;
use crate::support::service::on_each_backend;

/// A loop in a map in a branch, in which the second item fails.
const NESTED: &str = "
parameters: {items: [a, b]}
steps:
  both:
    type: parallel
    branches:
      left:
        steps:
          each:
            type: map
            iterate_on: items
            iterate_as: item
            branch:
              steps:
                again:
                  type: loop
                  max_iterations: 1
                  branch:
                    steps:
                      fit:
                        command: |
                          echo \"in $DAGMAR_STEP\"
                          export DAGMAR_TRACK_loss=1
                          test $item = a
  report: {when: failure(), command: 'cat $DAGMAR_FAILURES'}
";

const FAILED: &str = "both.left.each[1].again[0].fit";
const EVERY: &str = "both.left.each[*].again[*].fit";
const DOTTED: &str = "both.left.each.1.again.0.fit";

#[test]
fn commands_print_items_in_brackets() {
    on_each_backend(NESTED, |target| {
        target.wait(&target.start("r", &[]));
        target.wait(&target.start("other", &["-p", r#"items=["a", "a"]"#]));
        let step = format!("r/{FAILED}");
        let commands: [(&[&str], &str); 15] = [
            (&["show", "r"], FAILED),
            (&["logs", "r"], FAILED),
            (&["logs", &step], FAILED),
            (&["logs", "r/report"], FAILED),
            (&["why", "r"], FAILED),
            (&["why", &step, "-o", "json"], FAILED),
            (&["diff", "r", "other"], FAILED),
            (&["diff", "r", "other", "-o", "json"], FAILED),
            (&["graph", "r", "-o", "svg"], FAILED),
            (&["graph", "--timeline", &step], FAILED),
            (&["graph", "r", "-o", "json"], EVERY),
            (&["metrics", "r", "-o", "json"], FAILED),
            (&["run", "--dry-run", "-o", "json"], EVERY),
            (&["retry", "r", "--dry-run"], EVERY),
            (
                &["retry", "r", "--step", FAILED, "--dry-run", "-o", "json"],
                EVERY,
            ),
        ];
        for (arguments, path) in commands {
            let output = target.dagmar(arguments);
            assert!(output.out.contains(path), "{arguments:?}: {output:?}");
            for dotted in ["each.0", "each.1", "each.*", "again.0", "again.*"] {
                assert!(!output.out.contains(dotted), "{arguments:?}: {output:?}");
            }
        }

        assert_eq!(
            target.dagmar(&["logs", &step]).out,
            format!("in {FAILED}\n")
        );
    });
}

#[test]
fn only_the_run_log_has_dot_paths() {
    on_each_backend(NESTED, |target| {
        target.wait(&target.start("r", &[]));
        let shown = target.dagmar(&["show", &format!("r/{FAILED}"), "-o", "json"]);
        let log: Json = serde_json::from_str(&shown.out).unwrap();
        let each = &log["steps"]["both"]["branches"]["both.left"]["steps"]["both.left.each"];
        let again = &each["branches"]["both.left.each.1"]["steps"]["both.left.each.1.again"];
        let fit = &again["branches"]["both.left.each.1.again.0"]["steps"][DOTTED];
        assert_eq!(
            (&fit["internal_name"], &fit["path"]),
            (&DOTTED.into(), &FAILED.into())
        );

        let step = format!("r/{DOTTED}");
        let commands: [&[&str]; 4] = [
            &["show", &step],
            &["logs", &step],
            &["retry", "r", "--step", DOTTED],
            &["run", "--step", DOTTED],
        ];
        for arguments in commands {
            assert_exit(
                target.dagmar(arguments),
                2,
                &[&format!("write it as '{FAILED}'")],
            );
        }

        let request = v1::GetRunLogRequest {
            run_id: "r".into(),
            path: DOTTED.into(),
            attempt: 0,
            outline: false,
        };
        let chunks = target.service.run_log_json(request);
        let text = chunks.and_then(|chunks| chunks.collect::<Result<String, _>>());
        assert_eq!(text.unwrap_err().code, Code::Usage);
    });
}
