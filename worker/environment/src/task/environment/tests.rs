//! Environments as the supervisor gets them: sharing, release, and reserved names.

use dagmar_fixtures::trials::start;
use dagmar_supervisor::protocol::FrameReader;
use dagmar_types::lease::MapNames;
use tempfile::TempDir;

use super::*;
use crate::task::variables::RESERVED;

const LIBRARY: &str = "/library";

/// Visits the requests in `batch` and clears it.
fn drain_requests(batch: &mut RequestBatch, mut visit: impl FnMut(Request<'_>)) {
    let mut frames = FrameReader::default();
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    let bytes = batch.bytes().to_vec();
    batch.clear();

    // A socket holds less than a large environment, so it is read while it is written.
    let write = move || std::io::Write::write_all(&mut &ours, &bytes).unwrap();
    let writer = std::thread::spawn(write);
    while frames.read_from(&theirs).unwrap() > 0 {
        while let Some(body) = frames.next_body().unwrap() {
            visit(Request::decode(body).unwrap());
        }
    }
    writer.join().unwrap();
}

/// Returns the kinds of the requests in `batch` and clears it.
fn drain_kinds(batch: &mut RequestBatch) -> Vec<String> {
    let mut kinds = Vec::new();
    drain_requests(batch, |request| {
        kinds.push(match request {
            Request::DefineEnvironment { id, .. } => format!("environment {id}"),
            Request::RemoveEnvironment { id } => format!("forget {id}"),
            other => format!("{other:?}"),
        });
    });
    kinds
}

fn scope(name: &str, value: i64) -> Scope {
    let value = Value::infer(&value.to_string());
    Scope {
        overlay: ValueView::default().with(&Arc::from(name), 0, value),
        base: None,
    }
}

#[test]
fn a_scope_is_sent_once_and_its_file_outlives_its_trials() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let inherited = ["A", "DAGMAR_RUN", "MAGNUS_PRM_x"].map(|name| (name.into(), "1".into()));
    let mut environments = Environments::new(
        directory.path().into(),
        inherited,
        LIBRARY.as_ref(),
        &mut batch,
    );
    assert_eq!(drain_kinds(&mut batch), ["environment 1"]);

    let shared = scope("x", 1);
    let mut prepared_trials = Vec::new();
    for fence in 1..=3 {
        let mut trial = start(fence, "true");
        trial.scope = shared.clone();
        prepared_trials.push(
            environments
                .prepare(&trial, false, &[], &mut batch)
                .unwrap(),
        );
    }

    assert_eq!(drain_kinds(&mut batch), ["environment 2"]);
    let dir = directory.path().join("7/parameters");
    let files = || fs::read_dir(&dir).unwrap().count();
    assert_eq!(files(), 1);

    let idle = IDLE_MAX;
    for value in 0..idle as i64 {
        let mut trial = start(10 + value as u64, "true");
        trial.scope = scope("y", value);
        let prepared = environments
            .prepare(&trial, false, &[], &mut batch)
            .unwrap();
        environments.release(prepared.key, &mut batch);
    }

    assert_eq!(files(), 1, "only unused environments are removed");
    let kinds = drain_kinds(&mut batch);
    assert_eq!(
        kinds
            .iter()
            .filter(|kind| kind.starts_with("forget"))
            .count(),
        idle
    );

    for prepared in prepared_trials {
        environments.release(prepared.key, &mut batch);
    }
    environments.remove_idle(&mut batch);
    assert_eq!(drain_kinds(&mut batch), ["forget 2"]);
    assert_eq!(
        fs::read_dir(directory.path()).unwrap().count(),
        0,
        "the run leaves nothing"
    );
}

