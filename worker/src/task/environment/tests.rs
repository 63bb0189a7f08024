//! Environments as the supervisor gets them: shared, released, and with names of ours alone.

use dagmar_common::lease::MapNames;
use dagmar_common::output::OutputKind;
use dagmar_supervisor::protocol::Frames;
use tempfile::TempDir;

use super::*;
use crate::task::variables::RESERVED;
use crate::testing::start;

const LIBRARY: &str = "/library";

/// Visits the requests in `batch` and clears it.
fn each(batch: &mut RequestBatch, mut visit: impl FnMut(Request<'_>)) {
    let mut frames = Frames::default();
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    let bytes = batch.bytes().to_vec();
    batch.clear();
    // A socket holds less than a large environment, so it is read while it is written.
    let write = move || std::io::Write::write_all(&mut &ours, &bytes).unwrap();
    let writer = std::thread::spawn(write);
    while frames.read_from(&theirs).unwrap() > 0 {
        while let Some(body) = frames.next_body().unwrap() {
            visit(Request::read(body).unwrap());
        }
    }
    writer.join().unwrap();
}

/// Returns the kinds of the requests in `batch` and clears it.
fn taken(batch: &mut RequestBatch) -> Vec<String> {
    let mut kinds = Vec::new();
    each(batch, |request| {
        kinds.push(match request {
            Request::Environment { number, .. } => format!("environment {number}"),
            Request::Forget { number } => format!("forget {number}"),
            other => format!("{other:?}"),
        });
    });
    kinds
}

fn scope(name: &str, value: i64) -> Scope {
    let value = Value::infer(&value.to_string());
    Scope { overlay: View::default().with(&Arc::from(name), 0, value), base: None }
}

#[test]
fn one_scope_is_sent_once_and_its_file_lives_as_long_as_its_trials() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let inherited = ["A", "DAGMAR_RUN", "MAGNUS_PRM_x"].map(|name| (name.into(), "1".into()));
    let mut all =
        Environments::new(directory.path().into(), inherited, LIBRARY.as_ref(), &mut batch);
    assert_eq!(taken(&mut batch), ["environment 1"]);
    let shared = scope("x", 1);
    let mut kept = Vec::new();
    for fence in 1..=3 {
        let mut one = start(fence, "true");
        one.scope = shared.clone();
        kept.push(all.prepare(&one, false, &[], &mut batch).unwrap());
    }
    assert_eq!(taken(&mut batch), ["environment 2"]);
    let folder = directory.path().join("7/parameters");
    let files = || fs::read_dir(&folder).unwrap().count();
    assert_eq!(files(), 1);
    let idle = IDLE_MAX;
    for value in 0..idle as i64 {
        let mut one = start(10 + value as u64, "true");
        one.scope = scope("y", value);
        let prepared = all.prepare(&one, false, &[], &mut batch).unwrap();
        all.release(prepared.key, &mut batch);
    }
    assert_eq!(files(), 1, "what nobody uses is forgotten, what is used is kept");
    let forgotten = taken(&mut batch);
    assert_eq!(forgotten.iter().filter(|kind| kind.starts_with("forget")).count(), idle);
    for prepared in kept {
        all.release(prepared.key, &mut batch);
    }
    all.forget_idle(&mut batch);
    assert_eq!((files(), taken(&mut batch)), (0, vec!["forget 2".to_owned()]));
}

#[test]
fn a_parameters_file_that_a_step_replaced_is_rewritten() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut all = Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let shared = scope("x", 1);
    let mut prepare = |fence| {
        let mut one = start(fence, "true");
        one.scope = shared.clone();
        all.prepare(&one, false, &[], &mut batch).unwrap();
        let folder = fs::read_dir(directory.path().join("7/parameters")).unwrap();
        let mut files: Vec<_> = folder.map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    };
    let first = prepare(1);
    assert_eq!(prepare(2), first, "the steps share their file");
    fs::remove_file(&first[0]).unwrap();
    fs::write(&first[0], "{}").unwrap();
    let last = prepare(3).pop().unwrap();
    assert!(fs::read_to_string(&last).unwrap().contains("\"x\": 1"), "{last:?}");
}

/// The scope of step `fence` in an item of a map over `names`.
fn in_map(fence: u64, map: &Arc<Scope>, own: (&str, &str)) -> Start {
    let item = View::default().with(&"name".into(), 0, Value::text(&format!("n{fence}")));
    let item = Arc::new(Scope { overlay: item, base: Some(map.clone()) });
    let written = View::default().with(&own.0.into(), 0, Value::text(own.1));
    let mut one = start(fence, "true");
    one.scope = Scope { overlay: written, base: Some(item) };
    one.name.maps = [MapNames { list: "names".into(), item: "name".into() }].into();
    one
}

