"""Records how transformers renders chat templates, for the tests in model/src/text/chat/reference_tests.rs.

Needs `pip install transformers jinja2`. Without arguments, it rewrites the reference for the minimal templates below:

    python model/scripts/chat_templates.py

To compare a folder of published templates, such as models/templates in llama.cpp:

    python model/scripts/chat_templates.py --templates FOLDER --out /tmp/reference.json
    COEL_TEMPLATE_REFERENCE=/tmp/reference.json \
        cargo test --release -p coel-model --lib published_templates -- --ignored --nocapture
"""

import argparse
import json
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

from transformers import PreTrainedTokenizerFast

Json = dict[str, Any]

MODEL = Path(__file__).resolve().parents[1]
NOW = datetime.fromisoformat("2025-03-07T09:05:02.000123")


def message(role: str, content: str, **fields: object) -> Json:
    return {"role": role, "content": content, **fields}


def tool(name: str, description: str, properties: Json, required: list[str]) -> Json:
    parameters = {"type": "object", "properties": properties, "required": required}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


def call(call_id: str, name: str, arguments: Json) -> Json:
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


WEATHER = tool("get_weather", "Get the weather.", {"city": {"type": "string", "description": "The city."}}, ["city"])
SEARCH = tool(
    "search",
    'Search <all> files & don\'t "guess".\nRésumé 😀',
    {
        "text": {"type": "string", "description": "What to find.", "default": "it's"},
        "Mode": {"type": "string", "description": "How.", "enum": ["fast", "exact"]},
        "tags": {"type": "array", "description": "Tags.", "items": {"type": "string"}},
        "extra": {"type": "array", "description": "Anything."},
        "tolerance": {"type": "number", "description": "Error.", "default": 1e-05, "minimum": 0},
        "deep": {"type": "boolean", "description": "Recurse.", "default": False},
        "range": {"type": "object", "description": "Lines.", "properties": {"end": {"type": "integer"}}},
    },
    ["text"],
)
UNIONS = tool(
    "note",
    "Take a note.",
    {"body": {"anyOf": [{"type": "string"}, {"type": "null"}], "default": None}, "id": {"type": ["integer", "null"]}},
    [],
)
CLOCK = tool("clock", "The time.", {}, [])
SEARCHED = {"text": "é 'a' \"b\"\n<c>", "tags": ["x", "y"], "tolerance": 1e-05, "deep": True, "range": {"end": None}}

SYSTEM = message("system", "Be brief.")
QUESTION = message("user", "What is the weather in Boston?")
CALL = call("call00001", "get_weather", {"city": "Boston"})
RESULT = message("tool", '{"celsius": 21}', name="get_weather", tool_call_id="call00001")
ROUND = [QUESTION, message("assistant", "", tool_calls=[CALL]), RESULT]
PARALLEL = [
    SYSTEM,
    QUESTION,
    message("assistant", "Let me look.", tool_calls=[CALL, call("call00002", "search", SEARCHED)]),
    RESULT,
    message("tool", "Nothing found.", tool_call_id="call00002"),
]
THANKS = message("user", "Thanks. And tomorrow?")

CHATS: dict[str, Json] = {
    "plain": {"messages": [QUESTION]},
    "system": {"messages": [SYSTEM, QUESTION]},
    "turns": {"messages": [SYSTEM, QUESTION, message("assistant", "Sunny."), THANKS]},
    "text": {
        "messages": [
            message("user", "> a & 'b' \"é\" 😀\r\n\t1 <"),
            message("assistant", " \n1 "),
            message("user", "1"),
        ]
    },
    "tools": {"messages": [QUESTION], "tools": [WEATHER]},
    "schemas": {"messages": [SYSTEM, QUESTION], "tools": [WEATHER, SEARCH, CLOCK]},
    "unions": {"messages": [QUESTION], "tools": [UNIONS]},
    "result": {"messages": ROUND, "tools": [WEATHER]},
    "parallel": {"messages": PARALLEL, "tools": [WEATHER, SEARCH]},
    "after_tools": {"messages": [*ROUND, message("assistant", "21 degrees."), THANKS], "tools": [WEATHER]},
    "reasoning": {
        "messages": [QUESTION, message("assistant", "Sunny.", reasoning_content="Hm."), THANKS],
        "enable_thinking": True,
        "reasoning_effort": "low",
    },
    "reasoned_call": {
        "messages": [QUESTION, message("assistant", "", reasoning_content="Ask.", tool_calls=[CALL]), RESULT],
        "tools": [WEATHER],
    },
    "no_thinking": {
        "messages": [QUESTION, message("assistant", "<think>\nHm.\n</think>\n\nSunny."), THANKS],
        "enable_thinking": False,
    },
    "documents": {"messages": [QUESTION], "documents": [{"title": "Boston", "text": "It is sunny."}]},
}

