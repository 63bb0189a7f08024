//! Tests of keys, shared inputs and logs. `tests/it/cache` runs the tracer.

use std::fs;

use dagmar_cache::Selector;
use dagmar_fixtures::trials;
use dagmar_inputs::FileView;
use dagmar_storage::log_segments::{self, LogStream, LogText};
use dagmar_storage::trace::{
    FileState, Input, Observation, SharedInputs, StepKey, Trace, TracedPath, TracedResult, Write,
};
use dagmar_tracer::Observed;
use dagmar_types::code_identity::PINNED_IMAGE_VARIABLE;
use dagmar_types::graph::{
    CachePolicy, Function, PythonFunction, Return, Task, TaskCommand, ValueConversion,
};
use dagmar_types::ids::Fence;
use dagmar_types::inputs::StepInput;
use dagmar_types::lease::{MapNames, StartTrial};
use dagmar_types::namespace::Namespace;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::value::Value;
use tempfile::TempDir;

use super::key::{Trial, matches};
use super::record::share;
use super::view::{PredictedFiles, StepView};
use super::*;

/// A new worker for the project in `dir`.
fn worker(dir: &TempDir, variables: &[(&str, &str)]) -> Workspaces {
    let state = dir.path().join(".dagmar");
    let workspaces = Workspaces::in_place(
        dir.path(),
        &state.join("live/run/workspaces"),
        &state.join("catalog"),
    );
    let inherited = variables
        .iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    workspaces.cache.executor.get_or_init(|| ExecutorLink {
        inherited,
        ..Default::default()
    });
    workspaces
}

fn cached(edit: impl FnOnce(&mut Task)) -> StartTrial {
    let mut start = trials::start(1, "true");
    let task = Arc::make_mut(&mut start.task);
    task.cache = Some(CachePolicy::default());
    edit(task);
    start
}

fn values(values: &[(&str, &str)]) -> ValueView {
    values
        .iter()
        .fold(ValueView::default(), |view, (name, json)| {
            view.with(&(*name).into(), 0, Value::from_raw_json(*json))
        })
}

fn key(workspaces: &Workspaces, start: &StartTrial, observed: &Observed) -> StepKey {
    let trial = Trial::new(workspaces, start, &workspaces.root).unwrap();
    let selector = trial.selector(&workspaces.attempts.register(start), observed);
    let selected = trial.select(&selector, None).unwrap();
    trial.whole_key(&trial.fixed_key().unwrap(), selected, &[])
}

fn differences(a: &StepKey, b: &StepKey) -> Vec<String> {
    a.changes(b)
        .iter()
        .map(|change| change.input.to_string())
        .collect()
}

#[test]
fn a_star_matches_any_text() {
    for (pattern, name) in [
        ("A", "A"),
        ("A*", "A"),
        ("*_ID", "RUN_ID"),
        ("A*B*C", "AxBBC"),
    ] {
        assert!(matches(pattern, name), "{pattern} {name}");
    }
    for (pattern, name) in [("A", "AB"), ("A*A", "A"), ("A*B*C", "AC"), ("*_ID", "ID")] {
        assert!(!matches(pattern, name), "{pattern} {name}");
    }
}

#[test]
fn a_key_has_the_definition_and_not_the_policy() {
    let dir = TempDir::new().unwrap();
    let nothing = Observed::default();
    let workspaces = worker(&dir, &[]);
    let plain = key(&workspaces, &cached(|_| ()), &nothing);
    let mut renamed = cached(|task| task.max_attempts = 9);
    renamed.name.path = "other".into();
    assert_eq!(key(&workspaces, &renamed, &nothing), plain);

    let edited = cached(|task| task.environment.env = vec![("MODE".into(), "fast".into())]);
    let edited = key(
        &workspaces,
        &StartTrial {
            project: "other".into(),
            ..edited
        },
        &nothing,
    );
    assert_eq!(differences(&plain, &edited), ["env.MODE"]);
}

