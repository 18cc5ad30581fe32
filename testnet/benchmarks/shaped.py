"""Two network namespaces, joined by a link of limited speed. Needs root, `ip` and `tc`."""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness import Node

CLONE_NEWNET = 0x40000000


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)


def enter(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")


@dataclass
class Host:
    namespace: str
    address: str

    def node(self, stack: ExitStack, coel: str, *flags: str) -> Node:
        network = ["--listen", f"/ip4/{self.address}/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false"]
        return Node(stack, ["nsenter", f"--net=/run/netns/{self.namespace}", coel], *network, *flags)

    def limit(self, megabits_s: float) -> None:
        """Limits what this host sends."""
        burst = max(4000, int(megabits_s * 1000))
        run(f"tc -n {self.namespace} qdisc replace dev veth root tbf rate {megabits_s}mbit burst {burst} latency 100ms")

    @contextmanager
    def visit(self) -> Iterator[None]:
        """Lets this thread reach the APIs of the host's nodes."""
        with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", self.namespace).open() as other:
            enter(other.fileno())
            try:
                yield
            finally:
                enter(own.fileno())


def two_hosts(stack: ExitStack) -> list[Host]:
    hosts = [Host(f"coel-{os.getpid()}-{number}", f"10.77.0.{number}") for number in (1, 2)]
    for host in hosts:
        run(f"ip netns add {host.namespace}")
        stack.callback(run, f"ip netns delete {host.namespace}")
    run(f"ip -n {hosts[0].namespace} link add name veth type veth peer name veth netns {hosts[1].namespace}")
    for host in hosts:
        run(f"ip -n {host.namespace} address add {host.address}/24 dev veth")
        run(f"ip -n {host.namespace} link set dev veth up")
        run(f"ip -n {host.namespace} link set dev lo up")
    return hosts
