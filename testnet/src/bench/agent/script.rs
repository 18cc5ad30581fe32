//! The scripted chats that the servers get, and the number of their tokens that even a perfect cache must compute.
//!
//! The assistant's messages are part of the script, so no prompt depends on a server's replies.

use std::mem;

use anyhow::{Context, Result, ensure};
use coel_model::text::chat::{Conversation, Message, ToolCall};
use coel_model::text::model::TextModel;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::checkpoint::prompts::Prompts;
use crate::cluster::stages::MODEL;

const REPLY_TOKENS: usize = 40;

/// A group of requests, named after its task or after the event that precedes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Work(&'static str),
    Restart,
    Unload,
}

impl Phase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Work(name) => name,
            Self::Restart => "after a restart",
            Self::Unload => "after an unload",
        }
    }
}

pub(super) struct Turn {
    pub body: Value,
    /// The prompt's tokens after its longest common prefix with any earlier prompt.
    pub new_tokens: usize,
}

pub(super) struct Script {
    pub prompts: Prompts,
    text: TextModel,
    context_tokens: usize,
    /// Replies repeat this token, so that random weights also give valid text.
    reply_token: u32,
    /// The prompt tokens of every turn so far.
    earlier: Vec<Vec<u32>>,
    /// The turns of the current phase.
    turns: Vec<Turn>,
}

impl Script {
    pub fn new(text: TextModel, context_tokens: usize) -> Result<Self> {
        let prompts = Prompts::with_tokenizer(&text.tokenizer)?;
        let reply_token = text.tokenizer.encode("g", false)?.pop().context("the tokenizer drops letters")?;
        Ok(Self { prompts, text, context_tokens, reply_token, earlier: Vec::new(), turns: Vec::new() })
    }

    /// A coding agent's day. Its longest prompt has up to about 20,000 tokens.
    pub fn day(&mut self, seed: u64) -> Result<Vec<(Phase, Vec<Turn>)>> {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut phases = Vec::new();
        let mut main = self.agent(rng.random_range(4000..5000));
        let mut second = main.clone();
        let title = self.agent(300);
        let mut helper = self.agent(800);
        self.call_tools(&mut main, 4, 600, None)?;
        self.record_turn(&title)?;
        phases.push(self.end_phase(Phase::Work("first task")));

        // A server that lets the template drop this reasoning at the next user message rewrites the whole loop.
        let reasoning = Some("I should read the next file.");
        self.ask(&mut main, "Do it.")?;
        self.call_tools(&mut main, rng.random_range(10..14), rng.random_range(150..350), reasoning)?;
        phases.push(self.end_phase(Phase::Work("second task")));

        self.call_tools(&mut helper, rng.random_range(10..14), 200, None)?;
        self.call_tools(&mut main, 2, 200, None)?;
        phases.push(self.end_phase(Phase::Work("sub-agent")));

        self.ask(&mut main, "Now add a test.")?;
        self.call_tools(&mut main, 4, rng.random_range(150..350), reasoning)?;
        phases.push(self.end_phase(Phase::Work("third task")));

        self.call_tools(&mut second, 1, 90, None)?;
        phases.push(self.end_phase(Phase::Work("new chat")));

        self.call_tools(&mut main, 1, 200, None)?;
        phases.push(self.end_phase(Phase::Restart));
        Ok(phases)
    }

    /// A chat about a text of `tokens`, with one more turn after a restart and one after an unload.
    pub fn long_chat(&mut self, tokens: usize) -> Result<Vec<(Phase, Vec<Turn>)>> {
        let mut chat = Conversation::from(vec![Message::user(self.prose(tokens))]);
        self.record_turn(&chat)?;
        let mut phases = vec![self.end_phase(Phase::Work("cold"))];
        for phase in [Phase::Restart, Phase::Unload] {
            self.ask(&mut chat, "Go on.")?;
            phases.push(self.end_phase(phase));
        }
        Ok(phases)
    }

    /// A request without a prompt, whose reply has exactly `max_tokens`.
    pub fn request(&self, max_tokens: usize) -> Value {
        let token = self.reply_token.to_string();
        json!({"model": MODEL, "max_tokens": max_tokens, "temperature": 0, "logit_bias": {token: 100}})
    }

