//! Each case edits a project, and says what has changed for the step of the task `own`.

use std::cell::Cell;

use super::*;

const FLOW: &str = r#"
import dagmar as dg

LIMIT = 10

def helper(rows):
    """Drops rows."""
    return rows[:LIMIT] + ['a', (1 + 2) * 3]

@dg.task(cache=True, retry=3)
def own(train, model):
    return helper(train) # OWN

@dg.task(cpus=2)
def fit(rows: list[float], rate=0.1) -> float:
    return "fit body"

@dg.task
class Embed:
    """Embeds."""
    size: int = 3
    def __call__(self, image: dg.File): return "class body"

@dg.pipeline
def train(data: dg.Dir = dg.Dir("raw")):
    return fit(own(data, "pipeline body"), Embed())
# END
"#;

const FIT: [&str; 2] = ["fit body", "edited"];
const CLASS: [&str; 2] = ["class body", "edited"];
const PIPELINE: [&str; 2] = ["pipeline body", "edited"];
const COMMENT: [&str; 2] = ["LIMIT = 10", "# A comment\nLIMIT = 10"];

/// The first source is `flow.py`, and the second `lib/util.py`.
fn analyse(sources: &[&[u8]], entry: &EntryPoints) -> Fingerprints {
    let paths = ["flow.py", "lib/util.py"]
        .map(Path::new)
        .into_iter()
        .zip(sources);
    let modules = paths.map(|(path, source)| ImportedModule {
        path,
        hash: Digest::of(source),
    });
    let read = |module: ImportedModule<'_>| {
        sources
            .iter()
            .find(|source| Digest::of(source) == module.hash)
            .map(|source| source.to_vec())
    };
    fingerprints(&Vec::from_iter(modules), entry, &read)
}

fn entry(function: &str) -> EntryPoints {
    EntryPoints {
        function: Some(function.to_owned()),
        ..EntryPoints::default()
    }
}

/// The definitions that differ, then `rest` if that does; or `bytes` without a fingerprint.
fn changes_for(entry: &EntryPoints, [flow, util]: [&str; 2], [from, to]: [&str; 2]) -> String {
    assert!(flow.contains(from), "{from}");
    let [old, new] = [flow, &flow.replace(from, to)]
        .map(|flow| analyse(&[flow.as_bytes(), util.as_bytes()], entry)[0].clone());
    let (Some(old), Some(new)) = (old, new) else {
        return "bytes".to_owned();
    };

    let changed = old
        .definitions
        .iter()
        .filter(|definition| !new.definitions.contains(definition));
    let names = changed
        .map(|(name, _)| &**name)
        .chain((old.rest != new.rest).then_some("rest"));
    Vec::from_iter(names).join(" ")
}

fn changes(flow: &str, edit: [&str; 2]) -> String {
    changes_for(&entry("own"), [flow, ""], edit)
}

fn with_body(statement: &str) -> String {
    FLOW.replace("return helper(train) # OWN", statement)
}

fn with_end(statements: &str) -> String {
    FLOW.replace("# END", statements)
}

#[test]
fn formatting_does_not_count() {
    for edit in [
        COMMENT,
        ["# OWN", "# type: ignore\n\n\n"],
        ["['a', (1 + 2) * 3]", "[\n\"a\",\n  ((1+2)) * (3),\n]"],
        ["'a'", "'' u'\\x61'"],
        ["LIMIT = 10", "LIMIT = \\\n 0xA;"],
        ["return helper(train)", "return (helper(train,))"],
        ["\n", "\r\n"],
        [
            "\nimport dagmar",
            "\u{feff}# -*- coding: UTF-8 -*-\nimport dagmar",
        ],
    ] {
        assert_eq!(changes(FLOW, edit), "", "{edit:?}");
    }
}

