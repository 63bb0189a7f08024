//! Each case is a project with one `71` in it. The test edits that number, and looks at the step
//! of the function `own` in `flow.py`.

use std::path::{Path, PathBuf};

use dagmar_types::ids::Digest;
use dagmar_types::inputs::{InputChange, StepInput};

use crate::fingerprint::{PythonProject, ReachableCode};
use crate::inferred::keep_most_specific;

/// `sources` starts with `flow.py`. A line `--- PATH` starts another file.
fn reachable(sources: &str, pickled: &[String]) -> ReachableCode {
    let text = format!("flow.py\nimport dagmar as dg\n{sources}");
    let files = text
        .split("\n--- ")
        .map(|file| file.split_once('\n').unwrap());
    let files = Vec::from_iter(files);
    let hashes = files
        .iter()
        .map(|(path, source)| (PathBuf::from(path), Digest::of(source.as_bytes())));
    let read = |wanted: &Path| {
        let (_, source) = files.iter().find(|(path, _)| Path::new(path) == wanted)?;
        Some(source.as_bytes().to_vec())
    };
    let project = PythonProject::new(hashes.collect(), read);
    ReachableCode::of(&project, &[PathBuf::new()], ("flow", "own"), pickled)
}

fn changes(old: &str, new: &str, pickled: &[String]) -> Vec<String> {
    assert_ne!(old, new);
    let [old, new] = [old, new].map(|sources| reachable(sources, pickled));
    let mut changes = old.inputs().changes(&new.inputs());
    keep_most_specific(&mut changes);
    let describe = |change: InputChange| match change.input {
        StepInput::Source(at) => format!("{}:{}", at.file.display(), at.name.unwrap_or_default()),
        other => panic!("{other} is no code"),
    };
    changes.into_iter().map(describe).collect()
}

