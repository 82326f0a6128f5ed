"""An ordinary program for a Hugging Face Trainer, with a job of `benchmarks.jobs`. It does not know offbeat."""

from __future__ import annotations

import sys
import time
from typing import Any

from transformers import Trainer, TrainerCallback, TrainingArguments

from benchmarks.jobs import CLIP, JOBS, WARM_SHARE
from benchmarks.peers.starting_line import FOLDER, RANK, hand_in, wait_for_all


class Stopwatch(TrainerCallback):
    began = 0.0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.began = self.began or wait_for_all()


def main(name: str, steps: int, seed: int) -> None:
    job, stopwatch = JOBS[name], Stopwatch()
    model, train, test = job.build(seed)
    schedule = {"max_steps": steps, "learning_rate": job.rate, "warmup_steps": steps // WARM_SHARE}
    data = {"per_device_train_batch_size": job.batch, "remove_unused_columns": False, "label_names": ["labels"]}
    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    args = TrainingArguments(
        str(FOLDER / f"out-{RANK}"), use_cpu=True, seed=seed, max_grad_norm=CLIP, **schedule, **data, **quiet
    )
    Trainer(model, args, train_dataset=train, callbacks=[stopwatch]).train()
    ended = time.perf_counter()
    hand_in(steps=steps, began=stopwatch.began, ended=ended, loss=None if RANK else job.held_out(model, test))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
