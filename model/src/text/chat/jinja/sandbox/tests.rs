//! Tests each limit with a template that exceeds it, and fuzzes the sandbox with generated templates.

use std::time::Duration;

use minijinja::{Value, context};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::Limits;
use super::syntax::{BRANCHES_MAX, CHAIN_TOKENS_MAX, TOKENS_MAX};
use crate::text::chat::jinja::{Program, from_json};

/// So that a template reaches them soon. The time is never the first to run out.
const SMALL: Limits = Limits { fuel: 200_000, value_bytes: 1 << 16, cpu_time: Duration::from_secs(60) };

fn variables(count: usize) -> Value {
    let roles = ["user", "assistant"];
    let message = |index: usize| json!({"role": roles[index % 2], "content": format!("Text {index:0200}")});
    context! { messages => from_json(&(0..count).map(message).collect()) }
}

fn render_within(source: &str, variables: Value, limits: Limits) -> Result<String, String> {
    let program = Program::compile(source).map_err(|error| error.to_string())?;
    program.render_within(variables, Default::default(), limits).map_err(|error| error.to_string())
}

fn render(source: &str) -> Result<String, String> {
    render_within(source, variables(2), SMALL)
}

/// A template that starts with `ns.x = []`, repeats `step` and then runs `end`.
fn repeating(step: &str, times: usize, end: &str) -> String {
    format!("{{% set ns = namespace(x=[]) %}}{{% for i in range({times}) %}}{step}{{% endfor %}}{end}")
}

#[track_caller]
fn check_refused(source: &str, cause: &str) {
    let outcome = render(source);
    assert!(outcome.as_ref().is_err_and(|error| error.contains(cause)), "{source:.200} gives {outcome:.200?}");
}

#[test]
fn long_chains_render_up_to_their_limit_and_are_refused_beyond_it() {
    let branches = |count| format!("{{% if false %}}{}{{% else %}}end{{% endif %}}", "{% elif false %}".repeat(count));
    assert_eq!(render(&branches(BRANCHES_MAX).repeat(2)).unwrap(), "endend");
    check_refused(&branches(BRANCHES_MAX + 1), "more than 512 `elif` branches in a row");
    for link in [" + 1", " ~ 1", " or 1", " - 1", "|int", " if 1 else 1", ".a", " is none"] {
        check_refused(&format!("{{{{ x{} }}}}", link.repeat(CHAIN_TOKENS_MAX)), "tokens in one expression");
    }
    assert_eq!(render(&format!("{{{{ {{{}}}|length }}}}", "'a': [1], ".repeat(CHAIN_TOKENS_MAX))).unwrap(), "1");
    let links = CHAIN_TOKENS_MAX / 2 - 2;
    let deepest = format!("{{% elif false %}}{{% else %}}{{{{ 0{} }}}}", " + 1".repeat(links));
    let deepest = branches(BRANCHES_MAX - 1).replace("{% else %}", &deepest);
    assert_eq!(render(&deepest).unwrap(), format!("{links}end"));
    for (open, close) in [("not ", ""), ("-", ""), ("(", ")"), ("[", "]")] {
        check_refused(&format!("{{{{ {}1{} }}}}", open.repeat(1000), close.repeat(1000)), "recursion limits");
    }
    check_refused(&"{{ 1 }}".repeat(TOKENS_MAX / 2), "more than 262144 tokens");
}

#[test]
fn recursion_ends_with_an_error() {
    for source in [
        "{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}",
        "{% block a %}{{ self.a() }}{% endblock %}",
        "{% for x in [1] recursive %}{{ loop([1]) }}{% endfor %}",
    ] {
        check_refused(source, "recursion limit");
    }
    check_refused("{% include 'chat_template' %}", "cannot load templates");
}

#[test]
fn no_value_is_nested_beyond_the_limit() {
    for value in [
        "[ns.x]",
        "(ns.x,)",
        "{'a': ns.x}",
        "dict(a=ns.x)",
        "ns.x|batch(1, ns.x)|list + [[]]|batch(2, ns.x)|list",
        "{'a': ns.x}['items']",
    ] {
        let source = repeating(&format!("{{% set ns.x = {value} %}}"), 1000, "");
        let error = render(&source).unwrap_err();
        assert!(error.contains("nested too deeply") || error.contains("one value"), "{value}: {error}");
    }
    for step in [
        "{% for y in [ns.x] %}{% set ns.x = loop %}{% endfor %}",
        "{% set ns.x = cycler(ns.x) %}",
        "{% set ns.x = joiner(ns.x) %}",
        "{{ loop.changed(loop) }}",
    ] {
        check_refused(&repeating(step, 1000, ""), "cannot be part of another value");
    }
}

#[test]
fn lazy_results_do_not_form_chains() {
    for value in ["ns.x[:]", "ns.x|reverse", "ns.x * 1", "ns.x|chain([])", "(ns.x|select) + []"] {
        let source = repeating(&format!("{{% set ns.x = {value} %}}"), 2000, "{{ ns.x }}");
        assert_eq!(render(&source).unwrap(), "[]", "{value}");
    }
}

