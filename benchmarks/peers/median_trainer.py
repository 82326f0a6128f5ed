"""The job of `benchmarks.median`: a program for a Hugging Face Trainer that does not know offbeat, or a loop for DDP."""

from __future__ import annotations

import argparse
import time
from contextlib import nullcontext
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from benchmarks.peers.starting_line import FOLDER, RANK, SIZE, hand_in, report_ready, wait_for_all
from benchmarks.support.divided import share_of
from benchmarks.support.median_job import ACCUMULATION, BATCH, CLIP, RATE, TEXTS, Example, SleepingModel, collate

BUCKETS = 16
"""About a given number of pieces has a gradient that DDP sends."""
HELD_OUT = 8
"""The held-out texts are as many as those of a given number of steps."""


class Tally:
    """When this PC began each of its micro-batches, and when it ended each step in which it computed one."""

    def __init__(self, model: nn.Module) -> None:
        self.passes, self.ends = list[float](), list[float]()
        model.register_forward_pre_hook(self._begin_pass)

    def _begin_pass(self, *_: Any) -> None:
        if torch.is_grad_enabled():
            self.passes.append(time.perf_counter())

    def end_step(self) -> None:
        if self.passes and (not self.ends or self.passes[-1] > self.ends[-1]):  # callbacks also see the steps of others
            self.ends.append(time.perf_counter())


def with_trainer(model: nn.Module, examples: list[Example], tally: Tally, args: argparse.Namespace) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Stopwatch(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            if RANK:  # if steps are shared, its first one begins only after the first PC's has
                report_ready()

        def on_step_begin(self, *_: Any, **__: Any) -> None:
            if not tally.passes:
                wait_for_all()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            tally.end_step()

    schedule = {"max_steps": args.steps, "learning_rate": RATE, "max_grad_norm": CLIP}
    data = {"per_device_train_batch_size": BATCH, "gradient_accumulation_steps": ACCUMULATION}
    data |= {"train_sampling_strategy": "sequential"}
    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    settings = TrainingArguments(str(FOLDER / f"out-{RANK}"), use_cpu=True, **schedule, **data, **quiet)
    Trainer(model, settings, collate, train_dataset=examples, callbacks=[Stopwatch()]).train()


def with_ddp(model: nn.Module, examples: list[Example], tally: Tally, args: argparse.Namespace) -> None:
    """Take the Trainer's steps. A Trainer's own DDP would be slower: it needs equal shares, and has larger buckets."""
    distributed.init_process_group("gloo")
    megabytes = 4 * args.parameters / BUCKETS / 2**20
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=megabytes, init_sync=False)
    wrapped.register_comm_hook(None, fp16_compress_hook)
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer, size = torch.optim.AdamW(trained, weight_decay=0.0, fused=True), BATCH * ACCUMULATION
    wait_for_all()
    for step in range(args.steps):
        texts = examples[step * size : (step + 1) * size]
        own = [texts[k] for k in share_of(RANK, size, args.speeds)]
        tokens = sum(len(text["input_ids"]) for text in texts) / SIZE  # DDP averages over the PCs
        for first in range(0, len(own), BATCH):
            with wrapped.no_sync() if first + BATCH < len(own) else nullcontext():
                wrapped(**collate(own[first : first + BATCH]), num_items_in_batch=tokens)["loss"].backward()
        nn.utils.clip_grad_norm_(trained, CLIP)
        optimizer.param_groups[0]["lr"] = RATE * (1 - step / args.steps)
        optimizer.step()
        optimizer.zero_grad()
        tally.end_step()
    distributed.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, kind in {"texts": str, "steps": int, "seed": int, "parameters": float}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("speeds", type=float, nargs="+")
    parser.add_argument("--ddp", action="store_true")
    args = parser.parse_args()

    torch.manual_seed(args.seed)
    texts = TEXTS[args.texts]
    model = SleepingModel(texts, args.parameters, args.speeds[RANK])
    tally = Tally(model)
    (with_ddp if args.ddp else with_trainer)(model, texts.examples(args.steps, args.seed), tally, args)
    with torch.no_grad():
        loss = None if RANK else float(model(**collate(texts.examples(HELD_OUT, args.seed + 1)))["loss"])
    hand_in(ends=tally.ends, passes=tally.passes, loss=loss)


if __name__ == "__main__":
    main()