#[test]
fn a_parameters_file_that_a_step_replaced_is_rewritten() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let shared = scope("x", 1);
    let mut prepare = |fence| {
        let mut trial = start(fence, "true");
        trial.scope = shared.clone();
        environments
            .prepare(&trial, false, &[], &mut batch)
            .unwrap();
        let dir = fs::read_dir(directory.path().join("7/parameters")).unwrap();
        let mut files: Vec<_> = dir.map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    };

    let first = prepare(1);
    assert_eq!(prepare(2), first, "the steps share their file");
    fs::remove_file(&first[0]).unwrap();
    fs::write(&first[0], "{}").unwrap();
    let last = prepare(3).pop().unwrap();
    assert!(
        fs::read_to_string(&last).unwrap().contains("\"x\": 1"),
        "{last:?}"
    );
}

#[test]
fn damaged_environments_are_replaced_and_removed_after_their_trials() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let map = Arc::new(scope("x", 1));
    let mut prepare =
        |trial: &StartTrial| environments.prepare(trial, false, &[], &mut batch).unwrap();

    let mut trial = in_map(1, &map, ("y", "1"));
    let first = prepare(&trial);
    let files = directory.path().join("7/parameters");
    fs::remove_file(files.join("1.lists.json")).unwrap();
    let other_item = prepare(&in_map(2, &map, ("y", "2")));
    trial.fence = Fence(3);
    let second = prepare(&trial);
    assert_ne!(second.id, first.id, "the first names the lost file");

    environments.release(other_item.key, &mut batch);
    environments.release(second.key, &mut batch);
    environments.remove_idle(&mut batch);
    assert!(files.join("1.json").exists(), "the first trial still runs");

    environments.release(first.key, &mut batch);
    // The map becomes idle only when its items are removed.
    environments.remove_idle(&mut batch);
    environments.remove_idle(&mut batch);
    assert!(!files.exists());
    assert!(drain_kinds(&mut batch).contains(&format!("forget {}", first.id)));
}

/// The scope of step `fence` in an item of a map over `names`.
fn in_map(fence: u64, map: &Arc<Scope>, own: (&str, &str)) -> StartTrial {
    let item = ValueView::default().with(&"name".into(), 0, Value::text(&format!("n{fence}")));
    let item = Arc::new(Scope {
        overlay: item,
        base: Some(map.clone()),
    });
    let written = ValueView::default().with(&own.0.into(), 0, Value::text(own.1));
    let mut trial = start(fence, "true");
    trial.scope = Scope {
        overlay: written,
        base: Some(item),
    };
    trial.name.maps = [MapNames {
        lists: vec!["names".into()],
        items: vec!["name".into()],
    }]
    .into();
    trial
}

#[test]
fn map_items_share_an_environment_and_get_the_list_only_as_a_file() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let list = Value::infer("[\"n1\", \"n2\"]");
    let names = ValueView::default().with(&"names".into(), 0, list);
    let names = names.with(&"tone".into(), 0, Value::text("low"));
    let map = Arc::new(Scope {
        overlay: names,
        base: Some(Arc::default()),
    });
    for fence in 1..=2 {
        environments
            .prepare(&in_map(fence, &map, ("a", "b")), false, &[], &mut batch)
            .unwrap();
    }

    // An item that redefines a parameter of its map stands alone.
    environments
        .prepare(&in_map(3, &map, ("tone", "high")), false, &[], &mut batch)
        .unwrap();
    let mut sent = Vec::new();
    drain_requests(&mut batch, |request| {
        let Request::DefineEnvironment {
            base_id, entries, ..
        } = request
        else {
            panic!("{request:?}")
        };

        let shown = |name| {
            entries
                .value_of(name)
                .map(|text| String::from_utf8_lossy(text))
        };
        let [tone, name, names] = ["tone", "DAGMAR_PRM_name", "names"].map(shown);
        sent.push(format!("over {base_id:?}: {tone:?} {name:?} {names:?}"));
    });
    assert_eq!(
        sent[1..],
        [
            "over Some(1): Some(\"low\") None None",
            "over Some(2): None Some(\"\\\"n1\\\"\") None",
            "over Some(2): None Some(\"\\\"n2\\\"\") None",
            "over Some(1): Some(\"high\") Some(\"\\\"n3\\\"\") None",
        ]
    );

    let read =
        |name: &str| fs::read_to_string(directory.path().join("7/parameters").join(name)).unwrap();
    assert_eq!(read("1.lists.json"), "{\"names\": [\"n1\", \"n2\"]}\n");
    assert_eq!(
        read("2.json"),
        "{\"a\": \"b\", \"name\": \"n2\", \"tone\": \"low\"}\n"
    );
    assert_eq!(read("3.json"), "{\"name\": \"n3\", \"tone\": \"high\"}\n");
}