#[test]
fn namespaces_may_form_cycles_and_are_freed() {
    let held = std::sync::Arc::<str>::from("a string that is too long to be stored inline");
    let source = "{% set ns = namespace(text=text) %}{% set ns.all = [ns] %}{{ ns == ns.all[0] }} {{ {ns: 1}[ns] }}";
    assert_eq!(render_within(source, context! { text => Value::from(held.clone()) }, SMALL).unwrap(), "True 1");
    assert_eq!(std::sync::Arc::strong_count(&held), 1);
    check_refused("{% set ns = namespace() %}{% set ns.a = ns %}{{ ns }}", "nested too deeply");
}

#[test]
fn no_operation_builds_or_visits_a_huge_value() {
    for expression in [
        "'x' * 10 ** 7",
        "[1] * 10 ** 7",
        "range(100000)",
        "'x'.ljust(10 ** 6)",
        "'%9999999d' % 1",
        "'%0 9999999d' % 1",
        "'{:>9999999}'.format(1)",
        "('{0}' * 100).format(text)",
        "text.join(['a'] * 100)",
        "text|list",
        "text.split('x')",
        "[1]|batch(10 ** 6, 0)",
        "[1]|slice(10 ** 6)",
        "(['a'] * 100)|map('center', 9999)",
        "([[1] * 100] * 100)|map('list')",
        "wide == wide[:]",
        "wide|upper",
        "wide|sort",
        "wide ~ ''",
        "wide in ''",
        "wide is eq(wide)",
        "{wide: 1}",
        "{}[wide]",
        "{}.get(wide)",
        "wide.count(1)",
    ] {
        let values = "{% set text = 'x' * 9999 %}{% set wide = [[text] * 3] * 1000 %}";
        check_refused(&format!("{values}{{% set result = {expression} %}}"), "one value would take more than");
    }
    check_refused(&repeating("{% set ns.x = ns.x + ns.x + [1] %}", 100, ""), "one value");
    check_refused(&repeating("{% set ns.x = [ns.x, ns.x] %}", 100, ""), "one value");
    check_refused("{{ range(*range(2000)) }}", "more than 1024 arguments");
}

#[test]
fn only_live_values_count_as_memory() {
    let kept = "{% set ns.x = namespace(next=ns.x, text='x' * 9999 ~ i) %}";
    check_refused(&repeating(kept, 300, ""), "its values would take more than");
    assert_eq!(render(&repeating(&kept.replace("next=ns.x, ", ""), 300, "end")).unwrap(), "end");
    check_refused(&repeating("{{ 'x' * 9999 }}", 300, ""), "its output would take more than");
}

#[test]
fn copying_costs_fuel() {
    let limits = Limits { value_bytes: 8 << 20, ..SMALL };
    for source in [
        repeating("{% set ns.x = ns.x + [i] %}", 100_000, ""),
        repeating("{% set _ = ns.x.append(i) %}", 100_000, ""),
        "{{ ([[1]] * 50000)|sum(start=[]) }}".into(),
        "{{ ('x' * 999999).strip('y' * 99999 ~ 'x') }}".into(),
    ] {
        let error = render_within(&source, variables(1), limits).unwrap_err();
        assert!(error.contains("fuel"), "{source}: {error}");
    }
}

#[test]
fn a_template_stops_when_its_time_is_used_up() {
    let limits = Limits { cpu_time: Duration::ZERO, ..SMALL };
    for source in ["{% for m in messages %}{% endfor %}", "{% macro f() %}{% endmacro %}{{ f() }}"] {
        assert!(render_within(source, variables(1), limits).unwrap_err().contains("time limit"), "{source}");
    }
}

#[test]
fn usual_idioms_fit_the_limits_of_a_long_chat() {
    let source = "{% set ns = namespace(out='', seen=[]) %}{% for m in messages %}\
        {% set ns.out = ns.out + m.role + ': ' + m.content + '\n' %}{% set ns.seen = ns.seen + [m] %}\
        {% if loop.index < messages|length and messages[loop.index].role == m.role %}again{% endif %}\
        {% endfor %}{{ ns.out.count('\n') }} {{ ns.seen|selectattr('role', 'eq', 'user')|list|length }}";
    let variables = variables(1500);
    assert_eq!(render_within(source, variables.clone(), Limits::of(&variables)).unwrap(), "1500 750");
}

