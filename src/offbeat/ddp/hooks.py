"""Prepares a process of the script before its first line, also one that it starts itself, as ``mp.spawn`` does."""

from wrapt import register_post_import_hook

from .._base.log import announce
from ..cli.command import USAGE
from .settings import DdpSettings


def prepare_rank() -> None:
    """Replace DDP's all-reduce once the script has imported torch.

    A method that does not exist ends the process then.
    """
    register_post_import_hook(lambda _: _intercept(DdpSettings.read()), "torch")


def _intercept(settings: DdpSettings) -> None:
    from ..names import load, method_of
    from .interception import RankInterception

    try:
        load(settings.imports)
        method = method_of(settings.method)
    except (ValueError, ImportError) as error:
        announce(f"--method {settings.method}: {error}")
        raise SystemExit(USAGE) from None
    RankInterception(method, settings)
