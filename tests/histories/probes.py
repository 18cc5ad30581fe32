"""The requests that tell checkpoints apart, and the replies that each checkpoint must give."""

import base64
import itertools
import json
import struct
import threading
import zlib

from checkpoints import Version
from faults import Fault, eventually
from machines import Machine, Site

TOLERANCE = 1e-4
PROMPT = list(range(40, 280, 20))
IMAGE_COUNTER = itertools.count()
# Log-probabilities or an embedding, or else an error message.
Reply = list[float] | str


def image_url() -> str:
    """The same pixels in a file that is new each time, so that no cache can answer for the tower."""
    rows = b"".join(b"\0" + bytes((37 * row + 11 * column) % 256 for column in range(48)) for row in range(8))
    file = b"\x89PNG\r\n\x1a\n"
    for kind, data in [
        (b"IHDR", struct.pack(">2I5B", 16, 8, 8, 2, 0, 0, 0)),
        (b"tEXt", b"Comment\0%d" % next(IMAGE_COUNTER)),
        (b"IDAT", zlib.compress(rows)),
        (b"IEND", b""),
    ]:
        file += len(data).to_bytes(4) + kind + data + zlib.crc32(kind + data).to_bytes(4)
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def ask(machine: Machine, name: str, probe: str, timeout_s: float | None = None) -> Reply:
    greedy = {"model": name, "max_tokens": 1, "temperature": 0}
    if probe == "vector":
        status, body = machine.request("/v1/embeddings", {"model": name, "input": "a b c"}, timeout_s)
    elif probe == "text":
        fields = {"prompt": PROMPT, "echo": True, "logprobs": 0}
        status, body = machine.request("/v1/completions", greedy | fields, timeout_s)
    else:
        message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": image_url()}}]}
        fields = {"messages": [message], "logprobs": True, "top_logprobs": 4}
        status, body = machine.request("/v1/chat/completions", greedy | fields, timeout_s)
    reply = json.loads(body)
    if status != 200:
        return f"{status} {reply['error']['message']}"
    if probe == "vector":
        return reply["data"][0]["embedding"]
    scores = reply["choices"][0]["logprobs"]
    if probe == "text":
        return scores["token_logprobs"][1:]
    return [token["logprob"] for token in scores["content"][0]["top_logprobs"]]


def agree(one: Reply, other: Reply) -> bool:
    if isinstance(one, str) or isinstance(other, str) or len(one) != len(other):
        return False
    return all(abs(a - b) < TOLERANCE for a, b in zip(one, other))


class References:
    """Replies of a lone node that reads one checkpoint at a time. `coel generate` has no images or embeddings."""

    def __init__(self, site: Site) -> None:
        self.machine = Machine(site, "reference")
        self.lock = threading.Lock()
        self.known: dict[Version, dict[str, Reply]] = {}

    def matches(self, version: Version, probe: str, reply: Reply) -> bool:
        if version not in self.known:
            with self.lock:
                if version not in self.known:
                    self.known[version] = self.compute(version)
        return probe in version.probes and agree(self.known[version][probe], reply)

    def compute(self, version: Version) -> dict[str, Reply]:
        machine = self.machine
        if not machine.is_up:
            machine.start("up", "--new")
            eventually(lambda: machine.query("status"), machine.site.timeout_s)
        name = str(version)
        version.write(machine.site.folder / name)
        machine.must("model", "import", f"./{name}", "--name", name)
        replies = {probe: ask(machine, name, probe) for probe in version.probes}
        machine.must("rm", name)
        if any(isinstance(reply, str) for reply in replies.values()):
            raise Fault("a lone node does not serve a checkpoint", f"{version}: {replies}")
        for other, theirs in self.known.items():
            if other.family == version.family and all(agree(replies[it], theirs[it]) for it in replies):
                raise Fault("two checkpoints give the same replies", f"{version} and {other}")
        return replies
