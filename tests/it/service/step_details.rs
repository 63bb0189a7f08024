//! `GetStep`: the definition, code and inputs of one step.

use dagmar_proto::v1::{self, NodeStatus, StepKind};
use dagmar_types::error::{Code, Error};

use crate::support::assertions::assert_success;
use crate::support::project::wait_until;
use crate::support::service::{Target, on_each_backend};

fn get(target: &Target<'_>, run: &str, path: &str) -> Result<v1::GetStepResponse, Error> {
    target.service.step(v1::GetStepRequest {
        run_id: run.to_owned(),
        path: path.to_owned(),
    })
}

fn settings(step: &v1::GetStepResponse) -> Vec<String> {
    step.settings
        .iter()
        .map(|setting| format!("{}: {}", setting.name, setting.value))
        .collect()
}

fn sources(step: &v1::GetStepResponse) -> Vec<(&str, u32)> {
    step.sources
        .iter()
        .map(|source| (&*source.path, source.line))
        .collect()
}

#[test]
fn a_step_has_its_code_inputs_and_cache_lookup() {
    let pipeline = r#"
steps:
  make: {command: sh make.sh unread.txt, cache: true, catalog: {put: [rows.csv]}}
  fit:
    description: Fits the model
    needs: [make]
    command: steps.fit
    command_type: python
    catalog: {get: [rows.csv]}
  broken:
    needs: [fit]
    command: 'cat unread.txt db.ini .env key.txt >/dev/null 2>&1 || true; echo no such table; exit 3'
    timeout: 1m
"#;
    on_each_backend(pipeline, |target| {
        let script = "echo 1 > rows.csv\necho count=1 >> $DAGMAR_OUTPUT\n";
        target.project.write("make.sh", script);
        target
            .project
            .write("steps.py", "import os\n\ndef fit(count):\n    pass\n");
        target.project.write("unread.txt", "text");
        target
            .project
            .write("db.ini", "password = hunter2hunter2\n");
        target.project.write(".env", "TOKEN=hunter2\n");
        target.project.write("key.txt", "dagmar1.hunter2\n");
        target.wait(&target.start("first", &[]));
        target.wait(&target.start("second", &[]));
        target.project.write("make.sh", "edited");

        let make = get(target, "first", "make").unwrap();
        assert_eq!((make.kind(), make.traced), (StepKind::Command, true));
        assert_eq!(settings(&make), ["catalog.put: rows.csv", "cache: true"]);
        assert_eq!(
            (sources(&make), &*make.sources[0].text),
            (vec![("make.sh", 0)], script)
        );
        assert!(
            make.inputs.iter().any(|input| input.name == "make.sh"),
            "{make:?}"
        );
        assert_eq!(
            make.cache.unwrap().reasons,
            ["no earlier run has a result for this step"]
        );

        let hit = get(target, "second", "make").unwrap();
        assert_eq!(sources(&hit), [("make.sh", 0)]);
        let hit = hit.cache.unwrap();
        assert_eq!(
            (hit.is_hit, &*hit.run_id, &*hit.step),
            (true, "first", "make")
        );

        let fit = get(target, "first", "fit").unwrap();
        assert_eq!(
            (fit.kind(), &*fit.description),
            (StepKind::Python, "Fits the model")
        );
        assert_eq!(sources(&fit), [("steps.py", 3)]);

        let inputs = fit
            .inputs
            .iter()
            .map(|input| format!("{} {}", input.name, input.producers.concat()));
        assert_eq!(
            Vec::from_iter(inputs),
            ["count first/make", "rows.csv first/make"]
        );
        assert!(fit.environment.unwrap().python.starts_with("3."));

        let broken = get(target, "first", "broken").unwrap();
        assert_eq!(settings(&broken), ["needs: fit", "timeout: 1m"]);
        assert_eq!(sources(&broken), [("unread.txt", 0)]);
        assert_eq!(
            (&*broken.error_line, &broken.cache),
            ("no such table", &None)
        );

        let shown = target.dagmar(&["show", "first/make"]).out;
        assert!(
            shown.contains("\n  command     sh make.sh unread.txt\n"),
            "{shown}"
        );
    });
}

#[test]
fn composites_frames_and_unreached_steps_have_rows() {
    let pipeline = r#"
parameters: {items: [a, b], mode: fast}
steps:
  ask: {type: approval, message: Go?}
  each:
    type: map
    needs: [ask]
    iterate_on: items
    iterate_as: item
    branch: {steps: {fit: {command: [echo, two words]}}}
  pick:
    type: conditional
    parameter: mode
    branches: {fast: {steps: {a: {type: stub}}}, slow: {steps: {b: {type: stub}}}}
"#;
    on_each_backend(pipeline, |target| {
        let run = target.start("r", &[]);
        let step = |path: &str| get(target, "r", path).unwrap();
        let state = |path: &str| {
            let step = step(path);
            (step.kind(), step.row.unwrap().status())
        };
        wait_until("the approval waits", || {
            step("ask").row.filter(|row| !row.reason.is_empty())
        });
        assert_eq!(state("each"), (StepKind::Map, NodeStatus::Waiting));
        assert_eq!(state("each[0]"), (StepKind::Frame, NodeStatus::Waiting));
        assert_eq!(
            state("each[0].fit"),
            (StepKind::Command, NodeStatus::Waiting)
        );
        assert_eq!(step("each[0].fit").command, "echo 'two words'");

        assert_success(target.dagmar(&["approve", "r/ask"]));
        target.wait(&run);
        assert!(step("ask").approval.unwrap().approved);

        let map = step("each").row.unwrap();
        let item = step("each[1]").row.unwrap();
        assert_eq!((map.frame_count, map.counts.unwrap().succeeded), (2, 2));
        assert!(
            item.label.contains('b') && item.end_time.is_some(),
            "{item:?}"
        );
        assert_eq!(
            state("each[1].fit"),
            (StepKind::Command, NodeStatus::Succeeded)
        );
        assert_eq!(state("pick.slow.b"), (StepKind::Stub, NodeStatus::Skipped));

        for path in [
            "",
            "other",
            "ask[0]",
            "each[2]",
            "each[2].fit",
            "each[0].other",
        ] {
            assert_eq!(
                get(target, "r", path).unwrap_err().code,
                Code::NotFound,
                "{path}"
            );
        }
    });
}
