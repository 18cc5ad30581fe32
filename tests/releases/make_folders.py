#!/usr/bin/env python3
"""Writes archives beside this script, each with two data folders made by a release's binary, for tests/it/upgrade.rs.

Usage: make_folders.py RELEASE BINARY [--only single|models|replicas|encoders|keys]

RELEASE.tar.gz has one model on the default settings. RELEASE-models.tar.gz needs 8d6fda7 or later, and has a model in
two stages with an adapter, a GGUF model, an interrupted training run and a predictor. RELEASE-replicas.tar.gz needs
2090dfa or later, and has a ladder, an updated model that is only on the disks, and a model that was added in local mode.
RELEASE-encoders.tar.gz needs ad11968 or later, and has a vision tower, an embedding model and cached prompts.
RELEASE-keys.tar.gz needs aa6ffddd or later, and has named API keys and no model.

Build BINARY in a checkout of RELEASE with `cargo build --release -p coel-node`.
"""

import argparse
import base64
import json
import shutil
import signal
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

from nodes import ENVIRONMENT, PROMPT, ROOT, Json, Node, is_settled, mesh
from quantize import quantize

# Every release takes a snapshot after 500 entries.
SNAPSHOT_AFTER = 500
LEFT_OUT = {"ballast", "node.sock", "node.json", "listening.json", "fingerprint"}
# Commands whose JSON shows what the log stores, each with the fields that do not depend on the moment.
SETTINGS = {
    "model ls": ["id", "name", "aliases", "default", "pinned", "size_bytes"],
    "model precision --model staged": ["bounds", "preference", "frozen"],
    "model precision --model gguf": ["bounds", "preference", "frozen"],
    "model replicas": ["replicas"],
    "adapter ls": ["model", "version"],
}
REPLICA_SETTINGS = {
    "model ls": SETTINGS["model ls"],
    "model precision --model ladder": ["bounds", "rungs"],
    "model replicas": ["replicas"],
}
TRAIN = "--name notes --steps 20 --batch-size 1 --rank 1 --checkpoint-every 1 --force --json"


def checkpoint(folder: Path) -> Path:
    """A tiny model with one blob of two chunks, because chunk hashes differ between manifest formats."""
    model = shutil.copytree(ROOT / "model/tests/families/qwen3-moe", folder / "model")
    (model / "reference.safetensors").unlink()
    with (model / "tokenizer.json").open("a") as tokenizer:
        tokenizer.write(" " * (1 << 20))
    return model


def anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    entry.uid, entry.gid, entry.uname, entry.gname, entry.mtime = 0, 0, "", "", 0
    return None if Path(entry.name).name in LEFT_OUT else entry


def pass_snapshot(node: Node) -> None:
    while node.status()["applied"] < SNAPSHOT_AFTER + 10:
        for _ in range(20):
            node.run("invite")


def identity(status: Json) -> Json:
    members = {member["name"]: member["node_id"] for member in status["nodes"]}
    return {"mesh": status["mesh"], "model": status["model"], "members": members, "prompt": PROMPT}


def single(folder: Path, binary: Path) -> Json:
    with mesh(folder, binary, checkpoint(folder), "64MiB") as (importer, *kept):
        pass_snapshot(importer)
        # The importer's weights are references into the checkpoint, so its folder cannot be moved.
        importer.run("leave")
        for node in kept:
            status = node.until("two members", lambda status: is_settled(status, 2) and is_idle(status))
        expected = identity(status) | {"text": kept[0].complete()}
        for node in kept:
            node.stop()
    return expected


def interrupt_training(node: Node, data: Path) -> None:
    """Leaves a checkpoint that has at least one step."""
    command = [str(node.binary), "train", data.name, *TRAIN.split(), "--data", str(node.data)]
    saved, versions = node.data / "training/notes/checkpoint", set[int]()
    with subprocess.Popen(command, cwd=data.parent, env=ENVIRONMENT) as run:
        while run.poll() is None and len(versions) < 3:
            if saved.exists():
                versions.add(saved.stat().st_mtime_ns)
            time.sleep(0.002)
        run.send_signal(signal.SIGINT)
    if not saved.exists():
        raise RuntimeError("the training run left no checkpoint")


def setting(node: Node, command: str, fields: list[str]) -> list[Json]:
    shown = json.loads(node.run(*command.split(), "--json"))
    return [{key: row[key] for key in fields} for row in (shown if isinstance(shown, list) else [shown])]