#[test]
fn items_share_what_their_map_sees_and_have_its_list_in_a_file_only() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut all = Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let list = Value::infer("[\"n1\", \"n2\"]");
    let names = View::default().with(&"names".into(), 0, list);
    let names = names.with(&"tone".into(), 0, Value::text("low"));
    let map = Arc::new(Scope { overlay: names, base: Some(Arc::default()) });
    for fence in 1..=2 {
        all.prepare(&in_map(fence, &map, ("a", "b")), false, &[], &mut batch).unwrap();
    }
    // An item that redefines a parameter of its map stands alone.
    all.prepare(&in_map(3, &map, ("tone", "high")), false, &[], &mut batch).unwrap();
    let mut sent = Vec::new();
    each(&mut batch, |request| {
        let Request::Environment { over, entries, .. } = request else { panic!("{request:?}") };
        let shown = |name| entries.value_of(name).map(|text| String::from_utf8_lossy(text));
        let [tone, name, names] = ["tone", "DAGMAR_PRM_name", "names"].map(shown);
        sent.push(format!("over {over:?}: {tone:?} {name:?} {names:?}"));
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
    assert_eq!(read("2.json"), "{\"a\": \"b\", \"name\": \"n2\", \"tone\": \"low\"}\n");
    assert_eq!(read("3.json"), "{\"name\": \"n3\", \"tone\": \"high\"}\n");
}

#[test]
fn a_step_that_sees_more_than_the_latest_extends_its_environment() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut all = Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    taken(&mut batch);
    let with = |scope: &Scope, name: &str, value: &str, rank| {
        let value = Value::text(value);
        Scope { overlay: scope.overlay.with(&name.into(), rank, value), base: None }
    };
    let one = with(&Scope::default(), "b", "1", 0);
    let two = with(&with(&one, "a", "2", 1), &OutputKind::File.key("x"), "3", 1);
    // One parameter has another value, and one is missing.
    let other = with(&two, "b", "4", 2);
    let large = with(&two, "c", &"x".repeat(90 << 10), 1);
    let full = ["d", "e"]
        .iter()
        .fold(large.clone(), |scope, name| with(&scope, name, &"x".repeat(95 << 10), 1));
    let mut sent = Vec::new();
    for (fence, scope) in (1..).zip([&one, &two, &other, &two, &large, &full, &full]) {
        let mut start = start(fence, "true");
        start.scope = scope.clone();
        all.prepare(&start, false, &[], &mut batch).unwrap();
        each(&mut batch, |request| {
            let Request::Environment { over, entries, .. } = request else { panic!() };
            let names = ["a", "b", "c", "d", "e"].into_iter();
            let names = names.filter(|name| entries.value_of(name).is_some());
            sent.push(format!("{fence} over {}: {}", over.unwrap(), names.collect::<String>()));
        });
    }
    let expected =
        ["1 over 1: b", "2 over 2: a", "3 over 1: ab", "5 over 1: abc", "6 over 1: abcd"];
    assert_eq!(sent, expected, "a full environment is made of all parameters");
    let read = |name: &str| fs::read_to_string(directory.path().join("7/parameters").join(name));
    assert_eq!(read("2.json").unwrap(), "{\"a\": \"2\", \"b\": \"1\"}\n");
    assert!(read("6.json").unwrap().contains("\"e\": \"xx"));
}

#[test]
fn a_map_keeps_its_environment_while_its_items_come_and_go() {
    let directory = TempDir::new().unwrap();
    let mut batch = RequestBatch::default();
    let mut all = Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let map = Arc::new(Scope { overlay: View::default(), base: Some(Arc::default()) });
    for fence in 1..=3 * IDLE_MAX as u64 {
        let prepared =
            all.prepare(&in_map(fence, &map, ("a", "b")), false, &[], &mut batch).unwrap();
        all.release(prepared.key, &mut batch);
    }
    let kinds = taken(&mut batch);
    assert!(!kinds.contains(&"forget 2".to_owned()), "the list is written again");
    assert!(all.known.len() <= IDLE_MAX + 1, "items are forgotten");
}