#[track_caller]
fn assert_counts(expected: bool, cases: &[&str]) {
    let counts = |case: &str| !changes(case, &case.replace("71", "72"), &[]).is_empty();
    let wrong = Vec::from_iter(cases.iter().filter(|case| counts(case) != expected));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn what_a_function_names_counts() {
    assert_counts(
        true,
        &[
            "def own(): return 71",
            "A = 71\nB = A * 2\ndef helper(x=B): pass\ndef own(): helper()",
            "A, B = 71, 1\ndef own(): A",
            "if x:\n def f(): 71\nelse:\n f = None\ndef own(): f()",
            "def timed(f): return 71\n@dg.task\n@timed\ndef own(): pass",
            "def own(): pass\nown = wrap(own, 71)",
            "class Base:\n def f(self): 71\n@dg.task\nclass own(Base): pass",
            "class Config: size = 71\ndef own(config: 'Config'): pass",
            "@dg.task\ndef other(): 71\n@dg.task\ndef own(): other()",
            "def other(): 71\ndef own(name): globals()[name]()",
            "from a71 import f\ndef own(): f()",
        ],
    );
}

#[test]
fn names_are_followed_through_imports() {
    assert_counts(
        true,
        &[
            "from util import f as g\ndef own(): g()\n--- util.py\ndef f(): 71",
            "import util\ndef own(): util.f()\n--- util.py\nN = 71\ndef f(): N",
            "from util import *\ndef own(): f()\n--- util.py\nfrom b import *\n--- b.py\ndef f(): 71",
            "def own():\n from util import f\n f()\n--- util.py\ndef f(): 71",
            "try:\n from util import f\nexcept OSError:\n f = 1\ndef own(): f()\n--- util.py\ndef f(): 71",
            "from p import f\ndef own(): f()\n--- src/p/__init__.py\nfrom .f import f\n--- src/p/f.py\ndef f(): 71",
            "import p\ndef own(): p.a.f()\n--- p/__init__.py\nfrom . import a\n--- p/a.py\ndef f(): 71",
            "import p.q.a\ndef own(): p.q.a.f()\n--- p/q/a.py\nfrom ..b import g\ndef f(): g()\n--- p/b.py\ndef g(): 71",
            "from util import own\n--- util.py\ndef own(): 71",
            "import util\ndef own(name): getattr(util, name)\n--- util.py\ndef f(): 71",
            "import util\ndef own(): util.f\n--- util.py\ndef __getattr__(name): 71",
            "import importlib\ndef own(name): importlib.import_module(name)\n--- util.py\nN = 71",
            "import util\ndef own(): pass\n--- util.py\nthis is no Python 71",
        ],
    );
}

#[test]
fn what_changes_a_used_object_on_import_counts() {
    assert_counts(
        true,
        &[
            "A = []\nA.append(71)\ndef own(): A",
            "A = 1\nA += 71\ndef own(): A",
            "A = {}\nfor i in range(71): A[i] = 1\ndef own(): A",
            "A = {}\nb = A['b']\nb['c'] = 71\ndef own(): A",
            "A = {}\ndef fill(table): table[1] = 71\nfill(A)\ndef own(): A",
            "def setup():\n global A\n A = 71\nsetup()\ndef own(): A",
            "import util\nutil.N = 71\ndef own(): util.f()\n--- util.py\nN = 1\ndef f(): N",
            "import random\nrandom.seed(71)\ndef own(): pass",
            "import util\ndef own(): pass\n--- util.py\nimport os\nos.environ['A'] = '71'",
            "A = {}\ndef register(f): A[f] = f\n@register\ndef f(): 71\ndef own(): A",
            "A = {}\ndef register(f): A[f] = f\n@register\ndef f(): 71\n@register\ndef own(): A",
            "import b\nfrom a import A\ndef own(): A\n--- a.py\nA = Table()\n--- b.py\nimport a\n@a.A.entry('b')\nclass B: n = 71",
            "class A:\n def __init_subclass__(cls): cls.all.append(cls)\nclass B(A): n = 71\ndef own(): A.all",
        ],
    );
}

#[test]
fn a_call_on_import_may_change_its_object_and_its_arguments() {
    assert_counts(
        true,
        &[
            "p = P()\ng = p.add_argument_group('o')\ng.add_argument('--lr', default=71)\nargs, _ = p.parse_known_args([])\ndef own(): args.lr",
            "A = {}\nb = A.get('b')\nb['c'] = 71\ndef own(): A",
            "A = {}\ndef table(): return A\nb = table()\nb['c'] = 71\ndef own(): A",
            "A = {}\ndef fill():\n b = A['b']\n b['c'] = 71\nB = fill()\ndef own(): A",
            "M = None\ndef load():\n global M\n M = Model()\nload()\nB = M.fit(71)\ndef own(): M",
            "M = Model()\nfitted = M.fit(71)\ndef own(): M",
            "M = Model()\nfitted = [m.fit(71) for m in [M]]\ndef own(): M",
            "M = Model()\nt = Trainer(M)\nt.fit(71)\ndef own(): M",
            "M = Model()\ndef fit(m): return m.fit(71)\nloss = fit(M)\ndef own(): M",
            "rng = R()\nnoise = [rng.random() for _ in range(71)]\ndef own(): rng",
            "class C: pass\ndef apply(c, n): c.n = n\napply(C, 71)\ndef own(): C.n",
            "class C: pass\ndef apply(c, n): setattr(c, 'n', n)\nD = apply(C, 71)\ndef own(): C.n",
            "import random\ndef setup(n): random.seed(n)\nSEED = setup(71)\ndef own(): pass",
            "import os\ndef setup(n): os.chdir(n)\nD = setup('71')\ndef own(): pass",
            "import random\nclass C:\n def __init__(self): random.seed(71)\nc = C()\ndef own(): pass",
            "import os\nAA = os.environ.setdefault('AA', '71')\ndef own(): pass",
        ],
    );
}

#[test]
fn a_call_on_import_that_changes_nothing_of_the_function_does_not_count() {
    assert_counts(
        false,
        &[
            "A = {}\nB = A.get('b', 71)\nC = max(A, 71)\ndef own(): max(A)",
            "import json, os\nB = json.load(open(os.path.join('a', '71')))\ndef own(): json, os",
            "import numpy as np\nN = 1\nr = np.random.default_rng(N)\nB = r.random(71)\ndef own(): N",
            "N = 1\nr = Random(N)\nB = r.random(71)\ndef own(): N",
            "import argparse\np = argparse.ArgumentParser()\np.add_argument('71')\ndef own(): pass",
            "class C: pass\na = C()\nb = C()\nB = b.fit(71)\ndef own(): a",
            "import plt\nA = {}\nclass P:\n def __init__(self, a): self.a = a\n def draw(self, x): plt.plot(x.f(71))\np = P(A)\ndef own(): A",
            "import time\nlog = L()\ndef timed(f): time.sleep(1); log.info(f)\n@timed\ndef f(): 71\ndef own(): log",
            "import time\n@dg.task\ndef own(): time.sleep(1)\nbig = own.options(cpus=71)",
        ],
    );
}

#[test]
fn a_docstring_counts_because_it_may_be_a_prompt() {
    assert_counts(true, &["def tool(): 'Add 71.'\ndef own(): ask(tool)"]);
}

#[test]
fn the_strings_of_reached_code_name_files_unless_it_only_writes_them() {
    let sources = "from p.a import A\nB = open('b')\n\
        def own(): A, open('c'), open('d', 'w'), read('e').to_csv('f'), Path('g').write_text(A)\n\
        --- p/a.py\nA = open('a')";
    let mut paths = reachable(sources, &[]).named_paths(Path::new(""));
    paths.sort();
    paths.dedup();
    assert_eq!(paths, ["a", "c", "e", "p/a"].map(PathBuf::from));
}

#[test]
fn what_a_function_cannot_reach_does_not_count() {
    assert_counts(
        false,
        &[
            "'''Version 71'''\nimport a71\ndef own(): pass # 71",
            "N = 71\n@dg.task(cpus=N, retry=71)\ndef own(): pass",
            "def fit(): 71\ndef own(model): model.fit(), model['fit']",
            "@dg.task\ndef own(): pass\n@dg.pipeline\ndef main(): own(71)\nmain.run(n=71)",
            "def own(): pass\nif __name__ == '__main__': own(71)",
            "import util\ndef f(): 71\ndef own(): util.f()\n--- util.py\ndef f(): pass\ndef g(): 71",
            "from util import *\n@dg.task\ndef own(): f()\n@dg.task\ndef b(): 71\n--- util.py\ndef f(): pass\nN = 71",
            "from p import f\ndef own(): f()\n--- p/__init__.py\nfrom .f import f\n--- p/f.py\ndef f(): pass\nN = 71",
            "from util import f\ndef own(): f()\n--- util.py\ndef f(): pass\n--- old/util.py\ndef f(): 71",
            "A = []\nB = []\nB.append(71)\ndef own(): A",
            "A = {}\ndef load(c): return 71\nB = load(A)\ndef own(): A",
            "import logging\nlogging.basicConfig(level=71)\nprint(71)\ndef own(): pass",
            "big = dg.task(gpus=1)\n@big\ndef other(): 71\n@big\ndef own(): pass",
            "A = {}\ndef register(f): A[f] = f\n@register\ndef f(): 71\n@register\ndef own(): pass",
            "class A: pass\nclass B(A): n = 71\ndef own(): A()",
            "from a import f\ndef own(): f()\nN = 71\n--- a.py\nfrom flow import f",
        ],
    );
    let [f, own] = ["def f(): pass\n", "def own(): f()\n"];
    assert!(changes(&format!("{f}{own}"), &format!("{own}{f}"), &[]).is_empty());
}

#[test]
fn a_dynamic_function_depends_on_the_options_of_its_tasks_but_not_on_their_bodies() {
    let own = "\n@dg.dynamic\nasync def own(): await fit(), fit.map([])";
    let option = format!("N = 71\n@dg.task(env=N)\ndef fit(): pass{own}");
    let body = format!("N = 71\n@dg.task(cpus=N)\ndef fit(): N, 71{own}");
    assert_counts(true, &[&option]);
    assert_counts(false, &[&body]);
}

#[test]
fn what_a_pickle_names_counts() {
    let sources = "def own(f): f()\n--- util.py\ndef f(): 71\ndef g(): 81";
    let pickled = ["util", "f"].map(str::to_owned);
    let edit = |number| changes(sources, &sources.replace(number, "0"), &pickled);
    assert_eq!(edit("71"), ["util.py:f"]);
    assert!(edit("81").is_empty());
}

#[test]
fn a_change_is_named_without_its_consequences() {
    let sources = "def own(): f()\ndef f(): a()\ndef a(): pass\ndef b(): pass";
    let edited = sources.replace("f(): a()", "f(): b()");
    assert_eq!(changes(sources, &edited, &[]), ["flow.py:f"]);
}

#[test]
fn after_too_much_work_every_byte_counts() {
    let sources = "def own(): pass";
    let files = vec![(PathBuf::from("flow.py"), Digest::of(sources.as_bytes()))];
    let project = PythonProject::new(files, |_| Some(sources.into()));
    project.spend(usize::MAX);
    let code = ReachableCode::of(&project, &[], ("other", "own"), &[]);
    assert_eq!(Vec::from_iter(code.files()), [Path::new("flow.py")]);
}
