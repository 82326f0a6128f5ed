"""An ordinary program for a Hugging Face Trainer, with a job of `benchmarks.support.jobs`. It does not know offbeat.

With ``--ddp`` it is one process of torchrun, which takes its share of each step's micro-batches.
"""

import argparse
import time
from typing import Any

from torch.utils.data import Subset
from transformers import Trainer, TrainerCallback, TrainingArguments

from benchmarks.peers.gradient_clock import GradientClock
from benchmarks.peers.starting_line import FOLDER, RANK, SIZE, hand_in, report_ready, wait_for_all
from benchmarks.support.jobs import CLIP, JOBS, WARM_SHARE


class Stopwatch(TrainerCallback):
    def __init__(self) -> None:
        self.began = 0.0
        self.ends: list[float] = []

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        if RANK:  # if steps are shared, its first one begins only after the first PC's has
            report_ready()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.began = self.began or wait_for_all()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.ends.append(time.perf_counter())


def main(name: str, steps: int, seed: int, only_time: bool, training_loss: bool, ddp: bool) -> None:
    job, stopwatch = JOBS[name], Stopwatch()
    model, train, test = job.build(seed)
    clock = GradientClock(model)
    order = [row for number in range(steps * job.micro_batches) for row in job.rows(len(train), seed, number)]
    schedule = {"max_steps": steps, "learning_rate": job.rate, "warmup_steps": steps // WARM_SHARE}
    schedule |= {"adam_beta1": job.betas[0], "adam_beta2": job.betas[1]}
    data = {"per_device_train_batch_size": job.batch, "remove_unused_columns": False, "label_names": ["labels"]}
    data |= {"gradient_accumulation_steps": job.micro_batches, "train_sampling_strategy": "sequential"}
    if ddp:  # by default, a Trainer would search each pass of an adapter for unused parameters
        data |= {"gradient_accumulation_steps": job.micro_batches // SIZE}
        data |= {"ddp_backend": "gloo", "ddp_find_unused_parameters": False}
    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    args = TrainingArguments(
        str(FOLDER / f"out-{RANK}"), use_cpu=True, seed=seed, max_grad_norm=CLIP, **schedule, **data, **quiet
    )
    output = Trainer(model, args, train_dataset=Subset(train, order), callbacks=[stopwatch]).train()
    ended = time.perf_counter()
    if only_time:  # without the first step, which is slower
        hand_in(step=(stopwatch.ends[-1] - stopwatch.ends[0]) / (steps - 1))
    else:
        loss = None if RANK else output.training_loss if training_loss else job.held_out(model, test)
        hand_in(steps=steps, began=stopwatch.began, ended=ended, ends=stopwatch.ends, computed=clock.seconds, loss=loss)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    for argument, kind in {"name": str, "steps": int, "seed": int}.items():
        parser.add_argument(argument, type=kind)
    for flag in "--only-time", "--training-loss", "--ddp":
        parser.add_argument(flag, action="store_true")
    main(**vars(parser.parse_args()))
