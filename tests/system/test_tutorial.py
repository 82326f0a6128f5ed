"""The tutorial's script, alone and with its command for two workers."""

import re

from tests.project.test_docs import DOCS, blocks, commands, tutorial_script


def test_two_workers_share_its_steps_and_print_the_accuracies_of_one(processes, monkeypatch):
    """Its steps are fewer and longer here, so that sharing pays on a busy machine too."""
    monkeypatch.chdir(processes.folder)
    (processes.folder / "train.py").write_text(tutorial_script(batch=64, sleep=0.15))
    shell = (block.code for block in blocks(DOCS / "tutorial.md") if block.language == "bash")
    launch = next(words for code in shell for words in commands(code) if "launch" in words)

    alone = processes.start("train.py", "--sleep", "0", forked=False)
    assert processes.wait(alone) == 0, processes.output(alone)
    shared = processes.offbeat(*launch[1:])
    assert processes.wait(shared) == 0, processes.output(shared)

    output = processes.output(shared)
    assert "2 workers share the 4 micro-batches of each step" in output
    accuracies = re.compile(r"epoch \d+: accuracy [\d.]+").findall
    assert accuracies(output) == accuracies(processes.output(alone)) != []
