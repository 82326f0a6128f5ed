"""The one place through which offbeat changes the behaviour of other libraries.

Any such change can break when a library changes. So each checks its target, and tells the user if that is missing.

There are two ways. `replace` monkey-patches attributes for the whole process. It accepts only patches from the table
`PATCHES`, which the manual lists too. `extend` overrides methods of a single object, such as a script's trainer, and is
to be preferred.
"""

import pkgutil
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from ._base.log import WORKER, show_by_default


class Patch(NamedTuple):
    """A row of the table: which attributes of a module or class offbeat replaces, in which versions, and why."""

    target: str  # as ``module`` or ``module:Class``
    names: tuple[str, ...]  # "a|b": whichever of these a version has
    versions: str  # of the library, from the oldest that is supported to the newest that is tested
    purpose: str  # follows "so that"
    is_undone: bool = False  # when the worker leaves; else it lasts as long as the process
    is_optional: bool = False  # later versions have neither the attributes nor others in their place


TORCH, ACCELERATE, TRANSFORMERS, PYTHON = "2.10 to 2.16", "1.10 to 1.16", "5.6 to 5.27", "3.14 to 3.15"

COLLECTIVES = Patch(
    "torch.distributed:ProcessGroup",
    (
        "allreduce|allreduce_coalesced",
        "allgather|allgather_coalesced|all_gather_single|_allgather_base",
        "alltoall|alltoall_base|all_to_all_single",
        "barrier|monitored_barrier",
        "broadcast",
        "gather",
        "reduce",
        "reduce_scatter|reduce_scatter_single|_reduce_scatter_base",
        "scatter",
    ),
    TORCH,
    "a collective that would hang raises an error",
)
DDP = Patch(
    "torch.nn.parallel:DistributedDataParallel", ("forward",), TORCH, "a wrapper that would hang raises an error"
)
PROCESS_STATE = Patch(
    "accelerate.state:PartialState",
    (
        *("is_main_process", "is_last_process", "is_local_main_process"),
        *("on_main_process", "on_last_process", "on_process", "on_local_main_process", "on_local_process"),
        *("wait_for_everyone", "main_process_first", "local_main_process_first"),
    ),
    ACCELERATE,
    "only one worker is the main process, and barriers wait",
)
OPERATIONS = Patch(
    "accelerate.utils",
    ("gather", "gather_object", "reduce", "broadcast", "broadcast_object_list"),
    ACCELERATE,
    "a broadcast works, and a gather of one worker's data is refused",
)
MAIN_FIRST = Patch(
    "transformers:TrainingArguments",
    ("main_process_first",),
    TRANSFORMERS,
    "one worker of a machine prepares the data",
)
TRAINER = Patch(
    "transformers.trainer:Trainer",
    ("__init__",),
    TRANSFORMERS,
    "`--trainer` finds each trainer, and TRL can precompute at each worker",
)
EXIT = Patch("sys", ("exit",), PYTHON, "the run learns the status with which a script ends", is_undone=True)
QUIT = Patch("_sitebuiltins:Quitter", ("__call__",), PYTHON, "it does so for `exit()` and `quit()`", is_undone=True)

RUN_MODEL = "a script evaluates and saves the run's model"
EVALUATIONS = (
    Patch(
        "torch.nn:Module",
        ("__call__", "train", "state_dict", "load_state_dict", "__getstate__", "_apply"),
        TORCH,
        RUN_MODEL,
        is_undone=True,
    ),
    Patch("torch.autograd", ("backward",), TORCH, RUN_MODEL, is_undone=True),
    Patch("torch", ("save",), TORCH, RUN_MODEL, is_undone=True),
    Patch("torch.utils.data.dataloader:_BaseDataLoaderIter", ("__next__",), TORCH, RUN_MODEL, is_undone=True),
)
UNCHANGED = "a script needs no port"
TRAINING = (
    Patch("torch.optim:Optimizer", ("_patch_step_function",), TORCH, UNCHANGED),
    Patch("torch.nn:Module", ("__setstate__",), TORCH, UNCHANGED),
    Patch("torch.autograd", ("backward",), TORCH, UNCHANGED),
    Patch("torch.amp:GradScaler", ("scale", "step"), TORCH, UNCHANGED),
)
ONLY_RANK = Patch("torch.distributed", ("init_process_group",), TORCH, "a simulated script for DDP is its only rank")
REPLACES_MEAN = "a method takes the place of DDP's all-reduce"
DDP_WRAPPER = Patch(
    "torch.nn.parallel:DistributedDataParallel",
    ("__init__", "register_comm_hook", "_register_builtin_comm_hook", "_sync_buffers", "_sync_final_model"),
    TORCH,
    REPLACES_MEAN,
)
DDP_GROUP = Patch("torch.distributed", ("init_process_group", "destroy_process_group"), TORCH, REPLACES_MEAN)
LIGHTNING = (
    Patch("lightning.pytorch:Trainer", ("__init__",), "2.5 to 2.6", UNCHANGED),
    Patch("pytorch_lightning:Trainer", ("__init__",), "2.5 to 2.6", UNCHANGED),
)

