use super::*;

const AGENTS: [Agent; 3] = [Agent::Codex, Agent::Claude, Agent::Opencode];

pub(in crate::cli::launch) fn target(context_tokens: u64) -> Target {
    Target {
        address: "127.0.0.1:5000".parse().unwrap(),
        api_key: None,
        model: ModelInfo { id: "0a1b".into(), name: "org/Coder".into() },
        context_tokens,
        context_limit: None,
        takes_images: false,
        data: "/data".into(),
    }
}

fn recipe(agent: Agent, target: &Target, args: &str, inherited: &[(&str, &str)]) -> Recipe {
    let args: Vec<OsString> = args.split_whitespace().map(Into::into).collect();
    let inherited = inherited.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    agent.recipe(target, &args, &inherited).unwrap()
}

/// The configuration that Codex reads from its `-c` flags.
fn codex_config(recipe: &Recipe) -> Value {
    let command = recipe.command();
    let settings = command.windows(2).filter(|pair| pair[0] == "-c").map(|pair| pair[1].as_str());
    toml::from_str(&settings.collect::<Vec<_>>().join("\n")).unwrap()
}

fn opencode_config(recipe: &Recipe) -> Value {
    serde_json::from_str(&recipe.set["OPENCODE_CONFIG_CONTENT"]).unwrap()
}