#[test]
fn a_step_with_more_parameters_extends_the_latest_environment() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    drain_kinds(&mut batch);
    let with = |scope: &Scope, name: &str, value: &str, rank| {
        let value = Value::text(value);
        Scope {
            overlay: scope.overlay.with(&name.into(), rank, value),
            base: None,
        }
    };

    let trial = with(&Scope::default(), "b", "1", 0);
    let mut two = with(&trial, "a", "2", 1);
    let changed =
        dagmar_types::scope::FileEntry::Changed(dagmar_types::changed_files::ChangedFiles {
            first: "x".into(),
            last: "x".into(),
            step: "load".into(),
        });
    two.overlay = two.overlay.with_entry(changed.into(), 1);

    // One parameter has another value, and one is missing.
    let other = with(&two, "b", "4", 2);
    let large = with(&two, "c", &"x".repeat(90 << 10), 1);
    let full = ["d", "e"].iter().fold(large.clone(), |scope, name| {
        with(&scope, name, &"x".repeat(95 << 10), 1)
    });
    let mut sent = Vec::new();
    for (fence, scope) in (1..).zip([&trial, &two, &other, &two, &large, &full, &full]) {
        let mut start = start(fence, "true");
        start.scope = scope.clone();
        environments
            .prepare(&start, false, &[], &mut batch)
            .unwrap();
        drain_requests(&mut batch, |request| {
            let Request::DefineEnvironment {
                base_id, entries, ..
            } = request
            else {
                panic!()
            };

            let names = ["a", "b", "c", "d", "e"].into_iter();
            let names = names.filter(|name| entries.value_of(name).is_some());
            sent.push(format!(
                "{fence} over {}: {}",
                base_id.unwrap(),
                names.collect::<String>()
            ));
        });
    }

    let expected = [
        "1 over 1: b",
        "2 over 2: a",
        "3 over 1: ab",
        "5 over 1: abc",
        "6 over 1: abcd",
    ];
    assert_eq!(
        sent, expected,
        "a full environment is made of all parameters"
    );

    let read = |name: &str| fs::read_to_string(directory.path().join("7/parameters").join(name));
    assert_eq!(read("2.json").unwrap(), "{\"a\": \"2\", \"b\": \"1\"}\n");
    assert!(read("6.json").unwrap().contains("\"e\": \"xx"));
}

#[test]
fn the_environment_of_a_map_outlives_its_items() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let map = Arc::new(Scope {
        overlay: ValueView::default(),
        base: Some(Arc::default()),
    });
    for fence in 1..=3 * IDLE_MAX as u64 {
        let prepared = environments
            .prepare(&in_map(fence, &map, ("a", "b")), false, &[], &mut batch)
            .unwrap();
        environments.release(prepared.key, &mut batch);
    }

    let kinds = drain_kinds(&mut batch);
    assert!(
        !kinds.contains(&"forget 2".to_owned()),
        "the list is written again"
    );
    assert!(
        environments.by_key.len() <= IDLE_MAX + 1,
        "items are forgotten"
    );
}

