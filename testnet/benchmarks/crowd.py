"""Dozens of real nodes on default settings: what they send when idle, and how soon they serve after losing a third.

    unshare --user --map-root-user --net python3 testnet/benchmarks/crowd.py idle --nodes 10,40 COEL
    unshare --user --map-root-user --net python3 testnet/benchmarks/crowd.py kill --nodes 24 --beside 'cargo build' COEL

Each node has a network namespace of its own, on one bridge, so its interface counts all that it sends, with headers.
Nodes have 48 MiB each, which splits the bundled model into stages. Needs `ip`, `ss` and `nsenter`.
docs/design/benchmark-methods.md describes the method.
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import harness

FIXTURE = Path(__file__).resolve().parents[2] / "model/fixture"
FLAGS = ("--memory", "48MiB", "--device", "cpu", "--mdns", "false")
# Idle traffic is measured for WINDOW_S, starting this long after the mesh has become ready.
IDLE_STARTS_S = (15, 135)
WINDOW_S = 30
BUSY_BEFORE_KILL_S = 20
SERVE_LIMIT_S = 180
# Runs inside a node's namespace, because the API listens on loopback.
CLIENT = """
import sys, urllib.request
body = b'{"prompt": "The capital of France is", "max_tokens": 4, "temperature": 0}'
request = urllib.request.Request(sys.argv[1] + "/v1/completions", body, {"Content-Type": "application/json"})
urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=float(sys.argv[2])).read()
"""


def shell(line: str, *under: str) -> str:
    return subprocess.run([*under, "sh", "-ec", line], capture_output=True, text=True, check=True).stdout


class Machine(harness.Node):
    def __init__(self, stack: ExitStack, coel: str, number: int) -> None:
        self.name = f"n{number}"
        super().__init__(stack, [coel], "--name", self.name, *FLAGS)
        pid = harness.spawn(stack, "unshare", "--net", "sleep", "infinity").pid
        self.network = Path(f"/proc/{pid}")
        harness.until("a namespace", lambda: (self.network / "comm").read_text() == "sleep\n", poll_s=0.01)
        self.inside = ("nsenter", f"--net={self.network}/ns/net")
        shell(f"ip link add v{pid} type veth peer name eth0 netns {pid}; ip link set v{pid} master lan up")
        shell(f"ip addr add 10.0.0.{number}/24 dev eth0; ip link set eth0 up; ip link set lo up", *self.inside)

    def begin(self, *how: str) -> None:
        # A session of its own gives the node a scheduler group, as a service has.
        self.start(*how, under=[*self.inside, "setsid"])

    def sent_bytes(self) -> int:
        row = next(line for line in (self.network / "net/dev").read_text().splitlines() if "eth0:" in line)
        return int(row.split(":")[1].split()[8])

    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def connections(self) -> list[str]:
        """The remote host of each TCP connection to a peer."""
        rows = shell("ss -Htn state established dst 10.0.0.0/24", *self.inside).splitlines()
        return [row.split()[-1].rsplit(":", 1)[0] for row in rows]

    def serves(self, deadline: float) -> float | None:
        """Repeats a request until it succeeds, and returns the time of the reply."""
        while (left_s := deadline - time.monotonic()) > 0:
            client = [*self.inside, sys.executable, "-S", "-c", CLIENT, self.api, str(left_s)]
            if subprocess.run(client, capture_output=True, check=False).returncode == 0:
                return time.monotonic()
            time.sleep(2)
        return None


def form(stack: ExitStack, coel: str, size: int) -> list[Machine]:
    """Starts a mesh, and waits until each stage of the bundled model has two replicas."""
    nodes = [Machine(stack, coel, number) for number in range(1, size + 1)]
    first = nodes[0]
    first.begin("up", "--new")
    for node in nodes[1:]:
        node.begin("join", first.run("invite"))
    first.run("model", "import", str(FIXTURE), "--name", "tiny")

    def is_ready() -> bool:
        status = first.status()
        stages = status["deployment"]["stages"]
        runs = bool(stages) and all(stage["state"] == "running" for stage in stages)
        return runs and status["replicas_min"] >= 2 and not status["single_copies"]

    harness.until("two replicas", is_ready, poll_s=2)
    return nodes


def describe_connections(nodes: list[Machine]) -> str:
    each = [node.connections() for node in nodes]
    of_a_pair = max(hosts.count(host) for hosts in each for host in hosts)
    return f"{statistics.median(map(len, each)):.0f} connections, at most {of_a_pair} for a pair"


def idle(nodes: list[Machine]) -> None:
    ready = time.monotonic()
    for start_s in IDLE_STARTS_S:
        time.sleep(max(0, ready + start_s - time.monotonic()))
        before = [(node.sent_bytes(), node.cpu_s()) for node in nodes]
        time.sleep(WINDOW_S)
        rates = [(node.sent_bytes() - sent) / WINDOW_S for node, (sent, _) in zip(nodes, before)]
        shares = [(node.cpu_s() - cpu_s) / WINDOW_S for node, (_, cpu_s) in zip(nodes, before)]
        print(
            f"{len(nodes)} nodes after {start_s} s: {statistics.median(rates):.0f} bytes/s (mean "
            f"{statistics.mean(rates):.0f}, most {max(rates):.0f}), {statistics.median(shares):.2%} of a core, "
            f"{describe_connections(nodes)}",
            flush=True,
        )


def victims(nodes: list[Machine]) -> list[Machine]:
    """The leader, and then hosts of stages before other nodes, as long as the quorum and the weights survive."""
    status = nodes[0].status()
    leader = next(member["name"] for member in status["nodes"] if member["node_id"] == status["leader"])
    voters = {member["name"] for member in status["nodes"] if member["voter"]}
    hosts = [stage["name"] for stage in status["deployment"]["stages"]]
    copies = holders_of_weights(nodes[0])
    chosen: list[str] = []
    for name in dict.fromkeys([leader, *hosts, *(node.name for node in nodes)]):
        gone = {name, *chosen}
        keeps_quorum = 2 * len(gone & voters) < len(voters)
        if len(chosen) < len(nodes) // 3 and keeps_quorum and all(holders - gone for holders in copies):
            chosen.append(name)
    if leader not in chosen:
        sys.exit("some weights are only on the leader")
    stages = [(stage["name"], stage["layers"]) for stage in status["deployment"]["stages"]]
    print(f"killing {chosen}; leader {leader}, voters {sorted(voters)}, stages {stages}", flush=True)
    return [node for node in nodes if node.name in chosen]


def holders_of_weights(node: Machine) -> list[set[str]]:
    """For each part of the model, the nodes that have its exact weights."""
    rows = json.loads(node.run("weights", "ls", "--json"))["slices"]
    return [{*row["others"], *([node.name] if row["here"] else [])} for row in rows if row["slice"] == "exact"]


def stop_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def kill(stack: ExitStack, nodes: list[Machine], beside: str) -> None:
    build = harness.spawn(stack, "sh", "-c", beside, start_new_session=True, stderr=subprocess.DEVNULL)
    stack.callback(stop_group, build.pid)
    time.sleep(BUSY_BEFORE_KILL_S)
    gone = victims(nodes)
    left = [node for node in nodes if node not in gone]
    for node in gone:
        node.process.kill()
    killed = time.monotonic()
    with ThreadPoolExecutor(len(left)) as clients:
        replies = list(clients.map(lambda node: node.serves(killed + SERVE_LIMIT_S), left))
    times = [reply - killed for reply in replies if reply is not None]
    if build.poll() is not None:
        sys.exit("the command of --beside ended too early")
    if len(times) < len(left):
        sys.exit(f"only {len(times)} of {len(left)} nodes served within {SERVE_LIMIT_S} s")
    print(f"first reply after {min(times):.1f} s, all after {max(times):.1f} s; {describe_connections(left)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["idle", "kill"])
    parser.add_argument("coel")
    parser.add_argument("--nodes", required=True, help="the sizes of the meshes, separated by commas")
    parser.add_argument("--beside", default="sleep infinity", help="a shell command that runs during `kill`")
    arguments = parser.parse_args()
    shell("ip link add lan type bridge; ip link set lan up")
    for size in map(int, arguments.nodes.split(",")):
        with harness.cleanup() as stack:
            nodes = form(stack, os.path.abspath(arguments.coel), size)
            if arguments.what == "idle":
                idle(nodes)
            else:
                kill(stack, nodes, arguments.beside)


if __name__ == "__main__":
    main()
