//! The chat on a terminal: reads each input, and sends it or carries out its command.

use std::io::{self, Write};
use std::path::Path;

use coel_base::text::{printable, single_line};

use super::api::ReplyError;
use super::commands::{self, HELP, Setting, Topic, Typed};
use super::input::{Line, LineEditor};
use super::session::Session;
use super::{Conversation, choose_model};
use crate::cli::console::note;
use crate::cli::{Failure, interruptible, print};
use crate::control::description::Description;
use crate::control::template::ModelTemplate;
use crate::control::{ControlRequest, Scope};

pub(super) async fn run(conversation: &mut Conversation, data: &Path) -> Result<(), Failure> {
    let mut editor = LineEditor::open(data)?;
    while let Some(text) = read(&mut editor).await? {
        let done = match commands::parse(&text, |word| Path::new(word).exists()) {
            Err(error) => Err(error.into()),
            Ok(Typed::Exit) => break,
            Ok(Typed::Message(message)) => match conversation.send(message).await {
                Ok(()) | Err(ReplyError::Interrupted) => {
                    note("");
                    Ok(())
                }
                Err(why @ (ReplyError::ContextFull(_) | ReplyError::CutOff)) => {
                    Err(Failure::new(format!("{why}\n/clear starts a new conversation.")))
                }
                Err(ReplyError::Refused(why) | ReplyError::Unavailable(why)) => Err(Failure::new(why)),
                Err(error) => return Err(error.into()),
            },
            Ok(command) => interruptible(carry_out(command, conversation, data)).await,
        };
        if let Err(Failure { message, .. }) = done {
            note(format_args!("error: {message}"));
        }
    }
    Ok(())
}

/// The next input, which may have several lines. `None` if the user quits.
async fn read(editor: &mut LineEditor) -> Result<Option<String>, Failure> {
    let mut was_interrupted = false;
    let mut text = String::new();
    loop {
        match editor.read(if text.is_empty() { "> " } else { "... " }).await? {
            Line::Text(line) => {
                text += &line;
                if !commands::is_unfinished(&text) {
                    return Ok(Some(text));
                }
                text.push('\n');
            }
            Line::Interrupted if !text.is_empty() => text.clear(),
            Line::Interrupted if !was_interrupted => {
                was_interrupted = true;
                note("Press Ctrl-C again or Ctrl-D to quit.");
            }
            Line::Interrupted | Line::End => return Ok(None),
        }
    }
}

async fn carry_out(command: Typed<'_>, conversation: &mut Conversation, data: &Path) -> Result<(), Failure> {
    match command {
        Typed::Nothing | Typed::Message(_) | Typed::Exit => {}
        Typed::Help => note(HELP),
        Typed::Clear => {
            conversation.clear();
            note("Started a new conversation.");
        }
        Typed::Image(path) => {
            conversation.attach(path).map_err(Failure::new)?;
            note("The image goes with your next message.");
        }
        Typed::Set(setting) => note(set(setting, conversation)),
        Typed::Show(topic) => show(topic, &conversation.session, data).await?,
        Typed::Save(name) => {
            let file = conversation.session.save(data, name).map_err(Failure::new)?;
            note(format_args!("Saved the conversation in {}. `/load {name}` continues it.", file.display()));
        }
        Typed::Load(name) => load(name, conversation, data).await?,
    }
    Ok(())
}

/// Applies a setting, and returns its confirmation.
fn set(setting: Setting<'_>, conversation: &mut Conversation) -> String {
    let on_or_off = |is_on| if is_on { "on" } else { "off" };
    let session = &mut conversation.session;
    match setting {
        Setting::System("") => {
            session.system = None;
            "Removed the system message.".into()
        }
        Setting::System(text) => {
            session.system = Some(text.to_owned());
            "Set the system message.".into()
        }
        Setting::Parameter(name, Some(value)) => {
            let confirmation = format!("Set {name} to {value}.");
            session.parameters.insert(name.into(), value);
            confirmation
        }
        Setting::Parameter(name, None) => {
            session.parameters.remove(name);
            format!("Reset {name}.")
        }
        Setting::Think(is_on) => {
            session.parameters.insert("enable_thinking".into(), is_on.into());
            format!("Reasoning is {}, if the model has a switch for it.", on_or_off(is_on))
        }
        Setting::Verbose(is_on) => {
            conversation.shows_speed = is_on;
            format!("Speed figures are {}.", on_or_off(is_on))
        }
        Setting::WordWrap(is_on) => {
            conversation.wraps_words = is_on;
            format!("Word wrap is {}.", on_or_off(is_on))
        }
    }
}

/// Writes to stderr, so that a redirected transcript has only replies.
async fn show(topic: Topic, session: &Session, data: &Path) -> Result<(), Failure> {
    let scope = Scope { data, model: session.model.base.as_deref() };
    match topic {
        Topic::Info => {
            let model: Description = scope.ask(ControlRequest::ModelShow).await?;
            print::description(&mut io::stderr(), &model)?;
            if let Some(adapter) = &session.model.adapter {
                note(format_args!("adapter   {}", single_line(adapter)));
            }
        }
        Topic::System => note(session.system.as_deref().unwrap_or("There is no system message.")),
        Topic::Parameters => {
            if !session.parameters.contains_key("temperature") {
                note("temperature 0");
            }
            for (name, value) in &session.parameters {
                note(format_args!("{name} {value}"));
            }
        }
        Topic::Template => {
            let ModelTemplate { template, .. } = scope.ask(ControlRequest::ModelTemplate { source: None }).await?;
            writeln!(io::stderr(), "{}", printable(template.as_deref().unwrap_or("The model has no chat template.")))?;
        }
    }
    Ok(())
}

/// Continues the saved chat with this name, or else starts a new one with the model of that name.
async fn load(name: &str, conversation: &mut Conversation, data: &Path) -> Result<(), Failure> {
    let choose = async |model: Option<&str>, adapter: Option<&str>| {
        let scope = Scope { data, model };
        let status = scope.status().await?;
        if let Some(model) = status.selected_summary().filter(|model| !model.kind.generates()) {
            return Err(Failure::new(format!("'{}' does not support chat", model.name)));
        }
        choose_model(scope, Some(&status), adapter).await
    };
    let Some(saved) = Session::load(data, name).map_err(Failure::new)? else {
        let not_found = |why: Failure| Failure::new(format!("no chat is saved as '{name}', and {}", why.message));
        conversation.session.model = choose(Some(name), None).await.map_err(not_found)?;
        conversation.clear();
        note(format_args!("Started a new conversation with {}.", single_line(&conversation.session.model.name)));
        return Ok(());
    };
    // Look the model up by its name, because an update changes its id.
    let chosen = choose(saved.model.base.as_deref(), saved.model.adapter.as_deref()).await;
    let model = chosen.unwrap_or_else(|why| {
        note(format_args!("({}. Keeping the present model.)", why.message));
        conversation.session.model.clone()
    });
    note(format_args!("Continuing {} messages with {}.", saved.messages.len(), single_line(&model.name)));
    conversation.clear();
    conversation.session = Session { model, ..saved };
    Ok(())
}