SAFETENSORS, OWN_FILES = "0.5 to 0.8", "the user's files are the main worker's"
OS_CALLS = (
    "open stat lstat access chmod utime truncate link symlink remove unlink rename replace mkdir rmdir listdir scandir"
)
FILES = (
    Patch("builtins", ("open",), PYTHON, OWN_FILES),
    Patch("io", ("open",), PYTHON, OWN_FILES),
    Patch("os", tuple(OS_CALLS.split()), PYTHON, OWN_FILES),
    Patch("os.path", ("exists", "isfile"), PYTHON, OWN_FILES),
    Patch("shutil", ("rmtree",), PYTHON, OWN_FILES),
    Patch("_winapi", ("CopyFile2",), PYTHON, OWN_FILES),
    Patch("tempfile", ("mkdtemp",), PYTHON, OWN_FILES),
    Patch("tarfile", ("bltn_open",), PYTHON, OWN_FILES),
    Patch("bz2", ("_builtin_open",), PYTHON, OWN_FILES),
    Patch("torch", ("save", "load"), TORCH, OWN_FILES),
    Patch("torch.jit", ("load",), "2.10 to 2.15", OWN_FILES, is_optional=True),
    Patch("torch.jit:RecursiveScriptModule", ("save",), TORCH, OWN_FILES),
    Patch("safetensors", ("safe_open",), SAFETENSORS, OWN_FILES),
    Patch("safetensors.torch", ("serialize_file", "safe_open"), SAFETENSORS, OWN_FILES),
    Patch("safetensors.numpy", ("serialize_file", "safe_open"), SAFETENSORS, OWN_FILES),
)
"""The patches that `offbeat.overlay` applies, to redirect a worker's file access."""

INDEPENDENT, UNPUBLISHED = "a simulated run changes no file of the user's", "a simulated run publishes nothing"
RUN_FILES = (
    Patch("os", ("makedirs", "chdir", "readlink"), PYTHON, INDEPENDENT),
    Patch(
        "os",
        ("statvfs", "mkfifo", "chown", "chflags", "getxattr", "listxattr", "setxattr", "removexattr"),
        PYTHON,
        INDEPENDENT,
        is_optional=True,
    ),
    Patch("os.path", ("isdir", "islink", "lexists"), PYTHON, INDEPENDENT),
    Patch("sqlite3", ("connect",), PYTHON, INDEPENDENT),
    Patch("sqlite3.dbapi2", ("connect",), PYTHON, INDEPENDENT),
    Patch("tokenizers:Tokenizer", ("save", "from_file"), "0.23", INDEPENDENT),
    Patch("pyarrow", ("memory_map", "OSFile"), "27", INDEPENDENT),
    Patch("pyarrow.parquet", ("read_table", "write_table"), "27", INDEPENDENT),
    Patch("torch.export", ("save", "load"), TORCH, INDEPENDENT),
    Patch("huggingface_hub.file_download", ("xet_get",), "2.9", INDEPENDENT, is_optional=True),
)
RUN_FILES_ON_WINDOWS = (Patch("glob:_StringGlobber", ("lexists",), PYTHON, INDEPENDENT),)
HUB_CALLS = "create_repo", "create_branch", "create_tag", "create_commit", "upload_file", "upload_folder"
PUBLISHING = (
    Patch("http.client:HTTPConnection", ("putrequest",), PYTHON, UNPUBLISHED),
    Patch("http.client:HTTPResponse", ("begin",), PYTHON, "simulated runs share their downloads"),
    Patch("httpx:HTTPTransport", ("handle_request",), "0.29", UNPUBLISHED),
    Patch("httpx:AsyncHTTPTransport", ("handle_async_request",), "0.29", UNPUBLISHED),
    Patch("httpx2:HTTPTransport", ("handle_request",), "2.18", UNPUBLISHED),
    Patch("httpx2:AsyncHTTPTransport", ("handle_async_request",), "2.18", UNPUBLISHED),
    Patch("aiohttp:ClientSession", ("_request",), "3.14", UNPUBLISHED),
    Patch("fsspec.spec:AbstractFileSystem", ("open",), "2026.9", UNPUBLISHED),
    Patch("huggingface_hub.hf_api", HUB_CALLS, "2.9", UNPUBLISHED),
    Patch("huggingface_hub.hf_api:HfApi", ("__getattribute__",), "2.9", UNPUBLISHED),
    Patch("transformers.utils.hub:PushToHubMixin", ("push_to_hub",), TRANSFORMERS, UNPUBLISHED),
    Patch("wandb", ("init",), "0.32", UNPUBLISHED),
    Patch("mlflow.tracking._tracking_service.client:TrackingServiceClient", ("__init__",), "3.19", UNPUBLISHED),
)
"""The patches by which `offbeat.overlay.simulated` keeps a simulated run from uploading anything."""

