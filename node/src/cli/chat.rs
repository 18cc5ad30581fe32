//! The terminal chat of `coel chat` and `coel run`.
//!
//! Invariants: replies go to stdout and everything else to stderr; and model output reaches a terminal only with its
//! control characters escaped.

pub(super) mod api;
mod failover;
mod images;
mod input;
mod prefill;

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use coel_api::service::ModelInfo;
use coel_model::weights::input::path::clean;
use coel_os::signals::{Stop, StopSignals};
use serde_json::{Value, json};

use super::console::{ReplyText, note};
use super::print::slow_replies;
use super::{Failure, interruptible, stdin, until_ctrl_c};
use crate::config::Flags;
use crate::control::{ControlError, Scope, adapters};
use crate::monitor::status::StatusDocument;
use api::{ChatApi, Delta, Finished, Node, ReplyError};
use failover::Failover;
use input::{Line, LineEditor};

const HELP: &str = "/clear  start a new conversation\n/image  attach a file to the next message: /image FILE\n\
                    /exit   quit (or Ctrl-D)\nCtrl-C  stop the reply\n\
                    Up, Down and Ctrl-R recall earlier messages.";

/// The arguments that `coel chat` and `coel run` share.
#[derive(Debug, Args)]
pub struct ChatArgs {
    /// Send this message, after any text piped to stdin, print the reply and exit.
    ///
    /// Without a prompt the chat is interactive on a terminal; otherwise each line of stdin is a message.
    prompt: Option<String>,
    /// Attach this PNG, JPEG, WebP, GIF or BMP file to the first message; may be repeated.
    #[arg(long, value_name = "FILE")]
    image: Vec<PathBuf>,
    /// The files of `image` once they are read, as content parts.
    #[arg(skip)]
    attached: Vec<Value>,
    /// Reply with this LoRA adapter: NAME, or NAME@VERSION.
    #[arg(long, value_name = "NAME")]
    adapter: Option<String>,
    /// Sampling temperature; 0 is greedy.
    #[arg(long, default_value_t = 0.0)]
    temperature: f32,
    /// Maximum length of a reply, in tokens.
    #[arg(long, value_name = "N")]
    max_tokens: Option<usize>,
    #[arg(long, requires = "prompt", help = stdin::SHORT_HELP, long_help = stdin::HELP)]
    stdin: bool,
    /// Another node's API, to continue on if this one is lost; may be repeated.
    ///
    /// It gets the API key. The mesh's other nodes are tried after it, if their APIs can be reached from here.
    #[arg(long, value_name = "URL", value_parser = Node::parse)]
    fallback: Vec<Node>,
}

impl ChatArgs {
    /// Reads the files of `--image`, unless that has been done.
    pub(super) fn read_images(&mut self) -> Result<(), Failure> {
        for path in self.image.drain(..) {
            self.attached.push(images::read(&path).map_err(Failure::new)?);
        }
        Ok(())
    }

    /// The body of each request, without its messages.
    fn request(&self, model: Option<String>) -> Value {
        let stream_options = json!({ "include_usage": true, "include_progress": true });
        let mut request = json!({ "stream": true, "stream_options": stream_options, "temperature": self.temperature });
        if let Some(max_tokens) = self.max_tokens {
            request["max_tokens"] = max_tokens.into();
        }
        if let Some(model) = model {
            request["model"] = model.into();
        }
        request
    }
}

