//! Calls and streamed items after their run has ended: retries, reuse and comparisons.

use dagmar_types::ids::RunId;

use crate::support::project::{TestProject, wait_until};
use crate::support::service::{Target, on_each_backend};

/// Tasks note their executions in a file outside the project, beside the files that make them fail.
const PROGRAM: &str = r#"
import os, time
from collections.abc import Iterator
import dagmar as dg

def note(text):
    with open("OUTSIDE.notes", "a") as notes:
        notes.write(text + "\n")

def is_broken():
    return os.path.exists("OUTSIDE.broken")

@dg.task
def double(x: int) -> int:
    note(f"double{x}")
    return 2 * x

@dg.task
def check(x: int) -> int:
    note(f"check{x}")
    assert not is_broken()
    return x + 1

@dg.dynamic
async def search(start: int) -> int:
    first = await double(start)
    second = await check(double(10))
    return first + second

@dg.pipeline
def calls(start: int = 1):
    return search(start)

@dg.dynamic
async def either_order() -> int:
    return sum([await double(x) for x in ([1, 2] if is_broken() else [2, 1])])

@dg.pipeline
def unordered():
    return either_order()

@dg.dynamic
async def billing(amount: int) -> int:
    paid = await double.options(idempotent=False, key="invoice")(amount)
    return await check(paid)

@dg.pipeline
def bill(amount: int = 5):
    return billing(amount)

@dg.dynamic
async def epochs() -> int:
    model = await double.options(key="first")(3)
    while os.path.exists("OUTSIDE.waiting"):
        time.sleep(0.01)
    return await check(model)

@dg.pipeline
def keyed():
    return epochs()

@dg.dynamic
async def with_fallback() -> int:
    try:
        rate = await check(1)
    except dg.CallFailed:
        rate = 0
    model = await double(double.options(key="model")(rate))
    other = await double.options(key="other")(50)
    assert not is_broken()
    return model + other

@dg.pipeline
def fallback():
    return with_fallback()

@dg.task(env={"FACTOR": "3"}, timeout="1h")
def scale(x: int) -> int:
    note(f"scale{x}")
    return x * int(os.environ["FACTOR"])

def first_guess():
    from guesses import best as guess
    return guess()

@dg.dynamic
async def guided() -> int:
    note("guided")
    return await scale(first_guess())

@dg.pipeline
def helped():
    return check(guided())

@dg.task
def complain() -> int:
    raise ValueError("wordy " * 1000)

@dg.dynamic
async def careful() -> int:
    try:
        return await complain()
    except ValueError:
        return 0

@dg.pipeline
def caught():
    return careful()

@dg.task
def race(x: int) -> int:
    loser = 1 if is_broken() else 2
    while x == loser and os.path.exists("OUTSIDE.waiting"):
        time.sleep(0.01)
    return x

@dg.dynamic
async def ranking() -> list[int]:
    import asyncio
    entrant = race.options(cpus=0.1)
    return [await call for call in asyncio.as_completed([entrant(1), entrant(2)])]

@dg.pipeline
def raced():
    return ranking()

@dg.dynamic(retry=2)
async def fickle() -> int:
    result = await double(1 if is_broken() else 2)
    if is_broken():
        os.remove("OUTSIDE.broken")
        os._exit(1)
    return result

@dg.pipeline
def diverging():
    return fickle()

@dg.dynamic
async def reserving() -> int:
    await double(1)
    try:
        return await check(2)
    except AssertionError:
        await double(-1)
        raise

@dg.pipeline
def compensated():
    return reserving()

@dg.pipeline
def compensated_twice():
    return reserving.options(retry={"max_attempts": 2, "backoff": "1ms"})()

@dg.task
def is_ready() -> bool:
    return not is_broken()

@dg.dynamic
async def polling() -> None:
    assert await is_ready()

@dg.pipeline
def polled():
    polling()

@dg.task
def numbers() -> Iterator[int]:
    if is_broken():
        yield from [1, 2]
        while is_broken():
            time.sleep(0.01)
        raise ValueError("broken")
    yield from [3, 2]