#[test]
fn each_trial_has_its_own_names_and_output_file() {
    let mut batch = RequestBatch::default();
    let directory = TempDir::new().unwrap();
    let mut all = Environments::new(directory.path().into(), [], LIBRARY.as_ref(), &mut batch);
    let mut one = start(12, "true");
    one.name.indices = [3, 0].into();
    let prepared = all.prepare(&one, false, &[], &mut batch).unwrap();
    let value = |name| {
        let value = prepared.additions.view().value_of(name)?;
        Some(String::from_utf8(value.to_vec()).unwrap())
    };
    for (name, expected) in [
        ("DAGMAR_STEP", "map.3.step"),
        ("DAGMAR_ITEM", "3.0"),
        ("DAGMAR_ATTEMPT", "2"),
        ("DAGMAR_FENCE", "12"),
        ("DAGMAR_TRIAL", "calm-run/map.3.step:2"),
        ("DAGMAR_IDEMPOTENCY_KEY", "calm-run/map.3.step"),
    ] {
        assert_eq!(value(name).as_deref(), Some(expected), "{name}");
    }
    let output = directory.path().join("7/outputs/12");
    assert_eq!(prepared.output, output);
    assert!(output.parent().unwrap().is_dir() && !output.exists());
}

#[test]
fn our_variables_are_never_inherited() {
    let mut batch = RequestBatch::default();
    let directory = TempDir::new().unwrap();
    let inherited = RESERVED.map(|name| (name.into(), "forged".into()));
    let mut all =
        Environments::new(directory.path().into(), inherited, LIBRARY.as_ref(), &mut batch)
            .on_cluster(true);
    let mut one = start(1, "true");
    one.name.indices = [1].into();
    one.name.maps = [MapNames { list: "all".into(), item: "x".into() }].into();
    let item = Scope { base: Some(Arc::default()), ..scope("x", 5) };
    one.scope = Scope { overlay: View::default(), base: Some(Arc::new(item)) };
    let prepared = all.prepare(&one, false, &[], &mut batch).unwrap();
    let mut sent = Vec::new();
    each(&mut batch, |request| {
        if let Request::Environment { entries, .. } = request {
            sent.extend(entries.iter().map(|entry| entry.to_str().unwrap().to_owned()));
        }
    });
    sent.extend(prepared.additions.view().iter().map(|one| one.to_str().unwrap().to_owned()));
    for name in RESERVED {
        let beginning = format!("{name}=");
        let stdout: Vec<_> = sent.iter().filter(|one| one.starts_with(&beginning)).collect();
        // Only functions get the first of these, and only closing steps the others.
        let others = ["DAGMAR_AHEAD", "DAGMAR_STATE", "DAGMAR_FAILURES"];
        let count = usize::from(!others.contains(&name));
        assert_eq!(stdout.len(), count, "{name}: {stdout:?}");
        assert!(stdout.iter().all(|entry| !entry.ends_with("=forged")), "{stdout:?}");
    }
    for entry in [
        "MAGNUS_MAP_VARIABLE={\"x\": 5}",
        "RUNNABLE_RUN_TAG=nightly",
        "RUNNABLE_STEP_ATTEMPT=2",
        "MAGNUS_STEP_ATTEMPT=2",
    ] {
        assert!(sent.iter().any(|one| one == entry), "{entry}");
    }
}

#[test]
fn the_sdk_comes_after_the_users_python_path() {
    let directory = TempDir::new().unwrap();
    #[track_caller]
    fn path_in(entries: &[u8], expected: &str) {
        let text = String::from_utf8_lossy(entries);
        let paths: Vec<&str> =
            text.split('\0').filter_map(|entry| entry.strip_prefix("PYTHONPATH=")).collect();
        assert_eq!(paths, [expected]);
    }
    for (inherited, expected) in [(None, "/library"), (Some("a:b"), "a:b:/library")] {
        let mut batch = RequestBatch::default();
        let inherited = inherited.map(|value: &str| ("PYTHONPATH".into(), value.into()));
        let mut all =
            Environments::new(directory.path().into(), inherited, LIBRARY.as_ref(), &mut batch);
        let mut one = start(1, "true");
        let env = vec![("PYTHONPATH".to_owned(), "src".to_owned())];
        let task = Arc::make_mut(&mut one.task);
        task.surroundings.env = env;
        all.prepare(&one, false, &[], &mut batch).unwrap();
        let mut found = Vec::new();
        each(&mut batch, |request| {
            if let Request::Environment { entries, .. } = request {
                found.push(entries.bytes().to_vec());
            }
        });
        path_in(&found[0], expected);
        path_in(&found[1], "src:/library");
    }
}