#[test]
fn common_code_and_the_own_task_count() {
    for (edit, expected) in [
        (["LIMIT = 10", "LIMIT = 10.0"], "rest"),
        (["Drops rows.", "Drops  rows."], "rest"),
        (["(1 + 2) * 3", "1 + 2 * 3"], "rest"),
        (["'a'", "b'a'"], "rest"),
        (["import dagmar as dg", "import dagmar as dg, os"], "rest"),
        (["helper(train)", "helper((train,))"], "own"),
        (["(train, model):", "(train, model=1):"], "own"),
        (
            ["(train, model):", "(train, model):\n    'A docstring'"],
            "own",
        ),
    ] {
        assert_eq!(changes(FLOW, edit), expected, "{edit:?}");
    }

    assert_eq!(
        changes(&with_body("return f'{train=}'"), ["train=", "train = "]),
        "own"
    );

    let moved = format!("{}LIMIT = 10", FLOW.replace("LIMIT = 10", ""));
    assert_eq!(changes(FLOW, [FLOW, &moved]), "rest");
}

#[test]
fn other_tasks_pipelines_and_options_do_not_count() {
    for edit in [
        FIT,
        CLASS,
        PIPELINE,
        ["retry=3", "retry=5, memory='1G'"],
        ["cpus=2", "cpus=LIMIT * 2"],
        ["size: int = 3", "size = 4"],
        ["size: int = 3", "pass"],
        ["rate=0.1", "rate: int | None = -1"],
        [
            "dg.Dir(\"raw\")",
            "dg.Dir('other'), rates=[10**it for it in range(3)]",
        ],
        [
            "# END",
            "@dg.task\nasync def new(train): return eval(train.fit())",
        ],
        ["def fit(", "def renamed("],
    ] {
        assert_eq!(changes(FLOW, edit), "", "{edit:?}");
    }
}

#[test]
fn the_own_class_counts_without_its_options() {
    let options = ["@dg.task\nclass", "@dg.task(cpus=2)\nclass"];
    let found = [CLASS, options].map(|edit| changes_for(&entry("Embed"), [FLOW, ""], edit));
    assert_eq!(found, ["Embed", ""]);
}

#[test]
fn a_task_counts_if_its_name_occurs_elsewhere() {
    for body in [
        "return fit(train)",
        "return multiprocessing.Pool().map(fit, train)",
        "return cloudpickle.dumps(lambda: fit(train))",
        "return getattr(model, 'fit')",
        "return hydra.call('flow.fit')",
        "return hydra.call('my_package.flow:fit')",
        "return [fit for fit in fit()]",
        "return {fit for fit in train}, fit()",
        "return (fit for fit in train), fit()",
        "return {fit: 1 for fit in train}, fit()",
        "try: model()\n    except OSError: fit()",
        "match model:\n        case fit.name: pass",
        "return lambda fit=fit: fit",
        "return f'{fit()}'",
        "global fit; fit = fit()",
        "from flow import fit as model; return model()",
        "import flow as model; return model.fit()",
        "class Local: fit = fit",
    ] {
        assert_eq!(changes(&with_body(body), FIT), "fit", "{body}");
        assert_eq!(changes(&with_body(body), CLASS), "", "{body}");
    }

    for end in [
        "__all__ = ['fit']",
        "REGISTRY = {'linear': fit}",
        "@numba.njit\ndef kernel(): return fit()",
        "@dg.task\ndef third(): return fit()",
        "@dg.pipeline\ndef other(model=fit()): pass",
    ] {
        assert_eq!(changes(&with_end(end), FIT), "fit", "{end}");
        assert_eq!(
            changes(&with_end(end), ["cpus=2", "cpus=3"]),
            "fit",
            "{end}"
        );
    }

    assert_eq!(
        changes(FLOW, ["# END", "@dg.task\ndef helper(): pass"]),
        "rest"
    );
}

