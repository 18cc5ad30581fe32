//! The terminal chat of `coel chat` and `coel run`.
//!
//! Invariants: replies go to stdout and everything else to stderr; and model output reaches a terminal only with its
//! control characters escaped.

pub(super) mod api;
mod commands;
mod failover;
mod images;
mod input;
mod interactive;
mod progress;
mod session;

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::path::PathBuf;

use api::{ChatApi, Delta, Finished, Node, ReplyError};
use clap::Args;
use coel_api::service::ModelInfo;
use coel_base::text::ReplyText;
use coel_os::signals::{Stop, StopSignals};
use coel_weights::input::path::clean;
use failover::Failover;
use serde_json::{Map, Value, json};
use session::{ChosenModel, Session};

use super::console::note;
use super::print::slow_replies;
use super::wrap::{WordWrap, terminal_columns};
use super::{Failure, interruptible, stdin, until_ctrl_c};
use crate::control::{ControlError, Scope, adapters};
use crate::monitor::status::StatusDocument;

/// The arguments that `coel chat` and `coel run` share.
#[derive(Debug, Args)]
pub struct ChatArgs {
    /// Send these words after any piped text, print the reply and exit.
    ///
    /// Without a prompt the chat is interactive on a terminal; otherwise each line of stdin is a message.
    prompt: Vec<String>,
    /// System message for the conversation.
    #[arg(long, value_name = "TEXT")]
    system: Option<String>,
    /// Print the token counts and speed of each reply.
    #[arg(long, short)]
    verbose: bool,
    /// Do not wrap replies between words on a terminal.
    #[arg(long, alias = "no-word-wrap")]
    nowordwrap: bool,
    /// Attach an image to the first message.
    ///
    /// It may be a PNG, JPEG, WebP, GIF or BMP file. The flag may be repeated.
    #[arg(long, value_name = "FILE")]
    image: Vec<PathBuf>,
    /// The files of `image` once they are read, as content parts.
    #[arg(skip)]
    attached: Vec<Value>,
    /// Reply with this LoRA adapter: NAME, or NAME@VERSION.
    #[arg(long, value_name = "NAME")]
    adapter: Option<String>,
    /// Sampling temperature; 0 is greedy.
    #[arg(long, value_name = "NUMBER", default_value_t = 0.0)]
    temperature: f64,
    /// Maximum length of a reply, in tokens.
    #[arg(long, value_name = "N")]
    max_tokens: Option<usize>,
    #[arg(long, requires = "prompt", help = stdin::SHORT_HELP, long_help = stdin::HELP)]
    stdin: bool,
    /// Another node's API, to continue on if this one is lost.
    ///
    /// The flag may be repeated. That node gets the API key. The mesh's other nodes are tried after it, if they serve HTTPS or are on this machine's loopback.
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

    fn session(&self, model: ChosenModel) -> Session {
        let mut parameters = Map::new();
        if self.temperature != 0.0 {
            parameters.insert("temperature".into(), self.temperature.into());
        }
        if let Some(max_tokens) = self.max_tokens {
            parameters.insert("max_tokens".into(), max_tokens.into());
        }
        Session { model, system: self.system.clone().filter(|text| !text.is_empty()), parameters, messages: Vec::new() }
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
    let session = args.session(choose_model(scope, status.as_ref(), args.adapter.as_deref()).await?);
    let model_name = session.model.name.clone();
    if let (Some(status), None, [word]) = (&status, scope.model, &args.prompt[..])
        && status.models.iter().any(|model| model.name == *word)
        && io::stderr().is_terminal()
    {
        note("(This sends the name as a message. To chat with that model, pass it to --model.)");
    }
    let local = status.as_ref().map(|status| {
        let name = format!("node {}", status.labels().get(status.node_id).unwrap_or(&status.name));
        Node::local(name, &status.api)
    });
    let api = ChatApi::new(super::key::for_requests(data, api_key).await)?;
    // Refuse an embedding model before the user types a message. Other errors are left to the first request.
    if let (Some(node), Some(id)) = (&local, session.model.id.as_deref())
        && let Ok(Ok(listed)) = tokio::time::timeout(api::LISTING_TIMEOUT, api.model(node, id)).await
    {
        listed.check_chats(&model_name)?;
    }
    let mut nodes = Failover::new(api, local, args.fallback.clone()).expect("a local node or a fallback");
    if args.prompt.is_empty() {
        // Learn the fallback nodes now, in case the local node fails before the first message.
        nodes.learn_nodes().await;
    }
    let attached = std::mem::take(&mut args.attached);
    let mut conversation = Conversation {
        nodes,
        session,
        attached,
        shows_speed: args.verbose,
        wraps_words: !args.nowordwrap,
        omitted_images: 0,
        route: None,
        busy_nodes: Vec::new(),
    };
    conversation.note_busy_nodes(status.map(|status| status.deployment.busy_nodes).unwrap_or_default());
    if args.prompt.is_empty() && io::stdin().is_terminal() {
        note(format_args!("Chatting with {}. /help lists commands; Ctrl-D quits.", model_name));
        let mut terminate = StopSignals::new(&[Stop::Terminate])?;
        // Dropping the chat restores the terminal.
        return tokio::select! {
            ended = interactive::run(&mut conversation, data) => ended,
            _ = terminate.next() => Err(Failure::new("terminated")),
        };
    }
    match scripted(&mut conversation, args).await {
        // Stdout was closed, as in `coel run ... | head`.
        Err(ReplyError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        ended => Ok(ended?),
    }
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
        let name = scope.model.unwrap_or("the mesh's default model").to_owned();
        let base = scope.model.map(str::to_owned);
        return Ok(ChosenModel { id, name, base, adapter: adapter.map(str::to_owned) });
    };
    let model = selected_model(status)?;
    let base = Some(model.name.clone());
    let Some(adapter) = adapter else {
        return Ok(ChosenModel { id: Some(model.id.clone()), name: model.name.clone(), base, adapter: None });
    };
    // Pin the version's id, so that failover continues with the same weights.
    let id = adapters::pinned_id(scope, adapter).await?;
    Ok(ChosenModel { id: Some(id), name: adapter.to_owned(), base, adapter: Some(adapter.to_owned()) })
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
    if !args.prompt.is_empty() {
        let prompt = args.prompt.join(" ");
        let message = read_input(move || stdin::before_prompt(prompt, args.stdin)).await?;
        return conversation.send(&message).await;
    }
    let mut lines = stdin::Lines::default();
    loop {
        let (line, rest) = read_input(move || Ok((lines.read()?, lines))).await?;
        let Some(line) = line else { return Ok(()) };
        if !line.is_empty() {
            conversation.send(&line).await?;
        }
        lines = rest;
    }
}

async fn read_input<T: Send + 'static>(read: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, ReplyError> {
    let read = until_ctrl_c(input::on_thread(read)).await.ok_or(ReplyError::Interrupted)?;
    // The outer error is from the thread, and the inner one from the read.
    read.and_then(|text| text).map_err(ReplyError::Input)
}