#[test]
fn cpus_count_unless_the_thread_count_is_ignored_by_name() {
    let dir = TempDir::new().unwrap();
    let workspaces = worker(&dir, &[]);
    for (ignored, counts) in [("*", true), ("DAGMAR_THREADS", false)] {
        let [one, four] = [1_000, 4_000].map(|cpu_millis| {
            let start = cached(|task| {
                task.resources.cpu_millis = cpu_millis;
                task.cache.as_mut().unwrap().ignored_variables = vec![ignored.to_owned()];
            });
            key(&workspaces, &start, &Observed::default())
        });
        assert_eq!(one != four, counts);
        assert_eq!(one.parts.contains_key(&StepInput::HostCpus), counts);
    }
}

#[test]
fn only_a_step_in_place_is_bound_to_its_directory() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let changes = |start: &StartTrial| {
        let key_in = |dir| key(&worker(dir, &[]), start, &Observed::default());
        differences(&key_in(&dirs[0]), &key_in(&dirs[1]))
    };
    let mut start = cached(|_| ());
    assert_eq!(changes(&start), ["project directory"]);
    start.code_snapshot = Some(Digest::default());
    assert_eq!(changes(&start), [""; 0]);
}

#[test]
fn a_container_is_keyed_on_the_thread_counts_of_its_host() {
    let dir = TempDir::new().unwrap();
    let start = cached(|task| task.environment.container = Some("image@sha256:1".into()));
    let [one, two] = ["1", "2"].map(|value| {
        let variables = [("OMP_NUM_THREADS", value), ("STAGE", value)];
        key(&worker(&dir, &variables), &start, &Observed::default())
    });
    assert_eq!(differences(&one, &two), ["variable OMP_NUM_THREADS"]);
}

#[test]
fn the_results_of_a_call_are_matched_by_position() {
    let dir = TempDir::new().unwrap();
    let workspaces = worker(&dir, &[]);
    let start = |conversion, names: [&str; 2]| {
        cached(|task| {
            let function = PythonFunction {
                conversion,
                ..PythonFunction::default()
            };
            task.function = Function::Process(TaskCommand::Python(function));
            task.returns = names.map(Return::named).into();
        })
    };

    let is_same = |conversion| {
        let [a, b] = [["a", "b"], ["z", "a"]]
            .map(|names| key(&workspaces, &start(conversion, names), &Observed::default()));
        a == b
    };

    assert_eq!(
        [ValueConversion::None, ValueConversion::Text].map(is_same),
        [true, false]
    );

    let outputs = |values: [(&str, &str); 2]| {
        Vec::from(values.map(|(name, text)| OutputValue {
            name: name.into(),
            value: Value::text(text),
            source: OutputSource::File,
        }))
    };

    let stored = outputs([("a", "first"), ("b", "second")]);
    let returns = vec!["a".into(), "b".into()];
    let trace = Trace {
        result: Some(TracedResult {
            outputs: stored,
            returns,
            ..TracedResult::default()
        }),
        ..Trace::default()
    };
    let renamed = lookup::with_return_names(trace, &start(ValueConversion::None, ["z", "a"]).task);
    assert_eq!(
        lookup::outputs_of(&renamed),
        outputs([("a", "second"), ("z", "first")])
    );
}

#[test]
fn variables_count_unless_they_are_noise_or_ignored() {
    let dir = TempDir::new().unwrap();
    let ignored_variables = vec!["CI_*".to_owned()];
    let start = cached(|task| {
        task.cache = Some(CachePolicy {
            ignored_variables,
            ..Default::default()
        })
    });
    let key_with = |value| {
        let variables = ["STAGE", "CI_JOB", "SSH_TTY", "PWD"].map(|name| (name, value));
        key(&worker(&dir, &variables), &start, &Observed::default())
    };
    assert_eq!(
        differences(&key_with("a"), &key_with("b")),
        ["variable STAGE"]
    );
    assert!(
        !key_with("a")
            .parts
            .values()
            .any(|hash| *hash == Digest::of(b"a")),
        "it is salted"
    );
}

