"""Simulated machines for tests of clusters. They share one file system.

Each machine has its own network address, host name, processes and shared memory. It consists of Linux namespaces, and a
bridge connects all machines. This needs root, iproute2 and util-linux.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

NEEDED = ("ip", "unshare", "nsenter")
INIT = """
hostname {name}
mount --bind {hosts} /etc/hosts
mount -t tmpfs tmpfs /dev/shm
ip link set lo up
touch {ready}
trap 'exit 0' TERM
while :; do sleep 1 & wait; done
"""
"""The first process of a machine. It adopts orphaned processes, and all processes of the machine die with it."""


def missing(*programs: str) -> str:
    """The reason why tests with `Machines` and these programs cannot run here; empty if they can."""
    if os.geteuid():
        return "needs root, for network namespaces"
    not_found = [
        name for name in (*NEEDED, *programs) if shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") is None
    ]
    if not_found:
        return f"needs {', '.join(not_found)}"
    probe = subprocess.run(["unshare", "--net", "--pid", "--fork", "true"], capture_output=True, text=True)
    return f"no namespaces here: {probe.stderr.strip()}" if probe.returncode else ""


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)


class Machines:
    """Running machines with these ``names``. The k-th has the address 10.79.0.k."""

    def __init__(self, folder: Path, *names: str) -> None:
        self.folder, self.names = folder, names
        self.tag = f"ob{os.getpid()}"
        self.inits: dict[str, int] = {}
        self.processes: list[subprocess.Popen[str]] = []
        switch = f"{self.tag}-switch"
        host_names = "".join(f"{self.address(name)} {name}\n" for name in names)
        ip("netns", "add", switch)
        ip("-n", switch, "link", "add", "br0", "type", "bridge")
        ip("-n", switch, "link", "set", "br0", "up")
        for k, name in enumerate(names):
            net = f"{self.tag}-{name}"
            # as after an installation of Debian, a machine's own name also stands for a loopback address
            (folder / f"hosts-{name}").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n{host_names}")
            ip("netns", "add", net)
            ip("link", "add", "eth0", "netns", net, "type", "veth", "peer", "name", f"port{k}", "netns", switch)
            ip("-n", switch, "link", "set", f"port{k}", "master", "br0", "up")
            ip("-n", net, "address", "add", f"{self.address(name)}/24", "dev", "eth0")
            ip("-n", net, "link", "set", "eth0", "up")
            self.boot(name)

    def address(self, name: str) -> str:
        return f"10.79.0.{self.names.index(name) + 1}"

    def limit(self, rate: str) -> None:
        """Limit the connection of each machine to ``rate``, such as "20mbit", in each direction."""
        shaping = ["root", "tbf", "rate", rate, "burst", "32kb", "latency", "400ms"]
        for k, name in enumerate(self.names):
            for net, device in ((name, "eth0"), ("switch", f"port{k}")):
                command = ["tc", "-n", f"{self.tag}-{net}", "qdisc", "add", "dev", device, *shaping]
                subprocess.run(command, check=True, capture_output=True, text=True)

    def allow_only(self, name: str, port: int) -> None:
        """Let a machine drop all TCP packets that do not come from this ``port``, as a firewall does."""
        rule, arriving = ("-n", f"{self.tag}-{name}", "rule"), ("iif", "eth0", "ipproto", "tcp")
        ip(*rule, "add", "priority", "1", *arriving, "sport", str(port), "lookup", "local")
        ip(*rule, "add", "priority", "2", *arriving, "blackhole")
        ip(*rule, "add", "priority", "3", "lookup", "local")
        ip(*rule, "delete", "priority", "0")  # it would deliver them first

    def boot(self, name: str) -> None:
        """Start a machine."""
        ready = self.folder / f"ready-{name}"
        ready.unlink(missing_ok=True)
        init = INIT.format(name=name, hosts=self.folder / f"hosts-{name}", ready=ready)
        unshare = ["unshare", "--uts", "--pid", "--mount", "--ipc", "--fork", "--kill-child", "--mount-proc"]
        outer = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{self.tag}-{name}", *unshare, "bash", "-c", init],
            text=True,
            stderr=subprocess.DEVNULL,
        )
        self.processes.append(outer)
        end = time.perf_counter() + 30
        while not ready.exists():
            if outer.poll() is not None or time.perf_counter() > end:
                raise RuntimeError(f"{name} does not start")
            time.sleep(0.01)
        children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
        self.inits[name] = int(children[0])

    def crash(self, name: str) -> None:
        """Kill all processes of a machine at once, as a power failure does."""
        os.kill(self.inits.pop(name), signal.SIGKILL)

    def enter(self, name: str, folder: Path) -> list[str]:
        """The words before a command that run it on a machine, in this ``folder``."""
        spaces = "--net", "--uts", "--pid", "--mount", "--ipc"
        return ["nsenter", "--target", str(self.inits[name]), *spaces, f"--wd={folder}"]

    def start(self, name: str, *command: str, **variables: str) -> subprocess.Popen[str]:
        """Start a command on a machine, in this process's working directory. Its output goes to a pipe."""
        process = subprocess.Popen(
            [*self.enter(name, Path.cwd()), *command],
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.processes.append(process)
        return process

    def run(self, name: str, *command: str, seconds: float = 120.0, **variables: str) -> str:
        """Run a command on a machine, and return its output. It must end with status 0."""
        process = self.start(name, *command, **variables)
        try:
            output, _ = process.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            raise AssertionError(f"{command} has not ended: {process.communicate()[0]}") from None
        assert process.returncode == 0, (command, process.returncode, output)
        return output

    def remove(self) -> None:
        """Kill all processes of the machines, and remove their networks."""
        for init in self.inits.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(init, signal.SIGKILL)
        for process in self.processes:
            process.kill()
            process.communicate()
        for name in (*self.names, "switch"):
            subprocess.run(["ip", "netns", "delete", f"{self.tag}-{name}"], capture_output=True)
