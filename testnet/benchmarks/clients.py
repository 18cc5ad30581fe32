#!/usr/bin/env python3
"""Measures how clients of one node get on beside one another, and prints medians in milliseconds.

    clients.py BASE_URL

- an ordinary request alone, and beside two clients that ask for 1,900 tokens and read nothing, until the node stops computing for them and
  afterwards; and how many tokens it has computed for each;
- the first token of a short request beside four answers without a limit, over beside four of 1,900 tokens;
- a token of an answer that has to match a regular expression, as any text does, over one that has not.
"""
import json
import socket
import sys
import threading
import time
import urllib.parse
from statistics import median

import harness

BASE = sys.argv[1].rstrip("/")
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
STORY = {"prompt": "The story of the", "ignore_eos": True}
# No answer may end early by these: the bundled model's special tokens.
ENDLESS = {**STORY, "logit_bias": {str(token): -100 for token in range(3)}}


def post(path, body):
    return harness.post(BASE + path, body)


def timed(action):
    since = time.perf_counter()
    action()
    return 1000 * (time.perf_counter() - since)


def repeat(measure, seconds):
    until, measured = time.time() + seconds, []
    while time.time() < until:
        measured.append(measure())
        time.sleep(0.02)
    return round(median(measured), 1)


def ask_and_never_read():
    address = urllib.parse.urlsplit(BASE)
    connection = socket.create_connection((address.hostname, address.port))
    body = json.dumps({**STORY, "max_tokens": 1900, "stream": True}).encode()
    head = f"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    connection.sendall(head.encode() + body)
    return connection


def metric(name):
    return int(harness.metrics(BASE)[name])


def beside_unread():
    before = metric("coel_tokens_total")
    unread = [ask_and_never_read() for _ in range(2)]
    at_first = []
    while metric("coel_answers_unread") < 2:
        at_first.append(ordinary())
        time.sleep(0.02)
    computed = metric("coel_tokens_total") - before - ANSWER_TOKENS * len(at_first)
    afterwards = repeat(ordinary, 1.5)
    for connection in unread:
        connection.close()
    return median(at_first), afterwards, computed // 2


def first_token():
    since = time.perf_counter()
    reply = post("/v1/chat/completions", {"messages": QUESTION, "max_tokens": 8, "stream": True})
    for line in reply:
        if line.startswith(b"data: {") and json.loads(line[6:])["choices"][0]["delta"].get("content"):
            first = 1000 * (time.perf_counter() - since)
            reply.read()
            return first


def write_on(stop, tokens_max):
    while not stop.is_set():
        with post("/v1/completions", {**STORY, "max_tokens": tokens_max, "stream": True}) as reply:
            while not stop.is_set() and reply.readline():
                pass


def ordinary():
    return timed(lambda: post("/v1/chat/completions", {"messages": QUESTION, "temperature": 0}).read())


for _ in range(20):
    ordinary()
before = metric("coel_tokens_total")
ordinary()
ANSWER_TOKENS = metric("coel_tokens_total") - before
rounds = [(repeat(ordinary, 1.5), *beside_unread()) for _ in range(9)]
alone, at_first, afterwards, computed = (median(each) for each in zip(*rounds))
ratios = [median(each) for each in zip(*((first / alone, then / alone) for alone, first, then, _ in rounds))]
print(f"an ordinary request: alone {alone:.1f}, beside two that do not read {at_first:.1f} at first ({ratios[0]:.2f}x), {afterwards:.1f} afterwards ({ratios[1]:.2f}x)")
print(f"tokens computed for each that does not read: {computed}")

def first_token_beside_four(tokens_max):
    stop = threading.Event()
    writers = [threading.Thread(target=write_on, args=[stop, tokens_max]) for _ in range(4)]
    for writer in writers:
        writer.start()
    time.sleep(1)
    first = repeat(first_token, 8)
    stop.set()
    for writer in writers:
        writer.join()
    return first


pairs = [(first_token_beside_four(1900), first_token_beside_four(-1)) for _ in range(3)]
bounded, unbounded = (median(each) for each in zip(*pairs))
ratio = median(without / with_limit for with_limit, without in pairs)
print(f"the first token of a short request: beside four bounded requests {bounded}, beside four without a limit {unbounded}, ratio {ratio:.2f}")

free, held = [], []
for _ in range(7):
    for form, measured in (({}, free), ({"guided_regex": "(?s:.*)"}, held)):
        body = {**ENDLESS, **form, "max_tokens": 1000, "temperature": 0}
        measured.append(timed(lambda: post("/v1/completions", body).read()) / 1000)
ratio = median(with_form / without for without, with_form in zip(free, held))
print(f"per token: {median(free):.3f}, with structured output {median(held):.3f}, ratio {ratio:.3f}")