#[test]
fn a_function_is_keyed_on_the_values_that_it_asks_for() {
    let dir = TempDir::new().unwrap();
    let workspaces = worker(&dir, &[]);
    let function = Function::Process(TaskCommand::Python(PythonFunction::default()));
    let start = cached(|task| task.function = function);
    let changes = |observed: &Observed| {
        let [a, b] = [
            &[("x", "1"), ("y", "1")][..],
            &[("x", "1"), ("y", "2"), ("z", "3")],
        ]
        .map(|parameters| {
            let scope = Scope {
                overlay: values(parameters),
                base: None,
            };
            key(
                &workspaces,
                &StartTrial {
                    scope,
                    ..start.clone()
                },
                observed,
            )
        });
        differences(&a, &b)
    };

    let asks_for = |name: &str| {
        let mut observed = Observed::default();
        observed.report.values.insert(name.to_owned());
        observed
    };
    assert_eq!(changes(&asks_for("x")), [""; 0]);
    assert_eq!(changes(&asks_for("z")), ["parameter z"]);

    let private_reads = vec!["/worker/tasks/7/parameters/1.json".into()];
    let all = changes(&Observed {
        private_reads,
        ..Default::default()
    });
    assert_eq!(all, ["parameter y", "parameter z", "set of parameters"]);
}

#[test]
fn an_item_is_keyed_on_its_list_only_if_it_reads_it() {
    let dir = TempDir::new().unwrap();
    let workspaces = worker(&dir, &[]);
    let changes = |observed: &Observed| {
        let [a, b] = [(0, "[5]"), (1, "[4, 5]")].map(|(index, list)| {
            let mut start = cached(|_| ());
            let map = Scope {
                overlay: values(&[("all", list)]),
                base: None,
            };
            let item = Scope {
                overlay: values(&[("one", "5")]),
                base: Some(map.into()),
            };
            start.scope.base = Some(item.into());
            start.name.indices = [index].into();
            start.name.maps = [MapNames {
                lists: vec!["all".into()],
                items: vec!["one".into()],
            }]
            .into();
            key(&workspaces, &start, observed)
        });
        differences(&a, &b)
    };

    assert_eq!(changes(&Observed::default()), [""; 0]);
    let private_reads = vec!["/worker/tasks/7/parameters/1.lists.json".into()];
    assert_eq!(
        changes(&Observed {
            private_reads,
            ..Default::default()
        }),
        ["parameter all"]
    );
}

#[test]
fn shared_inputs_shrink_to_what_attempts_have_in_common() {
    let inputs = |names: &str| -> Vec<Input> {
        let observed = Observation::State(FileState::Absent);
        let input = |name| Input {
            path: TracedPath::new(format!("/{name}")),
            observed: observed.clone(),
        };
        names.chars().map(input).collect()
    };

    let last = SharedInputs::new(inputs("abcx"));
    assert_eq!(
        share(inputs("abcy"), &last),
        (SharedInputs::new(inputs("abc")), inputs("y"))
    );
    assert_eq!(share(inputs("abcxy"), &last), (last.clone(), inputs("y")));
    assert_eq!(
        share(inputs("ayz"), &last),
        (SharedInputs::new(inputs("ayz")), Vec::new())
    );
}