def models(folder: Path, binary: Path) -> Json:
    # With this shape and KV cache, neither node has memory for all layers.
    changes = {"num_hidden_layers": 4, "num_key_value_heads": 4, "num_local_experts": 4}
    changes["max_position_embeddings"] = 2048
    shape, model = shutil.copytree(ROOT / "model/tests/families/granite-moe", folder / "shape"), folder / "model"
    (shape / "config.json").write_text(json.dumps(json.loads((shape / "config.json").read_text()) | changes))
    subprocess.run([binary, "model", "synth", "--like", shape, model], env=ENVIRONMENT, check=True)
    b, c = nodes = [Node(folder, name, binary, "64MiB", 65536) for name in "bc"]
    notes = folder / "notes.jsonl"
    notes.write_text("".join(json.dumps({"text": f"Shelf {n} holds {n * n} books."}) + "\n" for n in range(20)))
    try:
        b.start("up", "--new", "--split", "layers")
        b.until("a leader", lambda status: status["leader"])
        c.start("join", b.run("invite").splitlines()[0])
        c.until("a leader", lambda status: status["leader"])
        # Unlike an import, a pull copies the weights.
        b.run("model", "pull", (ROOT / "model/tests/gguf/gpt-oss-mxfp4.gguf").as_uri(), "--name", "gguf")
        b.run("model", "pull", model.as_uri(), "--name", "staged")
        b.run("model", "precision", "exact", "--model", "staged")
        b.run("model", "load", "staged", "--pin")
        b.run("model", "load", "gguf")
        b.run("model", "alias", "small", "gguf")
        b.run("train", str(notes), "--name=lora", "--model=staged", "--rank=1", "--learning-rate=0.01", "--force")
        pass_snapshot(b)
        # These are in entries after the snapshot.
        b.run("model", "precision", "--prefer", "speed")
        b.run("model", "default", "staged")
        b.run("model", "replicas", "3")
        for node in nodes:
            node.until("two stages", lambda status: len(status["deployment"]["route"]) == 2)
        interrupt_training(b, notes)
        flags = [f"--model={model}", f"--text={notes}", "--tokens=128", f"--out={b.data / 'coel.predictor'}"]
        subprocess.run([binary, "predictor", "train", *flags], env=ENVIRONMENT, check=True)
        return identity(b.status()) | {
            "texts": {name: b.complete(name) for name in ("staged", "staged:lora", "small")},
            "route": b.status()["deployment"]["route"],
            "settings": {command: setting(b, command, fields) for command, fields in SETTINGS.items()},
            "train": {"flags": TRAIN, "data": notes.read_text()},
        }
    finally:
        for node in nodes:
            node.stop()


def is_idle(status: Json) -> bool:
    """Whether no copy, slice or calibration is pending. Older releases report neither."""
    return not (status.get("single_copies") or status.get("progress"))


def serves_at(status: Json, precision: str) -> bool:
    replicas = [replica for expert in status["placement"].values() for replica in expert]
    return is_settled(status, 2) and all(replica["serves"] == precision for replica in replicas)


def replicas(folder: Path, binary: Path) -> Json:
    b, c = nodes = [Node(folder, name, binary, "64MiB") for name in "bc"]
    source, model = ROOT / "model/tests/gguf/granite-moe.gguf", folder / "model"
    rungs = [quantize(source, rung, folder / f"tiny-{rung}.gguf") for rung in ("Q4_0", "Q8_0")]
    try:
        b.start("up", "--new", "--split", "experts")
        b.until("a leader", lambda status: status["leader"])
        c.start("join", b.run("invite").splitlines()[0])
        c.until("a leader", lambda status: status["leader"])
        b.run("model", "import", *map(str, rungs), "--name", "ladder", "--wait")
        b.run("model", "load", "ladder", "--pin")
        texts = {}
        for precision in ("q4", "exact"):
            b.run("model", "precision", precision)
            for node in nodes:
                node.until(f"the rung {precision}", lambda status, at=precision: serves_at(status, at))
            texts[precision] = b.complete("ladder")
        c.until("a copy of the lowest rung", is_idle)
        # The archive cannot hold references to these files, so b takes its copies from c.
        for rung in rungs:
            rung.unlink()
        b.run("weights", "verify", "--repair")

        for seed in "12":
            shutil.rmtree(model, ignore_errors=True)
            like = ["--like", ROOT / "model/tests/families/qwen3-moe", "--layers", "1", "--seed", seed]
            subprocess.run([binary, "model", "synth", *like, model], env=ENVIRONMENT, check=True)
            b.run("model", "pull", model.as_uri(), "--name", "updated", "--wait")
            if seed == "1":
                b.run("model", "alias", "latest", "updated")
                pass_snapshot(b)
        shutil.rmtree(model)
        for node in nodes:
            node.until("only the new version", lambda status: len(status["models"]) == 2 and is_idle(status))
        expected = identity(b.status()) | {"texts": {"ladder": texts["exact"]}, "lowest_rung_text": texts["q4"]}

        # A voter that stops cleanly would hand its vote over.
        b.stop(kill=True)
        c.until("local mode", lambda status: status["local"])
        offline = Path(shutil.copy(ROOT / "model/tests/gguf/llama-3.gguf", folder))
        c.run("model", "pull", offline.as_uri(), "--name", "offline")
        expected["texts"] |= {name: c.complete(name) for name in ("latest", "offline")}
        return expected | {"settings": {key: setting(c, key, fields) for key, fields in REPLICA_SETTINGS.items()}}
    finally:
        for node in nodes:
            node.stop()


