#!/usr/bin/env python3
"""Checks on a node that a conversation which only grows keeps its prefix in the cache.

- `templates`: published chat templates in each API, with tool steps, new user messages and `tool_choice`.
- `agents`: the share of the prompt that is cached when the user of a real agent writes again, on Qwen3.6's template.
- `full`: the tokens computed in 100 steps of a chat that has filled its context, over the new ones.

The templates are those that the `trl` package ships. The model is scripted, and has about one token for each byte.
Needs what run.py needs.
"""

import argparse
import json
import random
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

from harness import API, CONTEXT, absolute, node, run_isolated, start_loopback
from run import PACKAGES, RECOMPUTED_MAX, clean_environment
from scripted import cue, write_replies

TEMPLATE_PACKAGE = "trl==1.21.0"
# The templates of supported families that have a switch for earlier reasoning.
TEMPLATES = ["qwen3_6", "qwen3_8", "glm4_7", "glm5_2", "glm5_3_flash", "nemotron_3_nano", "gemma4_v10"]
CHAT, RESPONSES, MESSAGES, OLLAMA = "/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat"
TOOLS = [{"name": name, "description": "A tool.", "parameters": {"type": "object"}} for name in ["read", "write"]]
STEPS = 6
CACHED_SHARE_MIN = 0.97
COMPUTED_RATIO_MAX = 4
FULL_CONTEXT = 4096

Json = dict[str, Any]


def prose(seed: object, length: int) -> str:
    return "".join(random.Random(str(seed)).choices("abcdefghijklmnopqrstuvwxyz    ", k=length - 1)) + "."


def published(name: str, options: argparse.Namespace) -> str:
    return Path(options.templates, "trl", "chat_templates", f"{name}.jinja").read_text()


def counts(folder: Path) -> list[tuple[int, int]]:
    """The prompt tokens and the cached tokens of each request that the node has finished."""
    log = (folder / "node.log").read_text(errors="replace")
    found = re.findall(r"request finished.*prompt_tokens=(\d+).*cached_tokens=(\d+)", log)
    return [(int(tokens), int(cached)) for tokens, cached in found]


def send(folder: Path, path: str, history: list[Json], more: Json) -> tuple[int, int]:
    body = {"input" if path == RESPONSES else "messages": history, "tools": TOOLS, "stream": False} | more
    body |= {"options": {"num_predict": 1}} if path == OLLAMA else {"max_tokens": 1}
    request = urllib.request.Request(API + path, json.dumps(body).encode(), {"Content-Type": "application/json"})
    before = len(counts(folder))
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read()
    deadline = time.monotonic() + 60
    while len(found := counts(folder)) == before and time.monotonic() < deadline:
        time.sleep(0.01)
    return found[before]


def step(path: str, index: int, is_call: bool) -> list[Json]:
    """The model reasons and calls a tool, or it answers and the user writes again."""
    thought, text, call_id = prose(-index, 60), prose(index, 200), f"call{index:05}"
    user = {"role": "user", "content": text}
    if path == RESPONSES:
        item: Json = {"type": "reasoning", "content": [{"type": "reasoning_text", "text": thought}]}
        call = {"type": "function_call", "call_id": call_id, "name": "read", "arguments": "{}"}
        result = {"type": "function_call_output", "call_id": call_id, "output": text}
        return [item, call, result] if is_call else [item, {"role": "assistant", "content": "Done."}, user]
    if path == MESSAGES:
        block = {"type": "tool_use", "id": call_id, "name": "read"} if is_call else {"type": "text", "text": "Done."}
        results = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": call_id, "content": text}]}
        reply: Json = {"role": "assistant", "content": [{"type": "thinking", "thinking": thought}, block]}
        return [reply, results if is_call else user]
    reply = {"role": "assistant", "thinking" if path == OLLAMA else "reasoning_content": thought}
    if not is_call:
        return [reply | {"content": "Done."}, user]
    calls = [{"id": call_id, "function": {"name": "read"}}]
    return [reply | {"tool_calls": calls}, {"role": "tool", "tool_call_id": call_id, "content": text}]


def check_templates(folder: Path, options: argparse.Namespace) -> bool:
    write_replies(folder / "model", published(TEMPLATES[0], options), [], CONTEXT)
    (folder / "model" / "additional_chat_templates").mkdir()
    for name in TEMPLATES:
        (folder / "model" / "additional_chat_templates" / f"{name}.jinja").write_text(published(name, options))
    no_calls: dict[str, object] = {CHAT: "none", RESPONSES: "none", MESSAGES: {"type": "none"}, OLLAMA: None}
    passed = True
    with node(options.coel, folder / "model", folder, options.timeout):
        for name in TEMPLATES:
            for path, choice in no_calls.items():
                history: list[Json] = [{"role": "user", "content": prose((name, path), 200)}]
                selected: Json = {"chat_template_kwargs": {"chat_template": name}}
                sent = []
                for index, is_call in enumerate([True, True, False, True, True, False, False]):
                    history += step(path, index, is_call)
                    sent.append(send(folder, path, history, selected | {"tool_choice": choice if index == 4 else None}))
                recomputed = max(before - cached for (before, _), (_, cached) in pairwise(sent))
                print(f"{name} {path}: at most {recomputed} tokens of the previous prompt were computed again")
                passed &= recomputed <= RECOMPUTED_MAX
    return passed