    /// Takes the turns recorded since the previous phase, and labels them as `phase`.
    fn end_phase(&mut self, phase: Phase) -> (Phase, Vec<Turn>) {
        (phase, mem::take(&mut self.turns))
    }

    fn prose(&mut self, tokens: usize) -> String {
        self.text.tokenizer.decode(&self.prompts.take(tokens))
    }

    fn agent(&mut self, system_tokens: usize) -> Conversation {
        let parameters = json!({"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]});
        let function = json!({"name": "read", "description": "Reads a file.", "parameters": parameters});
        Conversation {
            messages: vec![Message::new("system", self.prose(system_tokens)), Message::user("Find the bug.")],
            tools: vec![json!({"type": "function", "function": function})],
            ..Conversation::default()
        }
    }

    fn ask(&mut self, chat: &mut Conversation, text: &str) -> Result<()> {
        chat.messages.extend([Message::new("assistant", "Done."), Message::user(text)]);
        self.record_turn(chat)
    }

    /// Adds `steps` calls with results of `tokens`, and records a turn after each.
    fn call_tools(
        &mut self,
        chat: &mut Conversation,
        steps: u32,
        tokens: usize,
        reasoning: Option<&str>,
    ) -> Result<()> {
        for _ in 0..steps {
            // Mistral's templates require ids of nine characters.
            let id = format!("call{:05}", chat.messages.len());
            let calls = vec![ToolCall { id: id.clone(), name: "read".into(), arguments: json!({"path": id}) }];
            chat.messages.extend([
                Message { calls, reasoning: reasoning.map(Into::into), ..Message::new("assistant", "") },
                Message { call_id: Some(id), ..Message::new("tool", self.prose(tokens)) },
            ]);
            self.record_turn(chat)?;
        }
        Ok(())
    }

    /// Adds a request with the whole `chat` to the current phase.
    fn record_turn(&mut self, chat: &Conversation) -> Result<()> {
        // The least possible is that of the prompts which a node renders by default.
        let mut rendered = chat.clone();
        coel_api::http::thinking::set_history_switches(&mut rendered, true);
        let prompt = self.text.chat_prompt(&rendered)?;
        let needed = prompt.len() + REPLY_TOKENS;
        let context = self.context_tokens;
        ensure!(needed <= context, "a request needs {needed} tokens, but the context has {context}");
        let mut body = self.request(REPLY_TOKENS);
        body["messages"] = chat.messages.iter().map(to_openai).collect();
        if !chat.tools.is_empty() {
            body["tools"] = json!(chat.tools);
        }
        self.turns.push(Turn { body, new_tokens: new_tokens(&prompt, &self.earlier) });
        self.earlier.push(prompt);
        Ok(())
    }
}

fn new_tokens(prompt: &[u32], earlier: &[Vec<u32>]) -> usize {
    let shared = earlier.iter().map(|other| prompt.iter().zip(other).take_while(|(a, b)| a == b).count());
    prompt.len() - shared.max().unwrap_or(0)
}

fn to_openai(message: &Message) -> Value {
    let mut object = json!({"role": message.role, "content": message.content});
    for (name, text) in [("reasoning_content", &message.reasoning), ("tool_call_id", &message.call_id)] {
        if let Some(text) = text {
            object[name] = json!(text);
        }
    }
    if !message.calls.is_empty() {
        // OpenAI's API takes the arguments as a string of JSON.
        let encode =
            |call: &ToolCall| ToolCall { arguments: call.arguments.to_string().into(), ..call.clone() }.to_json();
        object["tool_calls"] = message.calls.iter().map(encode).collect();
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_tokens_follow_the_longest_prefix_of_any_earlier_prompt() {
        let earlier = [vec![1, 2, 3, 9, 5], vec![1, 7]];
        assert_eq!(new_tokens(&[1, 2, 3, 4, 5], &earlier), 2);
        assert_eq!(new_tokens(&[1, 2], &earlier), 0);
        assert_eq!(new_tokens(&[1, 2], &[]), 2);
    }
}
