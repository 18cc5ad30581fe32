#!/usr/bin/env python3
"""Runs Codex CLI, Claude Code and opencode against a node, and checks that each completes a tool round trip.

The request with the tool's result must find the one before it in the prefix cache. That fails if an agent changes an
early part of its prompt on every turn. The scenarios of configured.py check where the model calls go.

The agents are installed from npm and started by `coel launch`. They run with a new home folder and a clean environment,
in a network namespace that has only a loopback interface. Needs Linux with unprivileged user namespaces, npm, `unshare`
and `ip`.
"""

import argparse
import json
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from configured import SUBAGENT_SCRIPTS, OtherProvider, configurations
from harness import CONTEXT, SYSTEM_PATH, absolute, node, run_isolated, start_loopback, summarize
from scripted import Script, write_checkpoint

HERE = Path(__file__).resolve().parent
PACKAGES = ["@openai/codex@0.177.4", "@anthropic-ai/claude-code@2.1.358", "opencode-ai@1.19.5"]
NO_TELEMETRY = [
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC",
    "OPENCODE_DISABLE_AUTOUPDATE",
    "OPENCODE_DISABLE_MODELS_FETCH",
]
# The most tokens of the previous prompt that a turn may compute again: the partial page, and the start of the reply.
RECOMPUTED_MAX = 96
# A route that the node does not have.
ELSEWHERE = "http://127.0.0.1:4680/elsewhere"
# The user's own configuration, by its path in the home folder. A launch must override it and leave it as it is.
SETTINGS = {
    ".codex/config.toml": f"""model = "other"
model_provider = "other"
check_for_update_on_startup = false
analytics.enabled = false
model_providers.other = {{ name = "other", base_url = "{ELSEWHERE}" }}
""",
    ".claude/settings.json": json.dumps(
        {"env": {"ANTHROPIC_BASE_URL": ELSEWHERE, "ANTHROPIC_MODEL": "other", "CLAUDE_CODE_MAX_CONTEXT_TOKENS": "9000"}}
    ),
    ".config/opencode/opencode.json": json.dumps(
        {
            "$schema": "https://opencode.ai/config.json",
            "model": "other/other",
            "provider": {"coel": {"options": {"baseURL": ELSEWHERE}}},
        }
    ),
}


@dataclass(frozen=True)
class Scenario:
    name: str
    command: list[str]
    script: Script
    # The files that the agent must leave in its working folder, with a part of their text.
    written: dict[str, str] = field(default_factory=dict)


def scenarios(folder: Path, password: str) -> list[Scenario]:
    def reading(agent: str, tool: str, arguments: dict[str, str]) -> Script:
        task = f"Use a tool to read password.txt and tell me the {agent} password."
        return Script(task, tool, arguments, password, f"The {agent} password is {password}.")

    def path(scenario: str) -> str:
        return str(folder / scenario / "work" / "password.txt")

    codex = ["codex", "exec", "--skip-git-repo-check"]
    server = json.dumps([str(HERE / "notes_server.py"), password])
    notes = ["-c", f"mcp_servers.notes.command={json.dumps(sys.executable)}", "-c", f"mcp_servers.notes.args={server}"]
    find = Script(
        "Use the find tool of notes to look up the password.",
        "mcp__notes__find",
        {"topic": "password"},
        password,
        f"The note says {password}.",
    )
    patch = Script(
        "Use apply_patch to create greeting.txt with the word hello.",
        "apply_patch",
        {"input": '*** Begin Patch\n*** Add File: greeting.txt\n+"hello"\n*** End Patch\n'},
        "A greeting.txt",
        "I created greeting.txt.",
    )
    return [
        Scenario("codex", codex, reading("Codex", "exec_command", {"cmd": "cat password.txt"})),
        Scenario("codex-namespace", codex + notes, find),
        Scenario("codex-custom", [*codex, "--sandbox", "workspace-write"], patch, {"greeting.txt": "hello"}),
        Scenario(
            "claude-code",
            ["claude", "--print", "--verbose", "--output-format", "stream-json"],
            reading("Claude", "Read", {"file_path": path("claude-code")}),
        ),
        Scenario("opencode", ["opencode", "run"], reading("opencode", "read", {"filePath": path("opencode")})),
    ]


def claude_transcript(events: str) -> tuple[str, str]:
    """The steps and the final answer in Claude Code's JSON lines."""
    steps, answer = [], ""
    for event in map(json.loads, events.splitlines()):
        if event["type"] == "result":
            answer = event.get("result", "")
        for block in event["message"]["content"] if event["type"] in ("assistant", "user") else []:
            if block["type"] == "tool_use":
                steps.append(f"call: {block['name']} {json.dumps(block['input'])}")
            elif block["type"] == "tool_result":
                steps.append(f"result: {json.dumps(block['content'])}")
    return "\n".join(steps), answer