def chats() -> list[Json]:
    """Two requests of several KV pages without a common page. The second begins with an image."""
    png = base64.b64encode((ROOT / "model/tests/vision/first.png").read_bytes()).decode()
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{png}"}}
    text = {"type": "text", "text": "0123456789" * 28}
    options = {"model": "seeing", "max_tokens": 8, "temperature": 0, "ignore_eos": True}
    return [options | {"messages": [{"role": "user", "content": content}]} for content in ([text], [image, text])]


def has_encoder(node: Node, model: str) -> bool:
    rows = json.loads(node.run("weights", "ls", "--model", model, "--json"))["slices"]
    return any(row["part"] == "encoder" and row["here"] for row in rows)


def runs_alone(status: Json) -> bool:
    """Whether the node computes its own requests, and so uses its own cache."""
    ledger = status["own"]["ledger"]
    return bool(status["readiness"]["ready"] and ledger and ledger["trunk_bytes"])


def encoders(folder: Path, binary: Path) -> Json:
    b, c = nodes = [Node(folder, name, binary, "256MiB", 1024) for name in "bc"]
    sources = {"seeing": "model/tests/vision/idefics3", "vectors": "model/encoder/tests/text/bert"}
    try:
        b.start("up", "--new")
        b.until("a leader", lambda status: status["leader"])
        c.start("join", b.run("invite").splitlines()[0])
        c.until("a leader", lambda status: status["leader"])
        for name, source in sources.items():
            copy = shutil.copytree(ROOT / source, folder / name)
            b.run("model", "pull", copy.as_uri(), "--name", name, "--wait")
            shutil.rmtree(copy)
            # The tower is then in the snapshot, and the embedding model in an entry after it.
            pass_snapshot(b)
        c.until("copies of the encoders", lambda status: is_idle(status) and all(has_encoder(c, it) for it in sources))
        b.until("a loaded model", runs_alone)
        # This leaves the number of a clear, which must not be taken for a new one.
        b.run("cache", "clear")
        cached = []
        for request in chats():
            message = b.post("chat/completions", request)["choices"][0]["message"]
            usage = b.post("chat/completions", request)["usage"]
            tokens = usage["prompt_tokens_details"]["cached_tokens"]
            cached.append({"request": request, "text": message["content"], "cached_tokens": tokens})
        embed = {"model": "vectors", "input": "Shelf 3 holds 9 books."}
        return identity(b.status()) | {
            "texts": {"seeing": b.complete("seeing")},
            "settings": {"model ls": setting(b, "model ls", [*SETTINGS["model ls"], "kind"])},
            "chats": cached,
            "embedding": {"request": embed, "vector": b.post("embeddings", embed)["data"][0]["embedding"]},
        }
    finally:
        for node in nodes:
            node.stop()


def keys(folder: Path, binary: Path) -> Json:
    b, c = nodes = [Node(folder, name, binary, "64MiB") for name in "bc"]

    def add(*arguments: str) -> str:
        return str(json.loads(b.run("key", "add", *arguments, "--json"))["key"])

    try:
        b.start("up", "--new", "--require-key")
        b.until("a leader", lambda status: status["leader"])
        c.start("join", b.run("invite").splitlines()[0], "--require-key")
        c.until("a leader", lambda status: status["leader"])
        secrets = {"full": add("full"), "removed": add("removed")}
        pass_snapshot(b)
        # These are in entries after the snapshot.
        secrets["limited"] = add("limited", "--inference-only")
        b.run("key", "rm", "removed")
        c.until("the last entry", lambda status: status["state_hash"] == b.status()["state_hash"])
        return identity(b.status()) | {"keys": secrets}
    finally:
        for node in nodes:
            node.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("release")
    parser.add_argument("binary", type=Path)
    makers = {make.__name__: make for make in (single, models, replicas, encoders, keys)}
    parser.add_argument("--only", choices=makers)
    args = parser.parse_args()
    for kind, make in makers.items():
        if args.only not in (None, kind):
            continue
        suffix = "" if make is single else f"-{kind}"
        archive = Path(__file__).with_name(f"{args.release}{suffix}.tar.gz")
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            (folder / "expected.json").write_text(json.dumps(make(folder, args.binary.resolve()), indent=2))
            with tarfile.open(archive, "w:gz") as tar:
                for name in ["expected.json", "b", "c"]:
                    tar.add(folder / name, name, filter=anonymous)
        print(f"{archive.name}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    main()