#[test]
fn the_same_word_for_something_else_does_not_count() {
    for body in [
        "return model.fit(train).train()",
        "import numpy; return numpy.fit",
        "fit = 1; return lambda: fit",
        "return [fit for fit in train]",
        "return lambda fit: fit",
        "try: model()\n    except OSError as fit: return fit",
        "match model:\n        case fit: return fit",
        "match model:\n        case [*fit]: return fit",
        "match model:\n        case {**fit}: return fit",
        "from sys import argv; return argv.fit",
        "return model(fit=1), train['train'], 'cannot fit this'",
        "return model.eval(), model.modules(), getattr(model, train), vars(model), locals()",
    ] {
        for edit in [FIT, PIPELINE] {
            assert_eq!(changes(&with_body(body), edit), "", "{body}");
        }
    }
    assert_eq!(
        changes(&FLOW.replace("return \"fit", "return fit() + \"fit"), FIT),
        ""
    );
}

#[test]
fn names_are_followed_through_imports() {
    for (util, expected) in [
        ("from flow import fit", ""),
        ("from flow import *", ""),
        ("import flow\nflow.LIMIT", ""),
        ("from flow import flow\nprint(flow)", ""),
        ("from flow import fit as f\ndef g(): f()", "fit"),
        ("from flow import *\ndef g(): fit()", "fit"),
        ("import flow as f\ndef g(): f.fit()", "fit"),
        ("import lib.util\ndef g(): lib.util.fit()", "fit"),
        (
            "from . import flow\ndef g(name): getattr(flow, name)()",
            "fit",
        ),
        ("import flow\ninspect.getmembers(flow)", "fit"),
        ("import flow\nflow.__dict__", "fit"),
        ("not Python", ""),
        ("this is no Python", "fit"),
    ] {
        assert_eq!(
            changes_for(&entry("own"), [FLOW, util], FIT),
            expected,
            "{util}"
        );
    }

    let alias = [FLOW, "from flow import fit as f"];
    assert_eq!(changes_for(&entry("f"), alias, FIT), "fit");
    assert_eq!(
        changes_for(&entry("own"), alias, ["def fit(", "def renamed("]),
        "rest"
    );
}

#[test]
fn reflection_makes_every_definition_count() {
    let bodies = [
        "return globals()[model]()",
        "return eval(model)",
        "exec(model)",
        "return sys.modules[__name__]",
        "return os.sys.modules[model]",
        "import sys as s; return s.modules[model]",
        "from sys import modules as m",
        "from importlib import import_module as load",
        "import builtins as b",
        "return __import__(model)",
        "return helper.__globals__",
        "return inspect.currentframe().f_globals",
        "return inspect.getmodule(helper)",
        "runpy.run_module('flow', run_name='__main__')",
    ];
    let ends = [
        "ALL = vars()",
        "ALL = [it for it in dir()]",
        "ALL = locals()",
    ];
    for flow in bodies.map(with_body).into_iter().chain(ends.map(with_end)) {
        let found = [FIT, CLASS, PIPELINE, COMMENT].map(|edit| changes(&flow, edit));
        assert_eq!(found, ["fit", "Embed", "train", ""], "{flow}");
    }
    assert_eq!(changes_for(&EntryPoints::default(), [FLOW, ""], FIT), "fit");
}

#[test]
fn code_that_asks_for_line_numbers_counts_by_its_bytes() {
    for body in [
        "return sys._getframe().f_lineno",
        "return helper.__code__.co_firstlineno",
    ] {
        assert_eq!(changes(&with_body(body), COMMENT), "bytes");
    }
}

#[test]
fn only_our_decorators_are_trusted() {
    for (header, decorator, expected) in [
        ("import dagmar", "@dagmar.task", ""),
        ("from dagmar import task as t", "@t()", ""),
        ("from dagmar import *", "@task", ""),
        (
            "from other import *\nimport dagmar as dg",
            "@dg.dynamic",
            "",
        ),
        ("import torch", "@dg.task\n@torch.no_grad()", ""),
        ("", "", "rest"),
        ("from celery import task", "@task", "rest"),
        ("from celery import *", "@task", "rest"),
        (
            "from other import *\nimport dagmar as dg",
            "@dg.task\n@staticmethod",
            "rest",
        ),
        ("from .dagmar import task", "@task", "rest"),
        ("import prefect as dg", "@dg.task", "rest"),
        (
            "from dagmar import task\ndef task(f): return f",
            "@task",
            "rest",
        ),
        ("if LIMIT: dg = other", "@dg.task", "rest"),
        ("def swap():\n global dg; dg = other", "@dg.task", "rest"),
        ("from other import *", "@dg.task", ""),
        (
            "from dagmar import task\nfrom other import *",
            "@task",
            "rest",
        ),
        ("", "@register\n@dg.task", "rest"),
        ("", "@dg.task\n@register", "rest"),
        ("staticmethod = register", "@dg.task\n@staticmethod", "rest"),
    ] {
        let flow = FLOW.replace("@dg.task(cpus=2)", &format!("{header}\n{decorator}"));
        assert_eq!(changes(&flow, FIT), expected, "{header} {decorator}");
    }
}