@dg.pipeline
def stream():
    return double.map(numbers(), stream=True)
"#;

struct Scenario<'a> {
    target: &'a Target<'a>,
    outside: String,
}

fn with_broken_program(test: impl Fn(&Scenario<'_>)) {
    on_each_backend("steps: {}", |target| {
        let other_project = TestProject::new();
        let outside = other_project.path("outside").display().to_string();
        target
            .project
            .write("flow.py", &PROGRAM.replace("OUTSIDE", &outside));
        std::fs::write(format!("{outside}.broken"), "").unwrap();
        test(&Scenario { target, outside });
    });
}

impl Scenario<'_> {
    fn repair(&self) {
        std::fs::remove_file(format!("{}.broken", self.outside)).unwrap();
    }

    fn edit(&self, old: &str, new: &str) {
        let project = self.target.project;
        project.write("flow.py", &project.read("flow.py").replace(old, new));
    }

    /// Returns the standard output, with single spaces between its words.
    #[track_caller]
    fn dagmar(&self, command: &str, code: i32) -> String {
        let output = self.target.dagmar(&Vec::from_iter(command.split(' ')));
        assert_eq!(output.code, Some(code), "{command}: {output:?}");
        Vec::from_iter(output.out.split_whitespace()).join(" ")
    }

    /// The tasks that have run since the last call.
    fn take_notes(&self) -> String {
        let path = format!("{}.notes", self.outside);
        let notes = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, "").unwrap();
        Vec::from_iter(notes.lines()).join(" ")
    }

    #[track_caller]
    fn assert_shows(&self, run: &str, text: &str) {
        let shown = self.dagmar(&format!("show {run}"), 0);
        assert!(shown.contains(text), "no {text:?} in {shown}");
    }
}

#[test]
fn a_retry_repeats_only_the_calls_whose_results_may_change() {
    with_broken_program(|scenario| {
        scenario.dagmar("run flow.py:calls --run-id r", 1);
        assert_eq!(scenario.take_notes(), "double1 double10 check20");

        scenario.repair();
        scenario.dagmar("retry r", 0);
        assert_eq!(scenario.take_notes(), "check20");
        scenario.assert_shows("r", "result 23");

        // The key of `check` names its producer, so it would not reveal a new value.
        scenario.dagmar("retry r --step search_steps[1]", 0);
        assert_eq!(scenario.take_notes(), "double10 check20");

        // The later calls have the same arguments, but may read what the first has written.
        scenario.dagmar("retry r --step search_steps[0]", 0);
        assert_eq!(scenario.take_notes(), "double1 double10 check20");
        scenario.dagmar("retry r --step search_steps[0] --keep-successful", 0);
        assert_eq!(scenario.take_notes(), "double1");

        scenario.edit("return x + 1", "return x + 2");
        scenario.dagmar("retry r", 0);
        assert_eq!(scenario.take_notes(), "check20");
        scenario.assert_shows("r", "result 24");

        scenario.dagmar("run flow.py:calls --run-id s --use-cached r -p start=2", 0);
        assert_eq!(scenario.take_notes(), "double2 double10 check20");
        scenario.assert_shows("s", "result 26");

        // The pipeline gets another graph, and the function keeps its result.
        scenario.edit("return search(start)", "return double(search(start))");
        scenario.dagmar("retry r", 0);
        assert_eq!(scenario.take_notes(), "double24");
        scenario.assert_shows("r", "search_steps (3 calls)");
    });
}

#[test]
fn calls_that_were_undone_are_not_replayed_unasked() {
    with_broken_program(|scenario| {
        scenario.dagmar("run flow.py:compensated_twice", 1);
        let attempt = "double1 check2 double-1";
        assert_eq!(scenario.take_notes(), format!("{attempt} {attempt}"));

        scenario.dagmar("run flow.py:compensated --run-id r", 1);
        scenario.take_notes();
        scenario.dagmar("retry r --keep-successful", 1);
        assert_eq!(scenario.take_notes(), "check2");

        scenario.repair();
        let refused = scenario.target.dagmar(&["retry", "r"]);
        for flag in ["--step reserving_steps", "--keep-successful"] {
            assert!(refused.err.contains(flag), "{refused:?}");
        }
        scenario.dagmar("run flow.py:compensated --use-cached r", 0);
        assert_eq!(scenario.take_notes(), "double1 check2");
        scenario.dagmar("retry r --step reserving_steps", 0);
        assert_eq!(scenario.take_notes(), "double1 check2");
    });
}

