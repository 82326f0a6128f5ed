"""The command ``python -m offbeat.ddp``. It imports no torch, which is the script's to import."""

import argparse
import math
import os
import runpy
import shlex
import sys
from pathlib import Path

from .._base.log import printable, without_secrets, without_values
from ..cli.display import for_sh
from ..cli.program import checked, import_variables, script_variables
from . import hooks
from .host import start_early_at_rank_0
from .settings import DdpSettings

NO_METHOD = (
    "name a method with --method or OFFBEAT_METHOD, such as dana-ga or slowmo. docs/recipes/ddp.md helps to choose"
)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "torchrun [its options] -m offbeat.ddp",
        description="Train a script for DistributedDataParallel with another method, without changing it.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--method",
        default=os.environ.get("OFFBEAT_METHOD"),
        help='a name from `offbeat methods`, optionally with settings, as in "slowmo(period=24)" (default: $OFFBEAT_METHOD)',
    )
    parser.add_argument("--gain", type=float, default=1.0, help="a further factor for the learning rate (default: 1)")
    parser.add_argument(
        "--out",
        type=Path,
        default=os.environ.get("OFFBEAT_OUT") or "runs/ddp",
        metavar="FOLDER",
        help="for the trace, the model and the page. If it has a run, FOLDER-2 is next (default: $OFFBEAT_OUT, or runs/ddp)",
    )
    parser.add_argument(
        "--import", dest="imports", action="append", default=[], metavar="MODULE", help="defines a method of your own"
    )
    parser.add_argument("-m", dest="is_module", action="store_true", help="the script is the name of a module")
    parser.add_argument("script", nargs=argparse.REMAINDER, help="the script, and its own arguments")
    return parser


def main() -> None:
    """Prepare this process and those that it starts, and run the script in it."""
    parser = _parser()
    flags = parser.parse_args()
    words = flags.script[flags.script[:1] == ["--"] :]
    if not flags.method:
        parser.error(NO_METHOD)
    if not words:
        parser.error("name the script, as in -m offbeat.ddp --method slowmo train.py")
    if not 0 < flags.gain < math.inf:
        parser.error(f"--gain {flags.gain:g}: must be a finite number above 0")
    try:
        script = checked(["-m", *words] if flags.is_module else words)
    except ValueError as error:
        parser.error(str(error))

    start_early_at_rank_0()
    own = map(without_secrets, sys.argv[1 : -len(words)])
    command = printable(for_sh(["python", "-m", "offbeat.ddp", *own, *without_values(words)]))
    imports = flags.imports or shlex.split(os.environ.get("OFFBEAT_IMPORT", ""))
    settings = DdpSettings(flags.method, flags.gain, str(flags.out.resolve()), imports, command)
    os.environ.update(script_variables(import_variables(imports, script) | settings.variables(), is_trainer=False))

    sys.argv = list(words)
    if not flags.is_module:
        sys.path[0] = str(Path(words[0]).resolve().parent)
    hooks.prepare_rank()
    try:
        if flags.is_module:
            runpy.run_module(words[0], run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(os.path.abspath(words[0]), run_name="__main__")
    except SystemExit as end:
        sys.exit(end.code)  # a worker learns only the status of this call


if __name__ == "__main__":
    main()