#[test]
fn each_trial_has_its_own_names_and_output_file() {
    let mut batch = RequestBatch::default();
    let directory = TempDir::new().unwrap();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let mut trial = start(12, "true");
    trial.name.indices = [3, 0].into();
    let prepared = environments
        .prepare(&trial, false, &[], &mut batch)
        .unwrap();
    let value = |name| {
        let value = prepared.additions.get(name)?;
        Some(String::from_utf8(value.to_vec()).unwrap())
    };
    for (name, expected) in [
        ("DAGMAR_STEP", "map[3].step"),
        ("DAGMAR_ITEM", "3.0"),
        ("DAGMAR_ATTEMPT", "2"),
        ("DAGMAR_FENCE", "12"),
        ("DAGMAR_TRIAL", "calm-run/map[3].step:2"),
        ("DAGMAR_IDEMPOTENCY_KEY", "calm-run/map[3].step"),
    ] {
        assert_eq!(value(name).as_deref(), Some(expected), "{name}");
    }

    let output = directory.path().join("7/outputs/12");
    assert_eq!(prepared.output, output);
    assert!(output.parent().unwrap().is_dir() && !output.exists());
}

#[test]
fn reserved_variables_are_never_inherited() {
    let mut batch = RequestBatch::default();
    let directory = TempDir::new().unwrap();
    let inherited = RESERVED.map(|name| (name.into(), "forged".into()));
    let mut environments = Environments::new(
        directory.path().into(),
        inherited,
        LIBRARY.as_ref(),
        &mut batch,
    )
    .on_cluster(true);
    let mut trial = start(1, "true");
    trial.name.indices = [1].into();
    trial.name.maps = [MapNames {
        lists: vec!["all".into()],
        items: vec!["x".into()],
    }]
    .into();
    let item = Scope {
        base: Some(Arc::default()),
        ..scope("x", 5)
    };
    trial.scope = Scope {
        overlay: ValueView::default(),
        base: Some(Arc::new(item)),
    };
    let prepared = environments
        .prepare(&trial, false, &[], &mut batch)
        .unwrap();
    let mut sent = Vec::new();
    drain_requests(&mut batch, |request| {
        if let Request::DefineEnvironment { entries, .. } = request {
            sent.extend(
                entries
                    .iter()
                    .map(|entry| entry.to_str().unwrap().to_owned()),
            );
        }
    });
    sent.extend(
        prepared
            .additions
            .pack()
            .view()
            .iter()
            .map(|trial| trial.to_str().unwrap().to_owned()),
    );
    for name in RESERVED {
        let prefix = format!("{name}=");
        let matching: Vec<_> = sent
            .iter()
            .filter(|trial| trial.starts_with(&prefix))
            .collect();

        // Only some kinds of steps get these.
        let others = [
            "DAGMAR_COLD_START",
            "DAGMAR_CALL",
            "DAGMAR_TRACED",
            "DAGMAR_RESIDENT",
            "DAGMAR_TRACE_REPORT",
            "DAGMAR_ARGUMENTS",
            "DAGMAR_STATE",
            "DAGMAR_FAILURES",
            "DAGMAR_ENVIRONMENT_REPORT",
            "DAGMAR_EDITABLE_ROOT",
            "DAGMAR_SCHEDULED_TIME",
            "DAGMAR_CONCURRENCY",
            "DAGMAR_SHORT_CALLS",
            "DAGMAR_GPU_MEMORY_FRACTION",
            "DAGMAR_GPUS_HIDDEN",
            "DAGMAR_IGNORE_RESULT",
        ];

        // These are added with the attempt's scratch directory.
        let of_attempt = [
            "DAGMAR_SCRATCH",
            "DAGMAR_CHECKPOINT",
            "DAGMAR_DATA_SOCKET",
            "DAGMAR_DATA_TOKEN",
            "DAGMAR_IN_COPY",
            "DAGMAR_ADDED_WORK",
        ];
        let count = usize::from(!others.contains(&name) && !of_attempt.contains(&name));
        assert_eq!(matching.len(), count, "{name}: {matching:?}");
        assert!(
            matching.iter().all(|entry| !entry.ends_with("=forged")),
            "{matching:?}"
        );
    }

    for entry in [
        "MAGNUS_MAP_VARIABLE={\"x\": 5}",
        "RUNNABLE_RUN_TAG=nightly",
        "RUNNABLE_STEP_ATTEMPT=2",
        "MAGNUS_STEP_ATTEMPT=2",
    ] {
        assert!(sent.iter().any(|trial| trial == entry), "{entry}");
    }
}