#[test]
fn a_retry_that_makes_no_new_call_says_how_to_repeat_them() {
    with_broken_program(|scenario| {
        scenario.dagmar("run flow.py:polled --run-id r", 1);
        scenario.repair();
        let retried = scenario.target.dagmar(&["retry", "r"]);
        assert!(retried.err.contains("--step polling_steps"), "{retried:?}");
        scenario.dagmar("retry r --step polling_steps", 0);
    });
}

#[test]
fn the_key_of_a_payment_outlives_a_change_of_code_but_not_of_inputs() {
    with_broken_program(|scenario| {
        scenario.dagmar("run flow.py:bill --run-id r", 1);
        assert_eq!(scenario.take_notes(), "double5 check10");
        scenario.repair();

        let refused = scenario.target.dagmar(&["retry", "r", "-p", "amount=6"]);
        assert!(refused.err.contains("must not run twice"), "{refused:?}");

        scenario.edit("check(paid)", "check(paid + 1)");
        scenario.dagmar("retry r", 0);
        assert_eq!(scenario.take_notes(), "check11");
    });
}

#[test]
fn an_explicit_key_does_not_hide_an_edited_argument() {
    with_broken_program(|scenario| {
        let waiting = format!("{}.waiting", scenario.outside);
        std::fs::write(&waiting, "").unwrap();
        let run = scenario.target.start("r", &["flow.py:keyed"]);
        wait_until("the first call has succeeded", || {
            let summary = scenario.target.service.summary(&run).ok()?;
            (summary.counts.succeeded == 1).then_some(())
        });
        scenario.dagmar("cancel r", 0);
        scenario.target.dagmar(&["wait", "r"]);
        std::fs::remove_file(waiting).unwrap();
        assert_eq!(scenario.take_notes(), "double3");

        scenario.edit(")(3)", ")(4)");
        scenario.dagmar("retry r", 1);
        assert_eq!(scenario.take_notes(), "double4 check8");

        scenario.edit(")(4)", ")(5)");
        scenario.dagmar("retry r", 1);
        assert_eq!(scenario.take_notes(), "double5 check10");

        scenario.repair();
        scenario.edit("check(model)", "check(model + 1)");
        let retried = scenario.target.dagmar(&["retry", "r", "--keep-successful"]);
        assert_eq!(scenario.take_notes(), "check11");
        assert!(
            retried.err.contains("epochs_steps  warning:"),
            "{retried:?}"
        );
    });
}

#[test]
fn an_explicit_key_does_not_hide_a_fallback() {
    with_broken_program(|scenario| {
        scenario.dagmar("run flow.py:fallback --run-id r", 1);
        assert_eq!(scenario.take_notes(), "check1 double0 double0 double50");

        scenario.repair();
        scenario.dagmar("retry r", 0);
        assert_eq!(scenario.take_notes(), "check1 double2 double4");
        scenario.assert_shows("r", "result 108");
    });
}