#[test]
fn what_a_definition_runs_at_import_counts() {
    for (from, to) in [
        ("cpus=2", "cpus=configure(71)"),
        ("rate=0.1", "rate=seed(71)"),
        ("-> float", "-> register(71)"),
        ("rate=0.1", "rate=(LIMIT := 71)"),
        ("dg.Dir(\"raw\")", "dg.Dir(prepare(71))"),
    ] {
        let flow = FLOW.replace(from, to);
        let found = [["71", "72"], FIT, PIPELINE].map(|edit| changes(&flow, edit));
        assert_eq!(found, ["rest", "", ""], "{to}");
    }
    for (from, to) in [
        ("class Embed:", "class Embed(Base):"),
        ("class Embed:", "class Embed(metaclass=Registry):"),
        ("size: int = 3", "size = load()"),
        ("size: int = 3", "SETTINGS.size = 3"),
        ("size: int = 3", "SETTINGS.size: int = 3"),
        ("size: int = 3", "import plugin"),
        ("size: int = 3", "@register"),
    ] {
        assert_eq!(changes(&FLOW.replace(from, to), CLASS), "rest", "{to}");
    }
}

#[test]
fn a_pipeline_counts_for_the_code_that_calls_it() {
    let caller = with_body("return train_again()").replace("def train(", "def train_again(");
    assert_eq!(
        [PIPELINE, FIT].map(|edit| changes(&caller, edit)),
        ["train_again", "fit"]
    );

    let flow = with_end("@dg.dynamic\ndef search(sizes): return train(sizes)");
    let search = |edit| changes_for(&entry("search"), [&flow, ""], edit);
    assert_eq!(
        [PIPELINE, ["cpus=2", "cpus=3"]].map(search),
        ["train", "fit"]
    );
    assert_eq!([PIPELINE, FIT].map(|edit| changes(&flow, edit)), ["", ""]);
}

#[test]
fn what_was_called_counts_without_being_named() {
    let called = ["own", "fit"].map(str::to_owned).into();
    let entry = EntryPoints {
        called,
        ..entry("own")
    };
    let found = [FIT, CLASS, ["retry=3", ""]].map(|edit| changes_for(&entry, [FLOW, ""], edit));
    assert_eq!(found, ["fit", "", ""]);
}

#[test]
fn code_that_starts_a_run_does_not_count() {
    for (end, expected) in [
        (
            "if __name__ == '__main__':\n import os\n fit(train.run(lr=71))",
            "",
        ),
        ("if '__main__' == __name__: globals()[71]", ""),
        ("run = train.run(lr=71)", ""),
        ("run: dg.Run = train.run(lr=71)", ""),
        ("loss = train.run(lr=71).result['loss']", ""),
        ("print(train.submit().result)\nprint(71)", ""),
        ("train.run(lr=seed(71))", "rest"),
        ("if __name__ == 'flow': LIMIT = 71", "rest"),
        ("if MODE == '__main__': LIMIT = 71", "rest"),
        ("if __name__ != '__main__': LIMIT = 71", "rest"),
        ("if __name__ == '__main__': pass\nelse: LIMIT = 71", "rest"),
    ] {
        let found = [["71", "72"], PIPELINE, FIT].map(|edit| changes(&with_end(end), edit));
        assert_eq!(found, [expected, "", ""], "{end}");
    }
    for end in [
        "__name__ = '__main__'\nif __name__ == '__main__': LIMIT = 71",
        "other.run()\nLIMIT = 71",
        "print(seed(71), train.run())",
    ] {
        assert_eq!(changes(&with_end(end), ["71", "72"]), "rest", "{end}");
    }
}

