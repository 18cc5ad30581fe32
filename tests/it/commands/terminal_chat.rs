//! The chat of `coel run` on a pseudo-terminal.

use super::*;

#[tokio::test]
async fn the_interactive_chat_edits_lines_stops_replies_and_escapes_control_characters() {
    const UP: &str = "\x1b[A";
    let _turn = turn().await;
    // This model emits ESC instead of a full stop, and never emits an end-of-text token.
    let (model, mut unused) = (Copy::new(), 0);
    model.edit("tokenizer.json", |tokenizer| {
        let vocab = &mut tokenizer["model"]["vocab"];
        (vocab["."], vocab["\u{11b}"]) = (vocab["\u{11b}"].clone(), vocab["."].clone());
        unused = vocab["~"].as_u64().unwrap();
    });
    model.edit("config.json", |config| config["eos_token_id"] = unused.into());
    model.edit("tokenizer_config.json", |config| config["eos_token"] = Value::Null);
    // Rename these two tokens, which would otherwise be recognized as stop tokens by name.
    for file in ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"].map(|name| model.dir().join(name)) {
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, text.replace("<|im_end|>", "<|one|>").replace("<|endoftext|>", "<|two|>")).unwrap();
    }
    let data = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::start(command(data.path(), &["run", model.dir().to_str().unwrap()], LOOPBACK));
    terminal.exchange("", PROMPT).await;
    // Enter the question with Ctrl-A, which moves to the start of the line, and then recall it from the history.
    for keys in ["is the capital of France?\x01What \r", &format!("{UP}{UP}\r")] {
        terminal.exchange(keys, "Paris␛").await;
        let rest = terminal.exchange("\x03", PROMPT).await;
        assert!(!rest.contains("token limit") && !rest.contains("cut off"), "{rest}");
        terminal.exchange("/clear\r", "new conversation").await;
        terminal.exchange("", PROMPT).await;
    }
    terminal.exchange("\x03", "Ctrl-C again").await;
    terminal.exchange("", PROMPT).await;
    terminal.keyboard.write_all(b"\x04").unwrap();
    assert!(guarded(terminal.child.wait()).await.unwrap().success());
    assert!(std::fs::read_to_string(data.path().join("chat_history")).unwrap().contains(QUESTION));
}

#[tokio::test]
async fn the_interactive_chat_has_commands_quotes_and_word_wrap() {
    let _turn = turn().await;
    let data = tempfile::tempdir().unwrap();
    let model = fixture();
    let chat = command(data.path(), &["run", model.to_str().unwrap(), "--system", "Be brief."], LOOPBACK);
    let mut terminal = Terminal::with_columns(chat, 20);
    terminal.exchange("", PROMPT).await;
    let mut enter = async |line: &str, expected: &str| {
        let shown = terminal.exchange(&format!("{line}\r"), PROMPT).await;
        assert!(shown.contains(expected), "no {expected:?} after {line:?}: {shown:?}");
        shown
    };
    let prompt_tokens = |shown: String| -> usize {
        shown.split_once("prompt    ").unwrap().1.split(' ').next().unwrap().parse().unwrap()
    };
    enter("/list", "unknown command /list").await;
    enter("/show system", "Be brief.").await;
    enter("/set verbose", "are on").await;
    let with_system = prompt_tokens(enter(QUESTION, "tokens/s").await);
    enter("/set system", "Removed").await;
    enter("/clear", "new conversation").await;
    enter("\"\"\"", "").await;
    enter(QUESTION, "... ").await;
    let without_system = prompt_tokens(enter("\"\"\"", "The capital of\r\nFrance is Paris.").await);
    assert!(without_system < with_system);

    enter("/set parameter num_predict 2", "Set max_tokens to 2").await;
    enter("/save trip", "trip.json").await;
    enter("/load fixture", "new conversation with fixture").await;
    assert_eq!(prompt_tokens(enter(QUESTION, "reply     2 token").await), without_system);
    enter("/set parameter num_predict", "Reset").await;
    enter("/load trip", "Continuing 2 messages with fixture").await;
    assert!(prompt_tokens(enter(QUESTION, "reply     2 token").await) > 2 * without_system);
    enter("/load other", "unknown model 'other'").await;
    enter("/show", "abilities completion").await;
    terminal.keyboard.write_all(b"/bye\r").unwrap();
    assert!(guarded(terminal.child.wait()).await.unwrap().success());
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_chat_warns_when_its_checkpoint_disappears() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = &folder.path().join("data");
    let copy = Copy::new();
    let mut terminal = Terminal::start(command(data, &["run", copy.dir().to_str().unwrap()], LOOPBACK));
    terminal.exchange("", PROMPT).await;

    std::fs::rename(copy.dir(), folder.path().join("moved")).unwrap();
    terminal.exchange("", "its weights are gone from the disk").await;
    terminal.exchange(&format!("{QUESTION}\r"), PARIS).await;
}