# The one chat of the minimal templates.
VALUES: Json = {
    "messages": [QUESTION, message("assistant", "Sunny.", reasoning_content="Hm.")],
    "documents": [{"text": "Facts."}],
    "eos_token": "<replaced>",
    "d": {"b": [1, 2.5, None, True], "A": {}, "é": "it's", "items": []},
    "rows": [{"n": "b", "v": 2}, {"n": "A", "v": 3}, {"n": "a", "v": 1}],
    "small": 1e-05,
}


def each(expression: str, values: str) -> str:
    """A template that prints `expression` for each `x` of `values`."""
    return f"{{% for x in [{values}] %}}{{{{ {expression} }}}};{{% endfor %}}"


def show(*expressions: str) -> str:
    return ";".join(f"{{{{ {expression} }}}}" for expression in expressions)


KINDS = "none, missing, true, 1, 1.5, 'a', 'A', [], (1,), d, rows[1:], rows | select, d.items"
TESTS = "iterable sequence mapping number integer float boolean string callable none true false"

MINIMAL: dict[str, str] = {
    "variables": show("tools", "documents", "bos_token", "eos_token", "pad_token is defined", "messages[1]"),
    "date": each("strftime_now(x)", "'%B %d, %Y', '%-d %b %y', '%H:%M:%S.%f%z', '%A %^a %j %I%p', '%c|%x', '%Q 5%% %'"),
    "tojson": show(
        "d | tojson",
        "d | tojson(indent=2)",
        "d | tojson(indent=0, sort_keys=true)",
        "d | tojson(indent='\\t', separators=(';', '='))",
        "d | tojson(separators=[',', ':'])",
        "'é😀\\x7f<\\n' | tojson(true)",
        "{1: small, none: 1e16, true: (1, 2)} | tojson(ensure_ascii=false)",
    ),
    "str": show(
        "d", "small", "1e16", "100.0", "(1,)", "[missing]", "missing", "['\\'\"', '\\x00\\xa0\\u200be\\u0301']"
    ),
    "concatenation": show("'' ~ small ~ d ~ none ~ missing", "2 * 3 ~ 4 * 5", "-1 ~ -small", "[small] | join ~ 1e-7"),
    "percent": show("'%s=%03d' % ('a', 7)", "'%s' % rows[0].n | upper", "'%(n)s' % rows[0]", "-7 % 3", "2 * 5 % 3"),
    "format": show("'%s %.2f' | format([1, 'a'], 1)", "'{} {n:>3} {}'.format(none, [true], n='x')"),
    "literals": show("'\\/ \\d \\U0001F600 \\v' 'b'", "'{% generation %} }} ~ %'", "{'a': {'b': 1}}['a']"),
    "line_ends": "a\r\n{% if true %}\r\n  b\r{% endif %}\n{{ 'c\r\nd' }}\n",
    "raw": "{% raw %}{{ a ~ b }}{% generation %}{% endraw %}{# it's {{ #}{{ small ~ '' }}",
    "generation": "{% generation %}\n{% set x = 1 %}{{ x }}\n{%- endgeneration %}\n{{ x }}",
    **{f"is_{test}": each(f"x is {test}", KINDS) for test in TESTS.split()},
    "is_case": each("[x is lower, x is upper]", "'a1', 'A1', '1', 'aA'"),
    "macros": "{% macro f(a, b=2) %}{{ a }}{{ b }}{% endmacro %}{{ f(b=1, a=0) }}{{ f is callable }}{{ f is mapping }}",
    "undefined": show("missing | length", "'a' in missing", "missing | list", "missing | items | list", "none.a"),
    "dict_methods": show(
        "d.items is callable", "d['items']", "d.get('x')", "d.get('x', 1)", "d.copy().keys() | list", "d.pop"
    ),
    "list_methods": show("[1, 2, 1].index(2)", "[1, 2, 1][1:].count(1)", "rows.copy() | length"),
    "generators": "{% set g = rows | map(attribute='v') %}{{ g | first }}{{ g | list }}{{ g | list }}"
    "{{ 'true' if rows | selectattr('x') }}{{ none | select | list }}"
    "{% for r in rows | rejectattr('v', 'eq', 3) %}{{ loop.last }}{% endfor %}",
    "ordering": show(
        "rows | sort(true, false, 'n')",
        "d | dictsort(true) | first",
        "rows | unique(false, 'n') | list",
        "rows | max(false, 'v')",
        "rows | batch(linecount=2, fill_with=0) | list",
        "rows | slice(slices=2) | list",
        "rows | join('-', 'n')",
    ),
    "conversions": each("[x | int, x | int(7), x | float(default=none)]", "' 12 ', '1.9', 'x', none, [], true"),
    "default": show("none | default(1)", "'' | default(1, boolean=true)", "missing | d(default_value=none)"),
    "text_filters": show(
        "'a\\n\\nb\\n' | indent(2)",
        "'a\\n\\nb' | indent('> ', true, blank=true)",
        "'\\x1c a ' | trim",
        "none | trim",
        "'ab' | center(5)",
        "'one two three four' | truncate(12, leeway=0)",
        "'a-b c_d' | wordcount",
        "'<a href=\"/\">\\'' | e",
        "'a b/é' | urlencode",
        "{'q': 'a b/'} | urlencode",
        "'<b>x</b>' | striptags",
        "rows[0] | pprint",
        "[1, 'a'] | safe",
    ),
    "split": show(
        "' a  b c '.split()",
        "' a  b c '.split(none, 1)",
        "' a  b c '.rsplit(maxsplit=1)",
        "'a,b,c'.rsplit(',', 1)",
        "'a\\r\\nb\\rc\\n'.splitlines(true)",
        "'a=b=c'.partition('=')",
        "'abc'.rpartition('=')",
    ),
    "search": show(
        "'éabab'.find('b', 3)",
        "'éabab'.rindex('a', 0, -2)",
        "'éabab'.count('ab', -2)",
        "'abc'.startswith(('x', 'b'), 1)",
        "'abc'.removeprefix('a').removesuffix('x')",
    ),
    "case_and_padding": show(
        '"it\'s a_b".title()',
        "'aB'.swapcase()",
        "'-1'.zfill(4)",
        "'a'.ljust(3, '.') + 'a'.rjust(2) + 'a'.center(4, '*')",
        "['a_1'.isidentifier(), '1'.isdecimal(), 'A b'.istitle()]",
    ),
    "globals": "{% set c = cycler('a', 'b') %}{% set j = joiner() %}{% set ns = namespace(dict(n=1), m=2) %}"
    "{% for i in range(3) %}{{ j() }}{{ c.next() }}{% if i %}{% break %}{% endif %}{% endfor %}{{ ns.n + ns.m }}",
    "dict": show("dict(rows[0].items(), z=1)", "dict(rows[0], n=0)", "dict.fromkeys(['a', 'b', 'a'])"),
    "subscripts": show("rows[0]['items'] is defined", "rows[0]['keys']() | list", "none['get'] is defined"),
    "map": show(
        "rows | map('tojson', indent=1) | first",
        "[d] | map(attribute='items') | list",
        "[d] | map(attribute='b.1') | list",
        "rows | map(attribute='x.y', default=0) | list",
        "[small] | map('replace', 'e', 0) | list",
    ),
    "loops": "{% for c in 'ab': %}{{ loop.last }}{% else: %}{% endfor %}{% for a in 1, 2 if a > 1 %}{{ a }}{% endfor %}",
    "fields": show("'{n}'.format(**rows[0])", "'{0[n]}'.format(rows[0])"),
    "markup": show("'<' + '\"' | safe + '>'", "'<' ~ '\"' | safe ~ '>'", "1 + 2 * 3 - 1 + 4", "[1] + [2]"),
}