struct Conversation {
    nodes: Failover,
    session: Session,
    shows_speed: bool,
    wraps_words: bool,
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
    fn attach(&mut self, path: &str) -> anyhow::Result<()> {
        self.attached.push(images::read(&clean(path)?)?);
        Ok(())
    }

    /// Forgets the messages, and keeps the settings.
    fn clear(&mut self) {
        self.session.messages.clear();
        self.attached.clear();
        self.omitted_images = 0;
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
        self.session.messages.push(images::message(std::mem::take(&mut self.attached), message));
        // This client drops old images before sending, and the node may omit more.
        let unsent_images = images::omit_oldest(&mut self.session.messages);
        let mut reply = ReplyPrinter::new(self.wraps_words);
        let request = self.session.request();
        let prompt = self.session.prompt();
        let streamed = until_ctrl_c(self.nodes.stream(&request, &prompt, |delta| reply.print(delta))).await;
        let streamed = streamed.unwrap_or(Err(ReplyError::Interrupted));
        let line_ended = reply.end(matches!(streamed, Ok(_) | Err(ReplyError::Interrupted)));
        if streamed.is_ok() || !reply.content.is_empty() {
            self.session.messages.push(json!({ "role": "assistant", "content": reply.content }));
        } else {
            self.session.messages.pop();
        }
        let Finished { was_cut_off, route, omitted_images, speed } = streamed?;
        line_ended.map_err(ReplyError::Output)?;
        if let Some(speed) = speed.filter(|_| self.shows_speed) {
            note(speed);
        }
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
    shown_content: ShownText,
    shown_reasoning: ShownText,
}

/// Text as it is written: escaped and wrapped for a terminal, and unchanged otherwise.
struct ShownText {
    escaped: ReplyText,
    wrap: Option<WordWrap>,
}

impl ShownText {
    fn new(is_for_terminal: bool, columns: Option<usize>) -> Self {
        Self { escaped: ReplyText::new(is_for_terminal), wrap: columns.map(WordWrap::new) }
    }

    fn push(&mut self, piece: &str) -> String {
        let escaped = self.escaped.push(piece);
        match &mut self.wrap {
            Some(wrap) => wrap.push(&escaped),
            None => escaped.into_owned(),
        }
    }

    fn finish(&mut self) -> String {
        let rest = self.escaped.finish();
        match &mut self.wrap {
            Some(wrap) => wrap.push(rest) + &wrap.finish(),
            None => rest.to_owned(),
        }
    }
}

impl ReplyPrinter {
    fn new(wraps_words: bool) -> Self {
        let columns = terminal_columns().filter(|_| wraps_words);
        let shown_content = ShownText::new(io::stdout().is_terminal(), columns);
        let shown_reasoning = ShownText::new(true, columns);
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
            let _ = writeln!(io::stderr(), "\x1b[2m{}\x1b[0m\n", self.shown_reasoning.finish());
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