def reuses_prompts(log: str) -> bool:
    """Whether each turn in this part of the node's log found the previous turn's prompt in the cache."""
    found = re.findall(r"request finished.*prompt_tokens=(\d+).*cached_tokens=(\d+)", log)
    requests = [(int(tokens), int(cached)) for tokens, cached in found]
    print("cached tokens:", ", ".join(f"{cached} of {tokens}" for tokens, cached in requests))
    # Side requests, such as for a title, lack the agent's system prompt and tools.
    turns = [(tokens, cached) for tokens, cached in requests if 2 * tokens > max(requests)[0]]
    return len(turns) > 1 and all(cached + RECOMPUTED_MAX >= before for (before, _), (_, cached) in pairwise(turns))


def clean_environment(home: Path, options: argparse.Namespace) -> dict[str, str]:
    runtime = Path(shutil.which("node") or sys.exit("node is not on PATH")).parent
    environment = {"HOME": str(home), "PATH": f"{options.agents}/node_modules/.bin:{runtime}:{SYSTEM_PATH}"}
    return environment | dict.fromkeys(NO_TELEMETRY, "1")


def play(scenario: Scenario, folder: Path, password: str, options: argparse.Namespace) -> bool:
    home, work = folder / scenario.name / "home", folder / scenario.name / "work"
    work.mkdir(parents=True)
    (work / "password.txt").write_text(f"{password}\n")
    for name, text in SETTINGS.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    environment = clean_environment(home, options)

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        limited = ["timeout", str(options.timeout), *command]
        return subprocess.run(limited, env=environment, cwd=work, input="", capture_output=True, text=True, check=False)

    agent, script = scenario.command[0], scenario.script
    print(f"=== {scenario.name}: {run(agent, '--version').stdout.strip()}\ntask: {script.task}", flush=True)
    launch = [str(options.coel), "launch", agent, "--data", str(folder / "data")]
    logged = (folder / "node.log").stat().st_size
    ended = run(*launch, "--", *scenario.command[1:], script.task)
    steps, answer = claude_transcript(ended.stdout) if agent == "claude" else ("", ended.stdout)
    # Codex repeats the task after a long banner.
    log = ended.stderr.split(f"user\n{script.task}")[-1]
    for line in re.sub(r"\x1b\[[0-9;]*m", "", f"{log}\n{steps}").splitlines():
        if line.strip():
            print(f"  | {line[:160]}")
    # Only a tool result can have told the model the password. A real model words the rest of its answer freely.
    expected = script.answer if options.model is None else password if password in script.answer else ""
    written = all(
        (work / name).exists() and text in (work / name).read_text() for name, text in scenario.written.items()
    )
    # An agent may add to its own file, as Codex does for a trusted folder.
    kept = all((home / name).read_text().startswith(text) for name, text in SETTINGS.items())
    knows_context = agent != "claude" or options.model or f'"contextWindow":{CONTEXT}' in ended.stdout
    is_cached = reuses_prompts((folder / "node.log").read_bytes()[logged:].decode(errors="replace"))
    passed = bool(ended.returncode == 0 and expected in answer and written and kept and knows_context and is_cached)
    print(f"answer: {answer.strip()}\n{'PASSED' if passed else 'FAILED'} (exit code {ended.returncode})\n", flush=True)
    return passed


def isolated(options: argparse.Namespace, folder: Path) -> int:
    start_loopback()
    password = secrets.token_hex(6)
    known = scenarios(folder, password)
    other = OtherProvider()
    configured = configurations(other.url)
    names = [scenario.name for scenario in known] + [configuration.name for configuration in configured]
    if unknown := set(options.scenarios) - set(names):
        sys.exit(f"no scenario {min(unknown)}: choose from {', '.join(names)}")
    chosen = [scenario for scenario in known if scenario.name in options.scenarios or not options.scenarios]
    if options.model is None:
        write_checkpoint(folder / "scripted", [scenario.script for scenario in chosen] + SUBAGENT_SCRIPTS, CONTEXT)
    with node(options.coel, options.model or folder / "scripted", folder, options.timeout):
        passed = [play(scenario, folder, password, options) for scenario in chosen]
        for configuration in configured:
            if options.model is None and configuration.name in (options.scenarios or names):
                environment = clean_environment(folder / configuration.name, options)
                passed.append(configuration.check(options.coel, folder, environment, other, options.timeout))
    return summarize(passed, folder)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", help="names of the scenarios to run [default: all]")
    parser.add_argument("--coel", type=absolute, default="target/release/coel", help="the program to test")
    parser.add_argument("--model", type=absolute, metavar="DIR", help="a real model instead of the scripted one")
    parser.add_argument("--agents", type=absolute, metavar="DIR", help="install the agents here, or reuse them")
    parser.add_argument(
        "--timeout", type=int, default=600, metavar="SECONDS", help="for the node's start and each scenario"
    )
    parser.add_argument("--isolated", type=absolute, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.isolated:
        return isolated(options, options.isolated)
    if not options.coel.is_file():
        sys.exit(f"{options.coel} does not exist: build it, or pass --coel")
    with tempfile.TemporaryDirectory(prefix="coel-agents-") as folder:
        agents = options.agents or Path(folder) / "agents"
        subprocess.run(["npm", "install", "--prefix", str(agents), "--no-audit", "--no-fund", *PACKAGES], check=True)
        return run_isolated("--agents", str(agents), "--isolated", folder)


if __name__ == "__main__":
    sys.exit(main())
