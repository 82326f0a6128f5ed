"""A simulated run fetches what it needs from a server, and sends nothing there."""

import http.server
import importlib.util
import os
import threading
from collections.abc import Iterator

import pytest

from offbeat.cli import main
from offbeat.experiment.script_comparison import ScriptComparison
from offbeat.overlay.simulated.view import Fact
from tests.overlay.test_runs import begin, python

__all__ = ["begin"]
pytestmark = pytest.mark.portable


@pytest.fixture
def server() -> Iterator[tuple[str, list[str]]]:
    """The address of a server, and the methods of the requests that it has got."""
    methods = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self) -> None:
            methods.append(self.command)
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        do_GET = do_POST = do_PUT = answer

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{running.server_port}", methods
        running.shutdown()


CLIENTS = {
    "urllib": "import urllib.request; urllib.request.urlopen(URL, b'')",
    "requests": "import requests; requests.put(URL)",
    "httpx": "import httpx; httpx.post(URL)",
    "aiohttp": "import asyncio, aiohttp\nasync def send():\n async with aiohttp.ClientSession() as s: await s.post(URL)\n"
    "asyncio.run(send())",
}


@pytest.mark.parametrize(("client", "allowed"), [*((name, "") for name in CLIENTS), ("urllib", "127.0.0.1")])
def test_a_request_that_may_publish_is_sent_only_to_a_host_that_the_user_names(begin, server, client, allowed):
    if importlib.util.find_spec(client) is None:
        pytest.skip(f"needs {client}")
    address, methods = server
    text = f"URL = {address!r}\nimport urllib.request; urllib.request.urlretrieve(URL, 'set')\n{CLIENTS[client]}"
    done = python(run := begin(), text, OFFBEAT_SEND_TO=allowed, NO_PROXY="*", no_proxy="*")
    assert methods == (["GET", "POST"] if allowed else ["GET"])
    assert ("set OFFBEAT_SEND_TO=127.0.0.1" in done.stderr) == (not allowed)
    assert run.facts[Fact.FETCHED] == {"2"}


LIBRARIES = {
    "huggingface_hub": """
import huggingface_hub as hub
name = hub.create_repo("me/model", exist_ok=True).repo_id
hub.upload_folder(repo_id=name, folder_path="data").commit_url
hub.HfApi().upload_file(repo_id=name, path_or_fileobj="old", path_in_repo="old", run_as_future=True).result()
""",
    "transformers": "import transformers; transformers.PretrainedConfig().push_to_hub('me/model')",
    "wandb": "import wandb; wandb.init(mode='online').log({'loss': 1}); wandb.log({'loss': 2}); wandb.finish()",
    "mlflow": """
import mlflow
mlflow.set_experiment("mine")
with mlflow.start_run():
    mlflow.log_metric("loss", 1), mlflow.log_artifact("old")
""",
}


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_script_that_publishes_runs_to_its_end(begin, server, library):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"needs {library}")
    address, methods = server
    variables = dict.fromkeys(("HF_ENDPOINT", "WANDB_BASE_URL", "MLFLOW_TRACKING_URI"), address)
    variables |= {"HF_HUB_OFFLINE": "0", "WANDB_ERROR_REPORTING": "false", "NO_PROXY": "*", "no_proxy": "*"}
    done = python(run := begin(), LIBRARIES[library], **variables)
    assert (done.returncode, run.refusal(), methods) == (0, "", []), done.stderr
    assert len(run.warnings()) == 1
    assert sorted(os.listdir()) == ["data", "old", "train.py"]


def test_a_remote_file_is_not_written(begin):
    pytest.importorskip("fsspec")
    text = "import fsspec\nclass Mock(fsspec.AbstractFileSystem):\n protocol = 'sftp'\n _open = lambda *_, **__: 0\n"
    python(run := begin(), text + "Mock().open('data')\nMock().open('last.ckpt', 'wb')")
    assert run.refusal().startswith("it would write to sftp://last.ckpt")


PREPARING = """
import os, sys, urllib.request, torch
if not os.path.exists("raw"):
    urllib.request.urlretrieve(sys.argv[1], "raw")
    open("prepared", "w").close()
open(sys.argv[2]).close()
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(8):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
"""


@pytest.mark.parametrize(("needed", "downloads"), [("raw", 1), ("prepared", 2)])
def test_a_comparison_downloads_once_unless_the_script_then_lacks_a_file(
    tmp_path, monkeypatch, server, needed, downloads
):
    address, methods = server
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    (tmp_path / "train.py").write_text(PREPARING)
    assert main(["compare", "--methods", "slowmo", "--out", "out", "train.py", address, needed]) == 0
    assert [cell.failure for cell in ScriptComparison.read(tmp_path / "out").cells] == ["", ""]
    assert (len(methods), sorted(os.listdir())) == (downloads, ["out", "train.py"])