def check_full_chat(folder: Path, options: argparse.Namespace) -> bool:
    write_replies(folder / "model", published(TEMPLATES[0], options), [], FULL_CONTEXT)
    passed = True
    with node(options.coel, folder / "model", folder, options.timeout):
        for path, more in [(OLLAMA, {}), (RESPONSES, {"truncation": "auto"})]:
            history: list[Json] = [{"role": "user", "content": f"Research {path}."}]
            sent = []
            for index in range(120):
                history += step(path, index, is_call=True)
                sent.append(send(folder, path, history, more))
            new = 100 * (sent[1][0] - sent[0][0])
            computed = sum(tokens - cached for tokens, cached in sent[20:])
            print(f"{path}: {computed} tokens computed for {new} new ones, {computed / new:.2f} times as many")
            passed &= computed <= COMPUTED_RATIO_MAX * new
    return passed


def write_agent_model(folder: Path, template: str, tool: str, key: str, values: list[str]) -> None:
    """A model that reasons and calls `tool` with each of `values` in turn, and then answers."""
    replies = []
    for index, value in enumerate(values):
        call = f"<tool_call>\n<function={tool}>\n<parameter={key}>\n{value}\n</parameter>\n</function>\n</tool_call>"
        # Beside a strict tool, such as Codex's apply_patch, no token may continue past the end of the reasoning.
        replies.append([prose(index, 200), f" Step {index}.\n</think>", f"\n\n{call}"])
    replies.append(["That was all.\n</think>", "\n\nI have read the notes."])
    cues = json.dumps([cue(index) for index in range(len(replies))])
    results = "messages | selectattr('role', 'eq', 'tool') | list | length"
    write_replies(folder, f"{template}{{{{- {cues}[({results}) if tools else -1] }}}}", replies, 4 * CONTEXT)


def check_agent(agent: str, folder: Path, options: argparse.Namespace) -> bool:
    home, work = folder / "home", folder / "work"
    notes = [work / f"notes{index}.txt" for index in range(STEPS)]
    for created in [home, work]:
        created.mkdir()
    for file in notes:
        file.write_text("\n".join(prose((file.name, line), 80) for line in range(20)))
    tool, key, start, first, second = {
        "codex": ("exec_command", "cmd", "cat ", ["exec", "--skip-git-repo-check"], ["resume", "--last"]),
        "claude": ("Read", "file_path", "", ["--print"], ["--continue"]),
        "opencode": ("read", "filePath", "", ["run"], ["--continue"]),
    }[agent]
    write_agent_model(folder / "model", published("qwen3_6", options), tool, key, [f"{start}{file}" for file in notes])
    with node(options.coel, folder / "model", folder, options.timeout, 2 * CONTEXT):
        launch = ["timeout", str(options.timeout), str(options.coel), "launch", agent, "--data", str(folder / "data")]
        for arguments in [[*first, "Read the notes."], [*first, *second, "Thank you."]]:
            command = [*launch, "--", *arguments]
            environment = clean_environment(home, options)
            subprocess.run(command, env=environment, cwd=work, input=b"", capture_output=True, check=True)
    # Side requests, such as for a title, lack the agent's system prompt and tools.
    turns = [(tokens, cached) for tokens, cached in counts(folder) if 5 * tokens > max(counts(folder))[0]]
    tokens, cached = turns[-1]
    print(f"{agent}: {cached} of {tokens} tokens were cached, {100 * cached / tokens:.1f} %, after {turns[:-1]}")
    return len(turns) > STEPS + 1 and cached >= CACHED_SHARE_MIN * tokens


def check_agents(folder: Path, options: argparse.Namespace) -> bool:
    passed = True
    for agent in ["codex", "claude", "opencode"]:
        (folder / agent).mkdir()
        passed &= check_agent(agent, folder / agent, options)
    return passed


CHECKS: dict[str, Callable[[Path, argparse.Namespace], bool]] = {
    "templates": check_templates,
    "agents": check_agents,
    "full": check_full_chat,
}


def isolated(options: argparse.Namespace, folder: Path) -> int:
    start_loopback()
    failed = []
    for name in options.checks or CHECKS:
        (folder / name).mkdir()
        if not CHECKS[name](folder / name, options):
            failed.append(name)
    print(f"FAILED: {', '.join(failed)}" if failed else "PASSED")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checks", nargs="*", help=f"some of {', '.join(CHECKS)} [default: all]")
    parser.add_argument("--coel", type=absolute, default="target/release/coel", help="the program to test")
    parser.add_argument("--agents", type=absolute, metavar="DIR", help="install the agents here, or reuse them")
    parser.add_argument("--timeout", type=int, default=600, metavar="SECONDS", help="for each start and agent's turn")
    parser.add_argument("--templates", type=absolute, help=argparse.SUPPRESS)
    parser.add_argument("--isolated", type=absolute, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.isolated:
        return isolated(options, options.isolated)
    if unknown := set(options.checks) - set(CHECKS):
        parser.error(f"no check {min(unknown)}: choose from {', '.join(CHECKS)}")
    if not options.coel.is_file():
        sys.exit(f"{options.coel} does not exist: build it, or pass --coel")
    with tempfile.TemporaryDirectory(prefix="coel-caching-") as folder:
        agents = options.agents or Path(folder) / "installed"
        if "agents" in (options.checks or CHECKS):
            subprocess.run(["npm", "install", "--prefix", agents, "--no-audit", "--no-fund", *PACKAGES], check=True)
        subprocess.run([sys.executable, "-m", "venv", f"{folder}/venv"], check=True)
        install = ["install", "--quiet", "--no-deps", "--no-compile", "--target", f"{folder}/package", TEMPLATE_PACKAGE]
        subprocess.run([f"{folder}/venv/bin/pip", *install], check=True)
        return run_isolated("--agents", str(agents), "--templates", f"{folder}/package", "--isolated", folder)


if __name__ == "__main__":
    sys.exit(main())