/// Chats with the scope's model.
pub async fn chat(scope: Scope<'_>, mut args: ChatArgs, api_key: Option<String>) -> Result<(), Failure> {
    args.read_images()?;
    let data = scope.data;
    let status = match interruptible(async { Ok(scope.status().await) }).await? {
        Err(error) if !args.fallback.is_empty() && !matches!(error, ControlError::Refused(_)) => {
            note(format_args!("({error}. Using --fallback.)"));
            None
        }
        status => Some(status?),
    };
    let ChosenModel { id, name: model_name } = choose_model(scope, status.as_ref(), args.adapter.as_deref()).await?;
    let request = args.request(id);
    let local = status.as_ref().map(|status| {
        let name = format!("node {}", status.labels().get(status.node_id).unwrap_or(&status.name));
        Node::local(name, &status.api)
    });
    let api = ChatApi::new(api_key.or_else(|| Flags::in_file(data).ok()?.api_key))?;
    // Refuse an embedding model before the user types a message. Other errors are left to the first request.
    if let (Some(node), Some(id)) = (&local, request["model"].as_str())
        && let Ok(Ok(listed)) = tokio::time::timeout(api::LISTING_TIMEOUT, api.model(node, id)).await
    {
        listed.check_chats(&model_name)?;
    }
    let mut nodes = Failover::new(api, request, local, args.fallback.clone()).expect("a local node or a fallback");
    if args.prompt.is_none() {
        // Learn the fallback nodes now, in case the local node fails before the first message.
        nodes.learn_nodes().await;
    }
    let attached = std::mem::take(&mut args.attached);
    let mut conversation =
        Conversation { nodes, messages: Vec::new(), attached, omitted_images: 0, route: None, busy_nodes: Vec::new() };
    conversation.note_busy_nodes(status.map(|status| status.deployment.busy_nodes).unwrap_or_default());
    if args.prompt.is_none() && io::stdin().is_terminal() {
        note(format_args!("Chatting with {}. /help lists commands; Ctrl-D quits.", model_name));
        let mut terminate = StopSignals::new(&[Stop::Terminate])?;
        // Dropping the chat restores the terminal.
        return tokio::select! {
            ended = interactive(&mut conversation, data) => ended,
            _ = terminate.next() => Err(Failure::new("terminated")),
        };
    }
    match scripted(&mut conversation, args).await {
        // Stdout was closed, as in `coel run ... | head`.
        Err(ReplyError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        ended => Ok(ended?),
    }
}

/// The model or adapter to chat with.
struct ChosenModel {
    /// The `model` field of requests. `None` selects the mesh's default model.
    id: Option<String>,
    /// Its name in messages to the user.
    name: String,
}

/// Resolves the scope's model and `adapter`. Without the local node's `status`, a fallback node resolves the names.
async fn choose_model(
    scope: Scope<'_>,
    status: Option<&StatusDocument>,
    adapter: Option<&str>,
) -> Result<ChosenModel, Failure> {
    let Some(status) = status else {
        let id = match adapter {
            Some(adapter) if adapter.contains(':') => Some(adapter.to_owned()),
            Some(adapter) => Some(format!("{}:{adapter}", scope.model.unwrap_or("default"))),
            None => scope.model.map(str::to_owned),
        };
        return Ok(ChosenModel { id, name: scope.model.unwrap_or("the mesh's default model").to_owned() });
    };
    let model = selected_model(status)?;
    let Some(adapter) = adapter else {
        return Ok(ChosenModel { id: Some(model.id.as_str().to_owned()), name: model.name.clone() });
    };
    // Pin the version's id, so that failover continues with the same weights.
    let id = adapters::pinned_id(scope, adapter).await?;
    Ok(ChosenModel { id: Some(id), name: adapter.to_owned() })
}

/// The model that the status describes, or why there is none.
pub(super) fn selected_model(status: &StatusDocument) -> Result<&ModelInfo, Failure> {
    status.selected_model().ok_or_else(|| match status.any_import() {
        Some(import) => Failure::new(format!("no model is ready yet; {}", import.with_model())),
        None if !status.models.is_empty() => {
            Failure::new("no chat model is registered in this mesh; start one with `coel run MODEL`")
        }
        None => Failure::new("no model is registered in this mesh; start one with `coel run MODEL`"),
    })
}

/// Non-interactive chat: sends the prompt, or each line of stdin. Stops at the first error.
async fn scripted(conversation: &mut Conversation, args: ChatArgs) -> Result<(), ReplyError> {
    if let Some(prompt) = args.prompt {
        let message = read_input(move || stdin::before_prompt(prompt, args.stdin)).await?;
        return conversation.send(&message).await;
    }
    let mut lines_read = 0;
    loop {
        let text = read_input(move || stdin::next_lines(lines_read)).await?;
        if text.is_empty() {
            return Ok(());
        }
        for line in text.lines().map(str::trim) {
            lines_read += 1;
            if !line.is_empty() {
                conversation.send(line).await?;
            }
        }
    }
}

async fn interactive(conversation: &mut Conversation, data: &Path) -> Result<(), Failure> {
    let mut editor = LineEditor::open(data)?;
    let mut was_interrupted = false;
    loop {
        let line = match editor.read().await? {
            Line::Text(line) => line,
            Line::Interrupted if !was_interrupted => {
                was_interrupted = true;
                note("Press Ctrl-C again or Ctrl-D to quit.");
                continue;
            }
            Line::Interrupted | Line::End => return Ok(()),
        };
        was_interrupted = false;
        match line.trim() {
            "" => {}
            "/exit" | "/quit" | "/bye" => return Ok(()),
            "/help" | "/?" => note(HELP),
            "/clear" => {
                conversation.messages.clear();
                conversation.attached.clear();
                note("Started a new conversation.");
            }
            "/image" => note("Give a file: /image FILE"),
            command if command.starts_with("/image ") => conversation.attach(command["/image ".len()..].trim()),
            message => match conversation.send(message).await {
                Ok(()) | Err(ReplyError::Interrupted) => note(""),
                Err(ReplyError::ContextFull(why)) => {
                    note(format_args!("error: {why}\n/clear starts a new conversation."))
                }
                Err(ReplyError::Refused(why) | ReplyError::Unavailable(why)) => note(format_args!("error: {why}")),
                Err(error) => return Err(error.into()),
            },
        }
    }
}

async fn read_input(read: impl FnOnce() -> io::Result<String> + Send + 'static) -> Result<String, ReplyError> {
    let read = until_ctrl_c(input::on_thread(read)).await.ok_or(ReplyError::Interrupted)?;
    // The outer error is from the thread, and the inner one from the read.
    read.and_then(|text| text).map_err(ReplyError::Input)
}

struct Conversation {
    nodes: Failover,
    messages: Vec<Value>,
    /// The images of the next message.
    attached: Vec<Value>,
    /// The number of images that the node omitted from the previous prompt.
    omitted_images: usize,
    /// The route of the previous reply, if it had several stages or a failover.
    route: Option<String>,
    /// The busy nodes that were last reported.
    busy_nodes: Vec<String>,
}

impl Conversation {
    fn attach(&mut self, path: &str) {
        match clean(path).map_err(anyhow::Error::from).and_then(|path| images::read(&path)) {
            Ok(image) => {
                self.attached.push(image);
                note("The image goes with your next message.");
            }
            Err(why) => note(format_args!("error: {why}")),
        }
    }

    /// Reports the busy nodes that slow replies, whenever that set changes.
    fn note_busy_nodes(&mut self, busy_nodes: Vec<String>) {
        if let Some(slow) = slow_replies(&busy_nodes)
            && busy_nodes != self.busy_nodes
        {
            note(format_args!("({slow}.)"));
        }
        self.busy_nodes = busy_nodes;
    }

    /// Prints the reply to `message` as it arrives, until Ctrl-C. A partial reply stays in the conversation; a message
    /// that got none is removed, because chat templates expect the roles to alternate.
    async fn send(&mut self, message: &str) -> Result<(), ReplyError> {
        self.messages.push(images::message(std::mem::take(&mut self.attached), message));
        // This client drops old images before sending, and the node may omit more.
        let unsent_images = images::omit_oldest(&mut self.messages);
        let mut reply = ReplyPrinter::new();
        let streamed = until_ctrl_c(self.nodes.stream(&self.messages, |delta| reply.print(delta))).await;
        let streamed = streamed.unwrap_or(Err(ReplyError::Interrupted));
        let line_ended = reply.end(matches!(streamed, Ok(_) | Err(ReplyError::Interrupted)));
        if streamed.is_ok() || !reply.content.is_empty() {
            self.messages.push(json!({ "role": "assistant", "content": reply.content }));
        } else {
            self.messages.pop();
        }
        let Finished { was_cut_off, route, omitted_images } = streamed?;
        line_ended.map_err(ReplyError::Output)?;
        let omitted_more = omitted_images > self.omitted_images;
        self.omitted_images = omitted_images;
        if omitted_more || unsent_images > 0 {
            note("(The conversation has too many images, so the oldest were omitted.)");
        }
        if was_cut_off && io::stderr().is_terminal() {
            note("(The reply reached its token limit.)");
        }
        self.note_busy_nodes(route.as_ref().map(|route| route.busy_nodes.clone()).unwrap_or_default());
        let route = route.filter(|route| route.route.len() > 1 || route.failovers > 0).map(|route| route.to_string());
        if route != self.route
            && let Some(route) = &route
            && io::stderr().is_terminal()
        {
            note(format_args!("(Route: {route}.)"));
        }
        self.route = route;
        Ok(())
    }
}

/// Writes one reply to stdout, and the reasoning before it to stderr if that is a terminal.
struct ReplyPrinter {
    content: String,
    is_reasoning: bool,
    shown_content: ReplyText,
    shown_reasoning: ReplyText,
}

impl ReplyPrinter {
    fn new() -> Self {
        let shown_content = ReplyText::new(io::stdout().is_terminal());
        let shown_reasoning = ReplyText::new(true);
        Self { content: String::new(), is_reasoning: false, shown_content, shown_reasoning }
    }

    fn print(&mut self, delta: Delta<'_>) -> io::Result<()> {
        match delta {
            Delta::Reasoning(text) if io::stderr().is_terminal() => {
                self.is_reasoning = true;
                let _ = write!(io::stderr(), "\x1b[2m{}\x1b[0m", self.shown_reasoning.push(text));
                Ok(())
            }
            Delta::Reasoning(_) => Ok(()),
            Delta::Content(text) => {
                self.end_reasoning();
                self.content.push_str(text);
                let mut out = io::stdout();
                out.write_all(self.shown_content.push(text).as_bytes())?;
                out.flush()
            }
        }
    }

    fn end_reasoning(&mut self) {
        if std::mem::take(&mut self.is_reasoning) {
            note(format_args!("{}\n", self.shown_reasoning.finish()));
        }
    }

    /// Ends the output line if the reply has content, or if `even_if_empty`.
    fn end(&mut self, even_if_empty: bool) -> io::Result<()> {
        self.end_reasoning();
        if even_if_empty || !self.content.is_empty() {
            writeln!(io::stdout(), "{}", self.shown_content.finish())
        } else {
            Ok(())
        }
    }
}
