//! Tests the bundled model's template against its expected output, and the idioms and errors of other templates.

use std::assert_matches;

use serde_json::json;

use super::*;

fn fixture_file(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/fixture/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn template(jinja: &str) -> ChatTemplate {
    ChatTemplate::from_files(Some(jinja.as_bytes()), None).unwrap()
}

fn configured(config: serde_json::Value) -> Result<ChatTemplate, ChatError> {
    ChatTemplate::from_files(None, Some(config.to_string().as_bytes()))
}

fn said(messages: &[Message]) -> Conversation {
    messages.to_vec().into()
}

#[track_caller]
fn check(jinja: &str, messages: &[Message], expected: &str) {
    assert_eq!(template(jinja).render(&said(messages), true).unwrap(), expected);
}

fn refused(template: &ChatTemplate) -> String {
    template.render(&said(&[Message::user("Hi")]), true).unwrap_err().to_string()
}

#[test]
fn the_fixtures_template_is_chatml() {
    let jinja = fixture_file("chat_template.jinja");
    let config = fixture_file("tokenizer_config.json");
    let template = ChatTemplate::from_files(Some(&jinja), Some(&config)).unwrap();
    let mut messages = vec![Message::user("What is the capital of France?")];
    assert_eq!(
        template.render(&said(&messages), true).unwrap(),
        "<|im_start|>user\nWhat is the capital of France?<|im_end|>\n<|im_start|>assistant\n"
    );
    messages.insert(0, Message::new("system", " Be brief. "));
    messages.push(Message::new("assistant", "Paris & <more> 'text'\n"));
    assert_eq!(
        template.render(&said(&messages), false).unwrap(),
        "<|im_start|>system\n Be brief. <|im_end|>\n\
         <|im_start|>user\nWhat is the capital of France?<|im_end|>\n\
         <|im_start|>assistant\nParis & <more> 'text'\n<|im_end|>\n"
    );
}

#[test]
fn the_template_may_be_in_the_tokenizer_config() {
    let one = configured(json!({"chat_template": "{{ bos_token }}[{{ messages[0].content }}]{{ eos_token }}",
        "bos_token": {"content": "<s>", "lstrip": false}, "eos_token": "</s>"}));
    assert_eq!(one.unwrap().render(&said(&[Message::user("Hi")]), true).unwrap(), "<s>[Hi]</s>");

    let named = |names: &[&str]| {
        let list: Vec<_> = names.iter().map(|name| json!({"name": name, "template": name})).collect();
        configured(json!({"chat_template": list}))
    };
    let rendered = |template: ChatTemplate| template.render(&said(&[Message::user("Hi")]), true).unwrap();
    assert_eq!(rendered(named(&["tool_use", "default"]).unwrap()), "default");
    assert_eq!(rendered(named(&["chat"]).unwrap()), "chat");
    let error = named(&["rag", "tool_use"]).err().unwrap();
    assert!(error.to_string().contains("rag, tool_use"), "{error}");
}

#[test]
fn a_jinja_file_overrides_the_tokenizer_config() {
    let config = json!({"chat_template": "old", "bos_token": "<s>"}).to_string();
    let template = ChatTemplate::from_files(Some(b"new{{ bos_token }}"), Some(config.as_bytes())).unwrap();
    assert_eq!(template.render(&said(&[Message::user("Hi")]), true).unwrap(), "new<s>");
}

#[test]
fn blocks_are_trimmed_as_transformers_trims_them() {
    let jinja = "{% for message in messages %}\n    {% if loop.first %}\n<{{ message.role }}>\n    {% endif %}\n\
                 {{ message.content }}\n{% endfor %}\n{% if add_generation_prompt %}\n=\n{% endif %}\n";
    check(jinja, &[Message::user("a"), Message::user("b")], "<user>\na\nb\n=\n");
}

#[test]
fn python_idioms_of_real_templates_work() {
    // The constructs that the templates of Mixtral, Qwen and OLMoE use.
    let jinja = "{%- if messages[0]['role'] == 'system' %}{% set system = messages[0].content.strip() %}\
        {% set rest = messages[1:] %}{% else %}{% set rest = messages %}{% endif -%}\
        {%- set ns = namespace(count=0) -%}\
        {%- for m in rest %}{% if (m['role'] == 'user') != (loop.index0 % 2 == 0) %}\
        {{ raise_exception('roles must alternate') }}{% endif %}\
        {%- set ns.count = ns.count + 1 %}{{ '[' ~ m.get('role').upper() ~ ':' + m.content.split('|')[-1]\
        + ']' }}{% endfor -%}\
        {{ ns.count }}{% if system is defined %}{{ system }}{% endif %}{% if tools is none %}!{% endif %}\
        {%- if strftime_now is defined %}{{ strftime_now('%Y') | length }}{% endif %}";
    let messages = [Message::new("system", " S "), Message::user("x|y"), Message::new("assistant", "z")];
    check(jinja, &messages, "[USER:y][ASSISTANT:z]2S!4");
    check(jinja, &messages[2..], "[USER:(no content)][ASSISTANT:z]2!4");
}

#[test]
fn raise_exception_inside_a_macro_is_a_refusal() {
    let error = template("{% macro f() %}{{ raise_exception('no ' ~ 'tools') }}{% endmacro %}{{ f() }}")
        .render(&said(&[Message::user("Hi")]), true)
        .unwrap_err();
    assert!(matches!(&error, ChatError::Refused(message) if message == "no tools"), "{error}");
    assert!(error.is_callers_fault());
}

#[test]
fn tojson_matches_python() {
    let messages = [Message::user("<a> & 'é' \"q\"\n")];
    check("{{ messages[0].content | tojson }}", &messages, r#""<a> & 'é' \"q\"\n""#);
    check("{{ [1, true, none, 'x', {'k': []}] | tojson }}", &messages, r#"[1, true, null, "x", {"k": []}]"#);
}

#[test]
fn a_model_without_a_template_loads_and_fails_to_render_with_a_remedy() {
    let template = configured(json!({"eos_token": "</s>"})).unwrap();
    assert!(!template.is_present());
    assert_matches!(template.render(&said(&[Message::user("Hi")]), true), Err(ChatError::NoTemplate));
    assert!(refused(&template).contains("chat_template.jinja"));
}

#[test]
fn an_empty_chat_is_a_client_error() {
    let error = template("x").render(&said(&[]), true).unwrap_err();
    assert!(matches!(error, ChatError::NoMessages) && error.is_callers_fault());
}

#[test]
fn broken_files_are_refused_by_name() {
    let error = |jinja, config| ChatTemplate::from_files(jinja, config).err().unwrap().to_string();
    let compiled = error(Some(b"{% if %}"), None);
    assert!(
        compiled.contains("template in chat_template.jinja does not compile") && !compiled.contains("copy"),
        "{compiled}"
    );
    assert!(error(Some(b"\xff"), None).starts_with("chat_template.jinja cannot be read"));
    assert!(error(None, Some(b"{")).starts_with("tokenizer_config.json cannot be read"));
    let config = json!({"chat_template": "{{"}).to_string();
    assert!(error(None, Some(config.as_bytes())).contains("template in tokenizer_config.json does not compile"));
    let config = json!({"chat_template": 5}).to_string();
    assert!(error(None, Some(config.as_bytes())).contains("template in tokenizer_config.json does not compile"));
    assert!(
        ChatTemplate::from_files(Some(b"x"), Some(config.as_bytes())).is_ok(),
        "the overridden template is not parsed"
    );
    let config = json!({"bos_token": 5}).to_string();
    let token = error(Some(b"x"), Some(config.as_bytes()));
    assert!(token.contains("bos_token is 5") && !token.contains("template"), "{token}");
}

#[test]
fn generation_tags_do_not_change_the_output() {
    let marked = |open: &str, close: &str| {
        format!(
            "{{% for m in messages %}}\n{{{{ m.role }}}}:\n{open}\n{{% set said = m.content %}}{{{{ said }}}}\n{close}\n\
             {{% endfor %}}\n{{{{ said is defined }}}}{{{{ 'generation %}}' }}}}"
        )
    };
    let messages = [Message::user("a"), Message::user("b")];
    check(&marked("{% generation %}", "{% endgeneration %}"), &messages, "user:\na\nuser:\nb\nFalsegeneration %}");
    check(&marked("{%- generation -%}", "{%-  endgeneration\n-%}"), &messages, "user:auser:bFalsegeneration %}");
}

#[test]
fn a_render_error_names_the_template_line() {
    let error = template("\n\n{{ unheard_of() }}").render(&said(&[Message::user("Hi")]), true).unwrap_err();
    assert!(error.to_string().contains("chat_template:3"), "{error}");
    assert!(!error.is_callers_fault());
}

#[test]
fn a_hostile_template_runs_out_of_fuel() {
    let endless = "{% for a in range(9999) %}{% for b in range(9999) %}{% for c in range(9999) %}x\
                   {% endfor %}{% endfor %}{% endfor %}";
    assert!(refused(&template(endless)).contains("fuel"));
    let deep = "{% macro f(n) %}{{ f(n) }}{% endmacro %}{{ f(1) }}";
    assert!(refused(&template(deep)).contains("fails"));
    let grown = |step: &str, times| {
        let jinja = "{% set ns = namespace(x=[]) %}{% for i in range(TIMES) %}{% set ns.x = STEP %}{% endfor %}\
                     {{ ns.x | tojson }}";
        refused(&template(&jinja.replace("TIMES", times).replace("STEP", step)))
    };
    assert!(grown("[ns.x]", "1000").contains("nested too deeply"));
    assert!(grown("[ns.x, ns.x]", "40").contains("one value would take more than 8 MiB"));
}

fn asked_for_the_weather() -> Conversation {
    let tool = json!({"type": "function", "function": {"name": "weather", "parameters": {"type": "object",
        "properties": {"city": {"type": "string"}, "at": {"type": "string"}}}}});
    let call = ToolCall { id: "c1".into(), name: "weather".into(), arguments: json!({"city": "Paris", "at": "noon"}) };
    let answer = |text: &str| Message { call_id: Some("c1".into()), ..Message::new("tool", text) };
    let messages = vec![
        Message::user("Sun?"),
        Message { calls: vec![call], reasoning: Some("Hm.".into()), ..Message::new("assistant", "") },
        answer("yes"),
        answer("no"),
        Message::user("So?"),
    ];
    Conversation { tools: vec![tool], ..messages.into() }
}

#[test]
fn a_template_that_knows_tools_gets_them_as_they_were_sent() {
    let jinja = "{% for tool in tools %}{{ tool | tojson }}\n{% endfor %}\
        {% for m in messages %}{{ m.role }}:{{ m.content }}{% if m.tool_calls %}\
        {% for call in m.tool_calls %}{{ call.function.name }}{{ call.function.arguments | tojson }}{% endfor %}\
        {% endif %}{% if m.reasoning_content is defined %}({{ m.reasoning_content }}){% endif %}\
        {{ m.tool_call_id }}\n{% endfor %}";
    let expected = "{\"type\": \"function\", \"function\": {\"name\": \"weather\", \"parameters\": {\"type\": \
        \"object\", \"properties\": {\"city\": {\"type\": \"string\"}, \"at\": {\"type\": \"string\"}}}}}\n\
        user:Sun?\nassistant:weather{\"city\": \"Paris\", \"at\": \"noon\"}(Hm.)\ntool:yesc1\ntool:noc1\nuser:So?\n";
    assert_eq!(template(jinja).render(&asked_for_the_weather(), true).unwrap(), expected);
}

#[test]
fn a_template_without_tool_support_gets_them_in_the_system_message() {
    let strict = "{% for m in messages %}{% if m.role not in ['system', 'user', 'assistant'] %}\
        {{ raise_exception('role ' ~ m.role) }}{% endif %}[{{ m.role }}]{{ m.content }}\n{% endfor %}";
    let rendered = template(strict).render(&asked_for_the_weather(), true).unwrap();
    let (system, rest) = rendered.split_once("[user]").unwrap();
    assert!(system.starts_with("[system]") && system.contains("\"name\":\"weather\""), "{system}");
    assert_eq!(
        rest,
        "Sun?\n[assistant]<tool_call>\n{\"name\":\"weather\",\"arguments\":{\"city\":\"Paris\",\"at\":\"noon\"}}\n\
         </tool_call>\n[user]<tool_response>\nyes\n</tool_response>\n<tool_response>\nno\n</tool_response>\nSo?\n"
    );
}

#[test]
fn a_template_that_lists_tools_but_drops_calls_gets_them_as_text() {
    let jinja = |instruction: &str| {
        format!(
            "{instruction}{{{{ tools[0].function.name }}}}\n\
             {{% for m in messages %}}[{{{{ m.role }}}}]{{{{ m.content }}}}{{% endfor %}}"
        )
    };
    let rendered = |instruction| template(&jinja(instruction)).render(&asked_for_the_weather(), true).unwrap();
    assert_eq!(
        rendered("Use <|tool_call|> for "),
        "Use <|tool_call|> for weather\n[user]Sun?[assistant]<|tool_call|>[{\"name\": \"weather\", \"arguments\": \
         {\"city\": \"Paris\", \"at\": \"noon\"}}][tool]yes[tool]no[user]So?"
    );
    assert!(rendered("").starts_with("weather\n[user]Sun?[assistant]<tool_call>\n{\"name\":\"weather\""));
}

#[test]
fn a_template_that_only_mentions_tool_calls_gets_the_fallback() {
    let jinja = "{# tools, tool_calls #}{% for m in messages %}{{ m.content }}{% endfor %}";
    let rendered = template(jinja).render(&asked_for_the_weather(), true).unwrap();
    assert!(rendered.contains("<tools>") && rendered.contains("<tool_response>"), "{rendered}");
}

#[test]
fn a_template_that_needs_arguments_as_text_gets_them() {
    let jinja = "{{ tools[0].function.name }}{% for m in messages %}{{ m.content }}\
        {% for call in m.tool_calls %}{{ '[TOOL_CALLS] [' + call.function.arguments + ']' }}{% endfor %}{% endfor %}";
    let template = template(jinja);
    let expected = r#"weatherSun?[TOOL_CALLS] [{"city": "Paris", "at": "noon"}]yesnoSo?"#;
    assert_eq!(template.render(&asked_for_the_weather(), true).unwrap(), expected);
    assert_eq!(template.call_format(), CallFormat::List("[TOOL_CALLS]"));
}

#[test]
fn the_trial_render_fails_only_if_no_chat_renders() {
    let error = template("{{ messages | unheard_of }}").trial_render().unwrap_err();
    assert!(error.to_string().contains("unheard_of"), "{error}");
    for usable in ["{{ raise_exception('audio only') }}", "{{ tools[0].function.name }}", "x"] {
        template(usable).trial_render().unwrap();
    }
    configured(json!({})).unwrap().trial_render().unwrap();
}

#[test]
fn a_template_cannot_allocate_beyond_its_fuel() {
    for call in ["'x'.ljust(N)", "'x' | center(N)", "'a\nb' | indent(N)", "[1] | tojson(indent=N)"] {
        let jinja = format!("{{{{ {} }}}}", call.replace('N', "10 ** 12"));
        assert!(refused(&template(&jinja)).contains("fuel"), "{call}");
    }
}

#[test]
fn a_minijinja_panic_becomes_an_error() {
    let jinja = "{% for i in [1, 2] %}{% with %}{% continue %}{% endwith %}{% endfor %}";
    assert!(refused(&template(jinja)).contains("engine has failed"));
}

proptest::proptest! {
    #[test]
    fn arbitrary_template_source_never_panics(source in r#"(\{\{|\{%|%\}|\}\}|for |in |raw|items|1e|\\U|[-a é~%+|.:,()\[\]{}'"\\#]){0,24}"#) {
        if let Ok(template) = ChatTemplate::from_files(Some(source.as_bytes()), None) {
            let rendered = template.render(&said(&[Message::user("Hi")]), true);
            proptest::prop_assert!(!rendered.is_err_and(|error| error.to_string().contains("engine has failed")));
        }
    }
}

#[test]
fn request_variables_reach_the_template_but_cannot_override_built_in_ones() {
    let jinja = "{{ enable_thinking }}{{ messages | length }}{{ add_generation_prompt }}";
    let variables = json!({"enable_thinking": false, "messages": [], "add_generation_prompt": false});
    let variables = variables.as_object().unwrap().clone();
    let conversation = Conversation { variables, ..said(&[Message::user("Hi")]) };
    assert_eq!(template(jinja).render(&conversation, true).unwrap().to_lowercase(), "false1true");
}

#[test]
fn a_list_in_a_namespace_works_as_a_queue() {
    let source = "{% set ns = namespace(ids=[]) %}{% for i in [1, 2, 3] %} {%- set _ = ns.ids.append('a' ~ i) -%} {% endfor %}\
        {% set first = ns.ids.pop(0) %}{{ first }} {{ ns.ids }}";
    let template = ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap();
    assert_eq!(template.render(&vec![Message::user("Hi")].into(), true).unwrap(), "a1 ['a2', 'a3']");
}

/// GLM-5.3's template inspects every tool result in this way.
#[test]
fn a_number_after_a_dot_is_an_index() {
    let source = "{% macro first(all) %}{% for m in all %}{{ m.content.0.output is defined }}{% break %}{% endfor %}\
        {% endmacro %}{{ first(messages) }} {{ messages.0.content + '!' if messages.0.role == 'user' }}";
    let template = ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap();
    assert_eq!(template.render(&vec![Message::user("Hi")].into(), true).unwrap(), "False Hi!");
}