#[test]
fn the_syntax_of_python_3_14_is_understood() {
    let end = "type A[T = int] = list[T]\ntry: t'{A!r:>{LIMIT}}'\nexcept KeyError, OSError: pass";
    assert_eq!(changes(&with_end(end), FIT), "");
}

#[test]
fn a_source_whose_meaning_is_not_certain_has_no_fingerprint() {
    for edit in [
        ["return \"fit body\"", "return ("],
        ["    return fit(", "    pass\n      return fit("],
        [
            "\nimport dagmar",
            "#!/bin/python\n# coding=latin-1\nimport dagmar",
        ],
        ["'a'", "'\\ud800'"],
        ["# END", "# \0"],
    ] {
        assert_eq!(changes(FLOW, edit), "bytes", "{edit:?}");
    }
    assert_eq!(*analyse(&[b"a = '\xe9'"], &entry("own")), [None]);
}

#[test]
fn hostile_sources_are_refused() {
    let count = SOURCE_BYTES_MAX as usize / 2 - 10;
    let blocks = (0..700).map(|depth| format!("{}if a:\n", " ".repeat(depth)));
    for source in [
        format!("a{}", "+a".repeat(410)),
        format!("a{}", "+a".repeat(count)),
        format!("a{} = 1", ".a".repeat(count)),
        format!("a{})", "()".repeat(count)),
        format!("a{}", "**a".repeat(count / 2)),
        "(".repeat(count),
        format!("{}a", "-".repeat(count)),
        format!("{}a", "lambda:".repeat(count / 4)),
        format!("{}a", "a if a else ".repeat(count / 8)),
        "f'{".repeat(count / 2),
        blocks.collect(),
        "#".repeat(SOURCE_BYTES_MAX as usize + 1),
    ] {
        assert!(Outline::of(source.as_bytes()).is_none(), "{source:.20}");
    }
    assert!(Outline::of(format!("a{}", "+a".repeat(390)).as_bytes()).is_some());
}

#[test]
fn a_source_is_read_once_and_verified() {
    let source = b"only_in_this_test = 1";
    let reads = Cell::new(0);
    let modules = [ImportedModule {
        path: Path::new("a.py"),
        hash: Digest::of(source),
    }];
    let is_known = |function, text: &[u8]| {
        let read = |_: ImportedModule<'_>| {
            reads.set(reads.get() + 1);
            Some(text.to_vec())
        };
        fingerprints(&modules, &entry(function), &read)[0].is_some()
    };

    assert!(!is_known("a", b"edited = 1"));
    assert!(is_known("a", source) && is_known("a", b"") && is_known("b", b""));
    assert_eq!(reads.get(), 2);
}

#[test]
fn a_dynamic_function_ties_its_tasks_together_no_more_than_a_pipeline_does() {
    let flow = with_end("@dg.dynamic\nasync def search(): return await fit(await own(1, 'Embed'))");
    let flow = flow.replace("helper(train) # OWN", "'search'");
    for edit in [FIT, CLASS, ["own(1", "own(2"]] {
        assert_eq!(changes(&flow, edit), "", "{edit:?}");
    }
    let search = |edit| changes_for(&entry("search"), [&flow, ""], edit);
    assert_eq!([FIT, CLASS].map(search), ["fit", "Embed"]);
}

#[test]
fn the_line_of_a_definition_is_that_of_its_name() {
    let source = b"'''\ndef fit(): pass\n'''\n@task\nasync def fit():\n    def inner(): pass\nclass Model: pass\n";
    let lines =
        ["fit", "Model", "inner"].map(|name| crate::fingerprint::definition_line(source, name));
    assert_eq!(lines, [Some(5), Some(7), None]);
}