#[test]
fn a_dry_run_sees_the_writes_of_predicted_hits() {
    let dir = TempDir::new().unwrap();
    let workspaces = worker(&dir, &[]);
    let start = cached(|_| ());
    let trial = Trial::new(&workspaces, &start, dir.path()).unwrap();
    fs::create_dir(dir.path().join("d")).unwrap();
    for name in ["d/kept", "d/old"].iter() {
        fs::write(dir.path().join(name), "").unwrap();
    }

    let file = FileState::File {
        hash: Digest::of(b"x"),
        size: 1,
        is_executable: false,
    };
    let write = |path: &str, state| Write {
        path: TracedPath::new(path),
        state,
        mode: 0o644,
    };

    let mut predicted = PredictedFiles::default();
    predicted.apply(&[
        write("d/new/x", file.clone()),
        write("d/old", FileState::Absent),
    ]);

    let view = StepView::of(&trial, Some(&predicted));
    assert_eq!(view.state(&TracedPath::new("d/new/x")), Some(file));
    let names = view.list(&TracedPath::new("d")).unwrap();
    let names: Vec<_> = names
        .iter()
        .map(|entry| (entry.as_bytes(), entry.is_directory()))
        .collect();
    assert_eq!(names, [(&b"kept"[..], false), (b"new", true)]);
}

#[test]
fn a_long_log_is_replayed_without_its_middle() {
    let dir = TempDir::new().unwrap();
    let logs = LogStore::open(&dir.path().join("logs")).unwrap();
    let text = [&b"first"[..], &vec![b'x'; 6 << 20], b"last"].concat();
    logs.start(&Namespace::DEFAULT, Fence(1));
    logs.append(
        Fence(1),
        LogText {
            stream: LogStream::Stderr,
            at: None,
            omitted_bytes: 0,
            bytes: &text,
        },
    );
    let range = logs.finish(Fence(1), 0, false).location.unwrap();
    logs.flush_sealed();

    let blob = log::capture(&logs, &range, &Task::default()).unwrap();
    let range = log::replay(&logs, &Namespace::DEFAULT, Fence(2), &blob)
        .unwrap()
        .unwrap();
    let mut replayed = Vec::new();
    let mut omitted = 0;
    let mut visit = |text: LogText<&[u8]>| {
        assert_eq!(text.stream, LogStream::Stderr);
        replayed.extend_from_slice(text.bytes);
        omitted += text.omitted_bytes as usize;
    };

    log_segments::read(&logs.directory(), Fence(2), &range, &mut visit).unwrap();
    assert!(replayed.starts_with(b"first") && replayed.ends_with(b"last") && omitted > 0);
    assert_eq!(replayed.len() + omitted, text.len());
}

#[test]
fn a_log_with_dropped_bytes_is_not_whole() {
    let dir = TempDir::new().unwrap();
    let logs = LogStore::open(&dir.path().join("logs")).unwrap();
    logs.start(&Namespace::DEFAULT, Fence(1));
    logs.append(
        Fence(1),
        LogText {
            stream: LogStream::Stderr,
            at: None,
            omitted_bytes: 0,
            bytes: b"text".as_slice(),
        },
    );
    let mut range = logs.finish(Fence(1), 0, false).location.unwrap();
    logs.flush_sealed();
    assert!(log::is_kept_whole(&logs, &range));

    range.dropped_bytes = 1;
    assert!(!log::is_kept_whole(&logs, &range));
}

#[test]
fn a_tag_is_keyed_on_the_image_that_ran_or_else_on_the_pinned_one() {
    let dir = TempDir::new().unwrap();
    let image_key = |pinned: &str, used: Option<&str>| {
        let workspaces = worker(&dir, &[]);
        let start = cached(|task| {
            task.environment.container = Some("image:latest".into());
            task.environment.env = vec![(PINNED_IMAGE_VARIABLE.to_owned(), pinned.to_owned())];
        });
        let trial = Trial::new(&workspaces, &start, dir.path()).unwrap();
        trial
            .select(&Selector(vec![StepInput::Image]), used)
            .unwrap()
    };

    assert_ne!(image_key("sha256:1", None), image_key("sha256:2", None));
    assert_eq!(
        image_key("sha256:1", Some("sha256:2")),
        image_key("sha256:2", None)
    );
}