#[test]
fn the_sdk_comes_after_the_users_python_path() {
    let directory = TempDir::new().unwrap();
    #[track_caller]
    fn path_in(entries: &[u8], expected: &str) {
        let text = String::from_utf8_lossy(entries);
        let paths: Vec<&str> = text
            .split('\0')
            .filter_map(|entry| entry.strip_prefix("PYTHONPATH="))
            .collect();
        assert_eq!(paths, [expected]);
    }
    for (inherited, expected) in [(None, "/library"), (Some("a:b"), "a:b:/library")] {
        let mut batch = RequestBatch::default();
        let inherited = inherited.map(|value: &str| ("PYTHONPATH".into(), value.into()));
        let mut environments = Environments::new(
            directory.path().into(),
            inherited,
            LIBRARY.as_ref(),
            &mut batch,
        );
        let mut trial = start(1, "true");
        let env = vec![("PYTHONPATH".to_owned(), "src".to_owned())];
        let task = Arc::make_mut(&mut trial.task);
        task.environment.env = env;
        environments
            .prepare(&trial, false, &[], &mut batch)
            .unwrap();
        let mut found = Vec::new();
        drain_requests(&mut batch, |request| {
            if let Request::DefineEnvironment { entries, .. } = request {
                found.push(entries.bytes().to_vec());
            }
        });
        path_in(&found[0], expected);
        path_in(&found[1], "src:/library");
    }
}

#[test]
fn the_python_path_of_a_traced_step_replaces_the_inherited_one() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let inherited = [("PYTHONPATH".into(), "a".into())];
    let mut environments = Environments::new(
        directory.path().into(),
        inherited,
        LIBRARY.as_ref(),
        &mut batch,
    );
    let mut trial = start(1, "true");
    Arc::make_mut(&mut trial.task).cache = Some(Default::default());
    let prepared = environments
        .prepare(&trial, false, &[], &mut batch)
        .unwrap();
    assert!(prepared.additions.get("PYTHONPATH").is_none());

    let mut last = None;
    drain_requests(&mut batch, |request| {
        if let Request::DefineEnvironment { entries, .. } = request {
            last = entries.value_of(PYTHON_PATH).map(<[u8]>::to_vec);
        }
    });
    assert_eq!(last.unwrap(), b"/library/dagmar/runtime/startup:a:/library");
}

#[test]
fn a_cached_function_gets_no_parameter_variables() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut environments =
        Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let shared = scope("x", 1);
    for (fence, cache) in [(1, None), (2, Some(Default::default()))] {
        let function = TaskCommand::Python(Default::default());
        let is_cached = cache.is_some();
        let task = Arc::new(Task {
            function: Function::Process(function),
            cache,
            ..Task::default()
        });
        let trial = StartTrial {
            task,
            scope: shared.clone(),
            ..start(fence, "")
        };
        batch.clear();
        environments
            .prepare(&trial, false, &[], &mut batch)
            .unwrap();
        let mut defined = Vec::new();
        drain_requests(&mut batch, |request| {
            if let Request::DefineEnvironment {
                base_id, entries, ..
            } = request
            {
                defined.push((
                    base_id,
                    entries.iter().any(|entry| entry.to_bytes() == b"x=1"),
                ));
            }
        });
        assert_eq!(defined, [(Some(BASE_ID), !is_cached)]);
    }
}