PATCHES: tuple[Patch, ...] = COLLECTIVES, DDP, PROCESS_STATE, OPERATIONS, MAIN_FIRST, TRAINER, EXIT, QUIT, *FILES
PATCHES += *RUN_FILES, *RUN_FILES_ON_WINDOWS, *PUBLISHING
PATCHES += *EVALUATIONS, *TRAINING, ONLY_RANK, *LIGHTNING, DDP_WRAPPER, DDP_GROUP


class Replaced(NamedTuple):
    """The record of one attribute that `replace` has set, with which the patch can be undone."""

    owner: Any
    name: str
    original: Any
    replacement: Any

    def undo(self) -> bool:
        """Put the original back. Returns False if something else has replaced the attribute since."""
        if is_ours := getattr(self.owner, self.name) is self.replacement:
            setattr(self.owner, self.name, self.original)
        return is_ours


def replace(patch: Patch, replacement_for: Callable[[str, Any], Any]) -> list[Replaced]:
    """Apply a ``patch``. ``replacement_for`` gets an entry of its names, and an original attribute.

    A target that the library lacks is named in a warning, and the others are still replaced.
    """
    assert patch in PATCHES
    try:
        owner = pkgutil.resolve_name(patch.target)
    except ImportError, AttributeError:
        owner = None
    done = []
    for entry in patch.names:
        names = [name for name in entry.split("|") if owner is not None and hasattr(owner, name)]
        if not names and not patch.is_optional:
            _warn(patch, entry.partition("|")[0])
        for name in names:
            original = getattr(owner, name)
            done.append(Replaced(owner, name, original, replacement_for(entry, original)))
            setattr(owner, name, done[-1].replacement)
    return done


def _warn(patch: Patch, name: str) -> None:
    library = patch.target.partition(":")[0].partition(".")[0]
    version = getattr(sys.modules.get(library), "__version__", "of this version")
    show_by_default()
    WORKER.warning(
        f"{library} {version} has no {patch.target.replace(':', '.')}.{name}, which offbeat replaces so that "
        f"{patch.purpose}. That may not hold in this run: update offbeat, or install a version from {patch.versions}"
    )


def extend[T](instance: T, mixin: type) -> T:
    """Put the class ``mixin`` before that of ``instance``, unless it is there, as ``fully_shard`` does with a module.

    Each name in the mixin must override one of that class, unless it is listed in the mixin's ``__added__``. Otherwise this
    raises ``ValueError``: a method that the library has renamed would never be called, and nothing would show it.

    For the type checker, a mixin derives from the library's class, so that its calls of ``super()`` are checked.
    """
    kind = type(instance)
    if issubclass(kind, mixin):
        return instance
    own = vars(mixin).get("__added__", ())
    if missing := [name for name in vars(mixin) if not (name.startswith("__") or name in own or hasattr(kind, name))]:
        packages = [base.__module__.split(".")[0] for base in kind.__mro__]
        package = [name for name in packages if name not in ("builtins", "abc")][-1]
        version = getattr(sys.modules[package], "__version__", "of this version")
        raise ValueError(
            f"{kind.__name__} of {package} {version} has no {', '.join(missing)}, which offbeat overrides: update "
            f"offbeat, or install the version of {package} that its constraints.txt names"
        )
    instance.__class__ = type(kind.__name__, (mixin, kind), {"__module__": kind.__module__})
    return instance
