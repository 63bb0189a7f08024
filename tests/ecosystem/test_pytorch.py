"""The programs of docs/guides/pytorch.md give what they give by hand, locally and on a cluster."""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from edits import Edit
from harness import REPOSITORY

pytestmark = pytest.mark.heavy

FILES = {
    "conf/config.yaml": "pytorch-config",
    "train.py": "pytorch-train",
    "search.py": "pytorch-search",
    "finetune.py": "pytorch-transformers",
}

#: Outside of a run, tasks are plain functions, and Lightning starts this script again.
PLAIN_TRAINING = """
import os
from train import train

loss, _ = train({"optim": {"lr": 0.1}, "trainer": {"devices": 2, "max_epochs": 4}})
if os.environ["LOCAL_RANK"] == "0":
    print(loss)
"""

CRASH_IN_EPOCH_2 = Edit(
    "train.py",
    "        x, y = batch\n",
    "        x, y = batch\n        assert self.current_epoch != 2\n",
)

FINETUNING = """
import os
import dagmar as dg, transformers
from finetune import DagmarCallback, finetune

def crash_once(self, args, state, control, **kwargs):
    assert state.global_step == 0 or os.environ.get("DAGMAR_ATTEMPT") != "1"
    assert state.global_step > 0 or os.environ.get("DAGMAR_ATTEMPT") != "2"

DagmarCallback.on_epoch_begin = crash_once

@dg.task(retry=2)
def bias(base):
    examples = [{"input_ids": [1, n], "labels": n % 2} for n in range(8)]
    model = transformers.BertForSequenceClassification.from_pretrained(finetune(base, examples))
    return model.classifier.bias[0].item()

if __name__ == "__main__":
    sizes = dict(hidden_size=4, num_hidden_layers=1, num_attention_heads=1, intermediate_size=4)
    config = transformers.BertConfig(vocab_size=8, **sizes)
    transformers.BertForSequenceClassification(config).save_pretrained("base")
    print(bias("base"))
"""


def block(name):
    return subprocess.check_output([REPOSITORY / "tests/docs/block", name], text=True)


class Guide:
    """A project with the files of the guide."""

    def __init__(self, user, variables):
        self._user = user
        self.root = Path(tempfile.mkdtemp(prefix="pytorch-", dir=user.home))
        sdk = shutil.copytree(REPOSITORY / "sdk/python/src", f"{self.root}-sdk")
        self._variables = variables | {"PYTHONPATH": sdk}
        (self.root / "conf").mkdir()
        for path, name in FILES.items():
            (self.root / path).write_text(block(name))
        (self.root / "plain.py").write_text(PLAIN_TRAINING)
        (self.root / "bias.py").write_text(FINETUNING)
        user.own(self.root)

    def run(self, script):
        return self._user.run(["sh", "-ec", script], self.root, self._variables)

    def last_value(self, script):
        return json.loads(self.run(script).splitlines()[-1])

    def evaluate(self, expression):
        script = f"import json, dagmar as dg; print(json.dumps({expression}))"
        return self.last_value(f'python -c "{script}"')


@pytest.fixture(scope="module")
def plain_loss(user):
    return Guide(user, {}).last_value("python plain.py")


@pytest.fixture(params=["local", "cluster"])
def guide(user, request):
    return Guide(user, request.getfixturevalue("cluster") if request.param == "cluster" else {})


def test_two_devices(guide, plain_loss):
    runs = guide.evaluate("len(dg.runs())")
    guide.run(block("pytorch-run"))

    assert guide.evaluate("dg.runs()[0].result['loss']") == pytest.approx(plain_loss)
    assert guide.evaluate("len(dg.runs())") == runs + 1
    assert "epoch" in guide.run("dagmar metrics @latest")


def test_a_retry_continues_from_the_checkpoint(guide, plain_loss):
    Edit("train.py", ", retry=2", "").apply(guide.root)
    CRASH_IN_EPOCH_2.apply(guide.root)
    guide.run("! python train.py optim.lr=0.1")

    Edit("train.py", "current_epoch != 2", "current_epoch >= 2").apply(guide.root)
    guide.run("dagmar retry @latest")
    assert guide.evaluate("dg.runs()[0].result['loss']") == pytest.approx(plain_loss)


def test_a_retry_after_the_last_epoch_trains_no_more(user, plain_loss):
    guide = Guide(user, {})
    Edit("train.py", ", retry=2", "").apply(guide.root)
    Edit("train.py", "dg.File(model)", "dg.Typo(model)").apply(guide.root)
    guide.run("! python train.py optim.lr=0.1")

    Edit("train.py", "dg.Typo(model)", "dg.File(model)").apply(guide.root)
    Edit("train.py", "x, y = batch", "raise AssertionError").apply(guide.root)
    guide.run("dagmar retry @latest")
    assert guide.evaluate("dg.runs()[0].result['loss']") == pytest.approx(plain_loss)


def test_the_stacks_show_a_stuck_worker_of_a_data_loader(guide):
    (guide.root / "loader.py").write_text(block("debug-loader"))
    lines = block("debug-loader-stacks").splitlines()
    start, show = (line.removeprefix("$ ") for line in lines[:2])
    guide.run(start)

    are_stuck = f"[ $({show} | grep -c 'line 13 in __getitem__') = 2 ]"
    try:
        stacks = guide.run(f"until {are_stuck}; do sleep 1; done; {show}")
    finally:
        guide.run("dagmar cancel stuck")
    for line in lines[2:]:
        assert re.search(".*".join(map(re.escape, line.split("…"))), stacks), stacks


def test_search(user):
    guide = Guide(user, {})
    guide.run(block("pytorch-tune"))

    plain = "import asyncio, json, search; print(json.dumps(asyncio.run(search.search(1))))"
    assert guide.evaluate("dg.runs()[0].result") == guide.last_value(f"python -c '{plain}'")


def test_finetuning_continues_from_the_checkpoint(user):
    guide = Guide(user, {})
    expected = guide.last_value("python bias.py")

    assert "train_loss" in guide.run("dagmar run bias.py:bias -p base=base; dagmar metrics @latest")
    assert guide.evaluate("dg.runs()[0].result") == pytest.approx(expected)