#[test]
fn a_function_runs_again_if_its_helpers_or_the_options_of_its_tasks_change() {
    with_broken_program(|scenario| {
        let write_guesses = |best: u32, unused: u32| {
            let source = format!("BEST = {best}\nUNUSED = {unused}\ndef best(): return BEST\n");
            scenario.target.project.write("guesses.py", &source);
        };
        write_guesses(1, 0);
        scenario.dagmar("run flow.py:helped --run-id r", 1);
        assert_eq!(scenario.take_notes(), "guided scale1 check3");

        write_guesses(20, 0);
        scenario.dagmar("retry r", 1);
        assert_eq!(scenario.take_notes(), "guided scale20 check60");

        scenario.edit(r#""FACTOR": "3""#, r#""FACTOR": "10""#);
        scenario.dagmar("retry r", 1);
        assert_eq!(scenario.take_notes(), "guided scale20 check200");

        write_guesses(20, 10);
        scenario.edit(r#"timeout="1h""#, r#"timeout="2h""#);
        scenario.edit("return x + 1", "return x + 10");
        scenario.dagmar("retry r", 1);
        assert_eq!(scenario.take_notes(), "check200");
    });
}

#[test]
fn a_caught_failure_is_counted_without_its_traceback() {
    with_broken_program(|scenario| {
        let command = ["run", "flow.py:caught", "--run-id", "r", "--logs"];
        let output = scenario.target.dagmar(&command);
        let text = format!("{}{}", output.out, output.err);
        assert!(text.contains("1 failure handled"), "{text}");

        assert!(!scenario.dagmar("show r", 0).contains("wordy"));
        assert!(scenario.dagmar("why r", 0).contains("has handled"));
        scenario.assert_shows("r/careful_steps[0].complain", "ValueError");
    });
}

#[test]
fn calls_are_compared_whatever_their_order() {
    with_broken_program(|scenario| {
        scenario.dagmar("run flow.py:unordered --run-id a", 0);
        scenario.repair();
        scenario.dagmar("run flow.py:unordered --run-id b", 0);
        let diff = scenario.target.dagmar(&["diff", "a", "b"]);
        assert!(!diff.out.is_empty() && !diff.out.contains('→'), "{diff:?}");
    });
}

#[test]
fn a_retried_producer_keeps_the_items_that_it_yields_again() {
    with_broken_program(|scenario| {
        let target = scenario.target;
        let run = target.start("r", &["flow.py:stream"]);
        wait_until("both items have succeeded", || {
            let summary = target.service.summary(&run).ok()?;
            (summary.counts.succeeded == 2).then_some(())
        });
        scenario.repair();
        scenario.dagmar("wait r", 1);
        scenario.take_notes();

        scenario.dagmar("retry r", 0);
        assert_eq!(scenario.take_notes(), "double3");
        scenario.assert_shows("r", "result [6, 4]");

        scenario.dagmar("run flow.py:stream --run-id s", 0);
        let diff = target.dagmar(&["diff", "r", "s"]);
        assert!(!diff.out.is_empty() && !diff.out.contains('→'), "{diff:?}");
    });
}

#[test]
fn a_new_call_is_reported_at_once_and_the_dropped_one_is_not_counted() {
    with_broken_program(|scenario| {
        let command = ["run", "flow.py:diverging", "--run-id", "r"];
        let events = scenario.target.dagmar(&command).err;
        let (before_end, _) = events.split_once("fickle:2 SUCCEEDED").expect(&events);
        assert!(
            before_end.contains("call 1 is its first new one"),
            "{events}"
        );
        scenario.assert_shows("r", "fickle_steps (1 call)");
    });
}

#[test]
fn a_diff_has_no_generated_names() {
    with_broken_program(|scenario| {
        scenario.repair();
        scenario.dagmar("run flow.py:calls --run-id a", 0);
        scenario.dagmar("run flow.py:calls --run-id b -p start=2", 0);
        let diff = scenario.target.dagmar(&["diff", "a", "b"]).out;
        assert!(diff.contains("2 → 4") && !diff.contains(" _"), "{diff}");
    });
}

#[test]
fn a_reproduction_sees_the_ends_of_calls_in_their_original_order() {
    with_broken_program(|scenario| {
        let waiting = format!("{}.waiting", scenario.outside);
        let race = |command: &str, run: &str| {
            std::fs::write(&waiting, "").unwrap();
            let service = &scenario.target.service;
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    wait_until("one call has succeeded", || {
                        let summary = service.summary(&RunId::new(run)).ok()?;
                        (summary.counts.succeeded == 1).then_some(())
                    });
                    std::fs::remove_file(&waiting).unwrap();
                });
                scenario.dagmar(&format!("{command} --run-id {run}"), 0);
            });
            scenario.assert_shows(run, "result [2, 1]");
        };

        race("run flow.py:raced", "a");
        scenario.repair();
        race("reproduce a", "b");
    });
}
