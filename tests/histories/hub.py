"""A Hugging Face Hub on loopback, with private repositories and histories that can be squashed."""

import contextlib
import hashlib
import json
import re
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

from checkpoints import Version, files_of

TOKEN = "made-up-token"
LISTING = re.compile(r"/api/models/(?P<name>[^/]+/[^/]+)(/revision/(?P<revision>[^/]+))?")
DOWNLOAD = re.compile(r"/(?P<name>[^/]+/[^/]+)/resolve/(?P<revision>[^/]+)/(?P<file>.+)")


@dataclass
class Repository:
    name: str
    is_private: bool
    head: str = ""
    commits: dict[str, Version] = field(default_factory=dict)

    @property
    def version(self) -> Version:
        return self.commits[self.head]

    def commit(self, version: Version) -> None:
        head = hashlib.sha1(f"{self.name} {self.head} {version}".encode()).hexdigest()
        self.commits[head] = version
        self.head = head

    def squash(self) -> None:
        self.commit(self.version)
        self.commits = {self.head: self.version}


class Hub(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.repositories: dict[str, Repository] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Hub

    def handle(self) -> None:
        # Nodes are killed with their connections open.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        status, headers, body = self.reply()
        self.send_response(status)
        for key, value in headers.items():
            self.send_header(key, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET

    def reply(self) -> tuple[int, dict[str, str], bytes]:
        path = unquote(urlsplit(self.path).path)
        asked = LISTING.fullmatch(path) or DOWNLOAD.fullmatch(path)
        if not asked or not (repository := self.server.repositories.get(asked["name"])):
            return 404, {}, b""
        if repository.is_private and self.headers["Authorization"] != f"Bearer {TOKEN}":
            return 401, {}, b""
        commit = repository.head if asked["revision"] in (None, "main") else asked["revision"]
        if not (version := repository.commits.get(commit)):
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        files = files_of(version)
        if asked.re is LISTING:
            siblings = [
                {"rfilename": name, "size": len(data), "lfs": {"sha256": hashlib.sha256(data).hexdigest()}}
                for name, data in files.items()
            ]
            return 200, {}, json.dumps({"sha": commit, "siblings": siblings}).encode()
        if not (data := files.get(asked["file"])):
            return 404, {"X-Error-Code": "EntryNotFound"}, b""
        if not (span := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers["Range"] or "")):
            return 200, {}, data
        first = int(span[1])
        part = data[first : int(span[2] or len(data)) + 1]
        return 206, {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(data)}"}, part

    def log_message(self, *_: object) -> None:
        pass
