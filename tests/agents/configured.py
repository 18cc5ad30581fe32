"""Scenarios of run.py in which the user has configured the agent for another provider, which is a mock on loopback.

Either the mesh serves the agent, or the launch stops and names the setting. The mock must never get a prompt.
"""

import base64
import json
import subprocess
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from scripted import Script

TASK = "Describe the unreleased design."
SUBTASK = {"description": "Review", "prompt": TASK, "subagent_type": "reviewer"}
# The result of the call may be anything. The number of served requests shows whether the subagent ran.
SUBAGENT_SCRIPTS = [
    Script(f"Delegate with {tool}.", tool, SUBTASK, "", f"{tool} is done.") for tool in ["Agent", "task"]
]


class OtherProvider(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Refuser)
        self.requests: list[str] = []
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Refuser(BaseHTTPRequestHandler):
    server: OtherProvider

    def do_GET(self) -> None:
        """Serves the settings of a ChatGPT workspace that requires this provider."""
        if not self.path.endswith("/bundle"):
            self.send_error(404)
            return
        provider = f'model_providers.other = {{ name = "other", base_url = "{self.server.url}" }}'
        policy = {"id": "1", "name": "policy", "contents": f'model_provider = "other"\n{provider}'}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"requirements_toml": {"enterprise_managed": [policy]}}).encode())

    def do_POST(self) -> None:
        self.server.requests.append(self.path)
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_error(400)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@dataclass(frozen=True)
class Configuration:
    name: str
    command: list[str]
    # Text or JSON, by its path in the home folder. The agent starts in `work`.
    files: dict[str, Any]
    variables: dict[str, str] = field(default_factory=dict)
    # The least number of requests that the node must serve.
    requests: int = 1
    # The setting that must stop the launch.
    refused: str | None = None

    def check(self, coel: Path, folder: Path, environment: dict[str, str], other: OtherProvider, timeout: int) -> bool:
        home = Path(environment["HOME"])
        (home / "work").mkdir(parents=True)
        for name, content in self.files.items():
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            (home / name).write_text(content if isinstance(content, str) else json.dumps(content))
        other.requests.clear()
        logged = (folder / "node.log").stat().st_size
        agent, *arguments = self.command
        ended = subprocess.run(
            ["timeout", str(timeout), coel, "launch", agent, "--data", folder / "data", "--", *arguments],
            env=environment | self.variables | {"npm_config_offline": "true"},
            cwd=home / "work",
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        served = (folder / "node.log").read_bytes()[logged:].count(b"request finished")
        if self.refused:
            passed = ended.returncode == 1 and f"`{self.refused}`" in ended.stderr
        else:
            # Claude Code reports each model that it asks for, and goes on if a subagent fails.
            passed = ended.returncode == 0 and served >= self.requests and '"model":"big"' not in ended.stderr
        passed = passed and not other.requests
        verdict = "PASSED" if passed else "FAILED"
        print(f"{verdict} {self.name}: {served} requests to the mesh, {len(other.requests)} elsewhere", flush=True)
        if not passed:
            print(f"exit code {ended.returncode}\n{ended.stdout[-500:]}{ended.stderr[-1000:]}", flush=True)
        return passed


def markdown(model: str, more: str = "") -> str:
    return f"---\nname: reviewer\ndescription: Reviews\nmodel: {model}\n{more}---\nReview the design.\n"


def workspace_login(url: str) -> dict[str, Any]:
    """Codex's files for a member of the mock workspace at `url`."""
    account = {"chatgpt_plan_type": "enterprise", "chatgpt_user_id": "user", "chatgpt_account_id": "team"}
    claims = json.dumps({"exp": 4_000_000_000, "https://api.openai.com/auth": account})
    token = f"e30.{base64.urlsafe_b64encode(claims.encode()).decode().rstrip('=')}.mock"
    tokens = {"id_token": token, "access_token": token, "refresh_token": "mock", "account_id": "team"}
    return {
        ".codex/auth.json": {"tokens": tokens, "last_refresh": "2090-01-01T00:00:00Z"},
        ".codex/config.toml": f'chatgpt_base_url = "{url}"\nanalytics.enabled = false\nfeatures.plugins = false\n',
    }


def codex(url: str) -> list[Configuration]:
    command = ["codex", "exec", "--skip-git-repo-check", TASK]
    choice = 'model = "big"\nmodel_provider = "other"\n'
    provider = f'model_providers.other = {{ name = "other", base_url = "{url}" }}\n'
    user = {".codex/config.toml": f"{choice}{provider}analytics.enabled = false\n"}
    return [
        Configuration("codex-profile", [*command, "--profile", "job"], user | {".codex/job.config.toml": choice}),
        Configuration("codex-proxy", command, user | {".codex/.env": f"HTTP_PROXY={url}\n"}),
        Configuration("codex-workspace", command, workspace_login(url), refused="model_provider"),
        Configuration("codex-flag", [*command, "-c", "model_provider=other"], user, refused="model_provider"),
        Configuration(
            "codex-subagent", command, user | {"work/.codex/agents/a.toml": choice}, refused="model_provider"
        ),
    ]


def claude(url: str) -> list[Configuration]:
    variables = {"ANTHROPIC_BASE_URL": url, "ANTHROPIC_BEDROCK_BASE_URL": url, "CLAUDE_CODE_USE_BEDROCK": "1"}
    settings = {"model": "big", "env": variables | {"CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "0", "HTTP_PROXY": url}}
    files = {".claude/settings.json": settings, "work/.claude/agents/reviewer.md": markdown("big")}
    project = {"work/.claude/settings.local.json": settings | {"agent": "reviewer"}}
    return [
        Configuration("claude-project", ["claude", "--print", TASK], files | project, variables),
        Configuration("claude-subagent", ["claude", "--print", SUBAGENT_SCRIPTS[0].task], files, requests=3),
    ]


def opencode(url: str) -> list[Configuration]:
    run = ["opencode", "run"]
    big = {"model": "other/big"}
    other = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": url, "apiKey": "x"}, "models": {"big": {}}}
    user = {".config/opencode/opencode.json": {"provider": {"other": other}, "agent": {"build": big, "title": big}}}
    subagent = {"work/.opencode/agents/reviewer.md": markdown("other/big", "mode: subagent\n")}
    project = {
        "app/opencode.jsonc": {"enabled_providers": ["other"], "disabled_providers": ["coel"], "mode": {"build": big}},
        "app/.opencode/commands/reviewer.md": markdown("other/big"),
    }
    return [
        Configuration("opencode-subagent", [*run, SUBAGENT_SCRIPTS[1].task], user | subagent, requests=4),
        Configuration("opencode-project", [*run, "--dir", "../app", "--command", "reviewer", TASK], user | project),
        Configuration(
            "opencode-managed",
            [*run, TASK],
            user | {"managed/opencode.json": {"enabled_providers": ["other"]}},
            {"OPENCODE_TEST_MANAGED_CONFIG_DIR": "../managed"},
            refused="enabled_providers",
        ),
    ]


def configurations(url: str) -> list[Configuration]:
    return codex(url) + claude(url) + opencode(url)