#[test]
fn every_statement_keeps_its_meaning_and_its_line() {
    for (source, expected) in [
        (
            "{% set ns = namespace() %}{% set ns.a, (b, ns.c) = 1, (2, 3) %}{{ ns }}{{ b }}",
            "<Namespace {'a': 1, 'c': 3}>2",
        ),
        ("{% set ns = namespace() %}{% set ns.a | upper | trim %} a {% endset %}{{ ns.a }}", "A"),
        ("{% macro f(a, b=2) %}{{ caller(a + b) }}{% endmacro %}{% call(c) f(1) %}{{ c }}{% endcall %}", "3"),
        ("{% with a = 1, (b, c) = (2, 3) %}{{ a < b < c }}{% endwith %}{% do range(1) %}", "True"),
        ("{% for a in [1, 2] if a > 2 %}{% else %}none{% endfor %}{% filter upper %}a{% endfilter %}", "noneA"),
        (
            "{{ -2 ** 2 }} {{ 7 - 2 - 1 }} {{ 7 - (2 - 1) }} {{ 1.5 * 2 }} {{ 1e999 }} {{ 7 // 2 * 2 }}",
            "4 4 6 3.0 inf 6",
        ),
        ("{% raw %}{{ \"\\ %}{% endraw %}{{ 'a' if 0 else 'b' if 0 else 'c' }}{{ 'd' if 0 }}", "{{ \"\\ %}c"),
        ("{% for a in 'ab' %}{% set outer = loop %}{{ outer.index }}{{ loop.changed(a) }}{% endfor %}", "1True2True"),
    ] {
        assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
    }
    check_refused("a\n{# b\n#}{% if true %}\n{{ 'c' +\n 1 }}{% endif %}", "(in chat_template:");
    check_refused("a\n{# b\n#}{% if true %}\n{{ missing() }}{% endif %}", "(in chat_template:4)");
}

const ATOMS: [&str; 16] = [
    "ns.x", "ns.x", "ns.x", "ns.y", "ns.y", "ns", "loop", "messages", "i", "0", "2", "999", "10 ** 9", "'a'", "'%s{}'",
    "[]",
];
/// Each `@` stands for an expression.
const FORMS: [&str; 44] = [
    "[@]",
    "[@, @]",
    "(@, @)",
    "{'a': @}",
    "{@: @}",
    "(@ + @)",
    "(@ * @)",
    "(@ ~ @)",
    "(@ % @)",
    "(@ == @)",
    "(@ < @)",
    "(@ in @)",
    "(@ is eq(@))",
    "(@)[@]",
    "(@)[1:]",
    "(@)[::-1]",
    "(@)['items']",
    "(@).values()",
    "(@).format(@)",
    "(@).join(@)",
    "(@).replace('a', @)",
    "(@).a",
    "(@)(@)",
    "f(@)",
    "dict(a=@)",
    "dict.fromkeys(@, @)",
    "namespace(a=@)",
    "cycler(@)",
    "range(@)",
    "loop.changed(@)",
    "(@|list)",
    "(@|reverse)",
    "(@|items)",
    "(@|tojson)",
    "(@|upper)",
    "(@|sort)",
    "(@|unique)",
    "(@|batch(2, @))",
    "(@|map('list'))",
    "(@|select('in', @))",
    "(@|chain(@))",
    "(@|zip(@))",
    "(@|groupby(0))",
    "(@|sum(start=@))",
];

fn random_expression(rng: &mut StdRng, depth: usize) -> String {
    if depth == 0 || rng.random_ratio(1, 4) {
        return (*ATOMS.choose(rng).unwrap()).into();
    }
    let mut parts = FORMS.choose(rng).unwrap().split('@');
    let mut expression = parts.next().unwrap().to_owned();
    for part in parts {
        expression += &random_expression(rng, depth - 1);
        expression += part;
    }
    expression
}

/// Feeds values back into random expressions, which is how they become deep or large. A stack overflow or a failed
/// allocation would end the test's process. `COEL_FUZZ_RUNS` and `COEL_SEED` select other templates.
#[test]
fn generated_templates_end_within_their_fuel_and_memory() {
    let setting = |name| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let first_seed = setting("COEL_SEED").unwrap_or(0);
    // A template takes much longer than a run of a decoder.
    let runs = setting("COEL_FUZZ_RUNS").unwrap_or(4000) / 40;
    let limits = Limits { fuel: 20_000, ..SMALL };
    let mut limited = 0;
    for seed in first_seed..first_seed + runs {
        let mut rng = StdRng::seed_from_u64(seed);
        let x = random_expression(&mut rng, 2);
        let y = random_expression(&mut rng, 1);
        let source = format!(
            "{{% macro f(a) %}}{{{{ a }}}}{{% endmacro %}}{{% set ns = namespace(x=['a'], y='ab') %}}\
             {{% for i in range(2000) %}}{{% set ns.x = {x} %}}{{% set ns.y = {y} %}}{{% endfor %}}"
        );
        let Err(error) = render_within(&source, variables(2), limits) else { continue };
        let is_unexpected =
            ["engine has failed", "time limit", "syntax error"].iter().any(|cause| error.contains(cause));
        assert!(!is_unexpected, "seed {seed}: {source} gives {error}");
        limited += usize::from(error.contains("limit"));
    }
    assert!(limited > 0, "no template has reached a limit");
}