#[test]
fn codex_gets_a_provider_and_a_catalog() {
    let target = Target { data: r#"/a "b"\é"#.into(), ..target(20_000) };
    let recipe = recipe(Agent::Codex, &target, "exec hello", &[]);
    let path = target.data.join("codex-models-0a1b.json");
    let expected = json!({
        "model": "org/Coder",
        "review_model": "org/Coder",
        "memories": { "extract_model": "org/Coder", "consolidation_model": "org/Coder" },
        "model_provider": "coel",
        "model_context_window": 20_000,
        "model_catalog_json": path,
        "web_search": "disabled",
        "model_providers": { "coel": {
            "name": "coel",
            "base_url": "http://127.0.0.1:5000/v1",
            "wire_api": "responses",
            "stream_idle_timeout_ms": 3_600_000,
        } },
    });
    assert_eq!(codex_config(&recipe), expected);
    assert!(recipe.args.ends_with(&["exec".into(), "hello".into()]) && recipe.set.is_empty());
    let catalog: Value = serde_json::from_str(&recipe.files[&path]).unwrap();
    assert_eq!(catalog["models"][0]["slug"], "org/Coder");
    assert_eq!(catalog["models"][0]["truncation_policy"]["limit"], 5000);
}

#[test]
fn the_users_codex_overrides_follow_ours_before_the_subcommand() {
    let ours = recipe(Agent::Codex, &target(32_768), "", &[]).command().len();
    for (given, passed) in [
        ("exec -c a=1 --json --config b=2 hello", "-c a=1 --config b=2 exec --json hello"),
        ("exec resume -ca=1 --config=b=2 --cd x -C y", "-ca=1 --config=b=2 exec resume --cd x -C y"),
        ("-c a=1 mcp add x -- sh -c y", "-c a=1 mcp add x -- sh -c y"),
        ("exec -c", "exec -c"),
    ] {
        assert_eq!(recipe(Agent::Codex, &target(32_768), given, &[]).command()[ours..].join(" "), passed);
    }
}

#[test]
fn claude_gets_variables_and_other_providers_are_unset() {
    let inherited = [("ANTHROPIC_API_KEY", "theirs"), ("CLAUDE_CODE_USE_BEDROCK", "1"), ("EDITOR", "vi")];
    let document = recipe(Agent::Claude, &target(65_536), "-c -p hello", &inherited).to_json();
    let mut expected = json!({
        "API_TIMEOUT_MS": "3600000",
        "CLAUDE_CODE_ATTRIBUTION_HEADER": "0",
        "CLAUDE_CODE_DISABLE_AGENT_VIEW": "1",
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": "65536",
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": "8192",
        "CLAUDE_CODE_SUBAGENT_MODEL_FORCE": "1",
        "CLAUDE_STREAM_IDLE_TIMEOUT_MS": "3600000",
    });
    let settings = json!({ "env": expected }).to_string();
    assert_eq!(
        document["command"],
        json!(["claude", "--settings", settings, "--model", "org/Coder", "-c", "-p", "hello"])
    );
    expected["ANTHROPIC_BASE_URL"] = "http://127.0.0.1:5000".into();
    expected["ANTHROPIC_AUTH_TOKEN"] = "unused".into();
    expected["CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST"] = "1".into();
    expected["ENABLE_TOOL_SEARCH"] = "false".into();
    for name in CLAUDE_MODELS {
        expected[name] = "org/Coder".into();
    }
    assert_eq!(document["env"], expected);
    assert_eq!(document["unset"], json!(["ANTHROPIC_API_KEY", "CLAUDE_CODE_USE_BEDROCK"]));
    assert_eq!(document["files"], json!({}));
}

#[test]
fn claude_keeps_tool_search_in_a_short_context_or_on_request() {
    for (tokens, inherited) in [(65_535, &[][..]), (65_536, &[("ENABLE_TOOL_SEARCH", "true")])] {
        assert!(!recipe(Agent::Claude, &target(tokens), "", inherited).set.contains_key("ENABLE_TOOL_SEARCH"));
    }
}

#[test]
fn opencode_gets_its_configuration_in_a_variable() {
    let recipe = recipe(Agent::Opencode, &target(16_384), "run hello", &[]);
    let expected = json!({
        "enabled_providers": ["coel"],
        "disabled_providers": [],
        "model": "coel/org/Coder",
        "small_model": "coel/org/Coder",
        "compaction": { "prune": false },
        "provider": { "coel": {
            "npm": "@ai-sdk/openai-compatible",
            "options": {
                "baseURL": "http://127.0.0.1:5000/v1",
                "apiKey": "unused",
                "headerTimeout": 3_600_000,
                "chunkTimeout": 3_600_000,
            },
            "models": { "org/Coder": { "limit": { "context": 16_384, "output": 4096 } } },
        } },
    });
    assert_eq!(opencode_config(&recipe), expected);
    assert_eq!(recipe.command(), ["opencode", "run", "hello"]);
}

#[test]
fn agents_are_told_whether_the_model_takes_images() {
    for takes_images in [false, true] {
        let target = Target { takes_images, ..target(65_536) };
        let [codex, _, opencode] = AGENTS.map(|agent| recipe(agent, &target, "", &[]));
        let catalog: Value = serde_json::from_str(codex.files.values().next().unwrap()).unwrap();
        let model = &opencode_config(&opencode)["provider"]["coel"]["models"]["org/Coder"];
        for listed in [&catalog["models"][0]["input_modalities"], &model["modalities"]["input"]] {
            assert_eq!(*listed == json!(["text", "image"]), takes_images);
        }
    }
}

#[test]
fn the_key_is_only_in_the_environment() {
    let key = r#"hunter2"{env:A}{file:b}"#;
    let target = Target { api_key: Some(key.into()), ..target(65_536) };
    let [codex, claude, opencode] = AGENTS.map(|agent| recipe(agent, &target, "", &[]));
    assert_eq!(codex_config(&codex)["model_providers"]["coel"]["env_key"], "COEL_API_KEY");
    assert_eq!(codex.set["COEL_API_KEY"], key);
    assert_eq!(claude.set["ANTHROPIC_AUTH_TOKEN"], key);
    assert_eq!(opencode_config(&opencode)["provider"]["coel"]["options"]["apiKey"], key);
    let text = &opencode.set["OPENCODE_CONFIG_CONTENT"];
    assert!(!text.contains("{env:") && !text.contains("{file:"), "{text}");
    for recipe in [codex, claude, opencode] {
        assert!(!recipe.command().iter().chain(recipe.files.values()).any(|text| text.contains("hunter2")));
    }
}

#[test]
fn ambiguous_model_name_is_replaced_by_the_id() {
    for (name, uses_id) in [
        ("org/Coder-3.5:Q4_K_M", [false; 3]),
        ("org/Qwen-Opus-Distilled", [false, true, false]),
        ("best", [false, true, false]),
        ("my model", [true; 3]),
        ("a[1m]", [true; 3]),
        ("{file:x}", [true; 3]),
        ("-x", [true; 3]),
    ] {
        let target = Target { model: ModelInfo { id: "0a1b".into(), name: name.into() }, ..target(65_536) };
        assert_eq!(AGENTS.map(|agent| target.model_for(agent)), uses_id.map(|id| if id { "0a1b" } else { name }));
    }
}

#[test]
fn a_short_context_gets_a_warning() {
    let warns = |tokens| AGENTS.map(|agent| agent.context_warning(&target(tokens)).is_some());
    assert_eq!([16_383, 49_152].map(warns), [[true; 3], [false; 3]]);
    assert_eq!([16_384, 49_151].map(warns), [[false, true, false]; 2]);
    assert_eq!(
        Agent::Claude.context_warning(&target(32_768)).unwrap(),
        "Warning: claude needs a context of at least 49152 tokens, and org/Coder has 32768. Ask for more with \
         `coel model context 48k --model org/Coder`, or use a model with a longer context."
    );
}

#[test]
fn a_model_at_its_own_limit_is_not_asked_for_more_context() {
    let warning = |context_limit| Agent::Claude.context_warning(&Target { context_limit, ..target(32_768) }).unwrap();
    assert_eq!(
        warning(Some(32_768)),
        "Warning: claude needs a context of at least 49152 tokens, and org/Coder has 32768. Use a model with a longer \
         context."
    );
    let command = "`coel model context 48k";
    assert!(!warning(Some(40_960)).contains(command), "the model supports more, but not enough");
    assert!(warning(Some(49_152)).contains(command), "the limit is enough");
    assert!(warning(None).contains(command), "the limit is unknown");
}

#[test]
fn the_node_is_reached_directly() {
    let proxy = ("http_proxy", "http://proxy:3128");
    for (inherited, expected) in [
        (&[("NO_PROXY", "a"), ("HTTP_PROXY", "")][..], None),
        (&[proxy], Some("127.0.0.1")),
        (&[proxy, ("NO_PROXY", "a, b"), ("no_proxy", "b,")], Some("a,b,127.0.0.1")),
        (&[proxy, ("no_proxy", "*")], Some("*")),
    ] {
        let set = recipe(Agent::Opencode, &target(65_536), "", inherited).set;
        assert_eq!(["NO_PROXY", "no_proxy"].map(|name| set.get(name).map(String::as_str)), [expected; 2]);
    }
}

#[test]
fn a_recipe_is_printed_as_shell_commands() {
    let recipe = Recipe {
        program: "agent",
        args: ["-c", "a=\"b\"", "it's", ""].map(Into::into).into(),
        set: [("A", "http://x/v1".into()), ("B", "$y".into())].into(),
        unset: vec!["C"],
        files: [("/a b".into(), "{}".into())].into(),
    };
    let command = r#"agent -c 'a="b"' 'it'\''s' ''"#;
    assert_eq!(
        recipe.lines(),
        ["printf %s '{}' > '/a b'", "unset C", "export A=http://x/v1", "export B='$y'", command]
    );
}