def record(templates: dict[str, str], chats: dict[str, Json], must_render: bool) -> Json:
    """The reference: each template with transformers' text for each chat that it renders."""
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_file=str(MODEL / "fixture/tokenizer.json"), bos_token="<s>", eos_token="</s>"
    )
    cases = []
    for name, source in templates.items():
        expected = {}
        for kind, chat in chats.items():
            options = {key: value for key, value in chat.items() if key != "messages"}
            try:
                expected[kind] = tokenizer.apply_chat_template(
                    chat["messages"], chat_template=source, add_generation_prompt=True, tokenize=False, **options
                )
            except Exception:  # A template can raise any of Python's errors.
                if must_render:
                    raise
        cases.append({"name": name, "source": source, "expected": expected})
    rendered = sum(len(case["expected"]) for case in cases)
    print(f"transformers renders {rendered} of {len(templates) * len(chats)} chats over {len(templates)} templates")
    return {"chats": chats, "templates": cases}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--templates", type=Path, help="a folder of *.jinja files")
    parser.add_argument("--out", type=Path, help="where to write the reference")
    args = parser.parse_args()
    if args.templates and not args.out:
        parser.error("--templates needs --out")
    with patch("transformers.utils.chat_template_utils.datetime") as clock:
        clock.now.return_value = NOW
        if args.templates:
            paths = sorted(args.templates.glob("*.jinja"))
            reference = record({path.stem: path.read_text(encoding="utf-8") for path in paths}, CHATS, False)
        else:
            reference = record(MINIMAL, {"values": VALUES}, True)
    out = args.out or MODEL / "src/text/chat/reference.json"
    out.write_text(json.dumps(reference, ensure_ascii=False, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
