//! The error for a prompt that does not fit.
//!
//! Clients recognize this error by its wording, and then compact their history. The first sentence of the message
//! matches Anthropic's API, because Claude Code and opencode look for that text. The second matches OpenAI's API, for
//! LiteLLM.

use coel_api::service::ServiceError;

/// The pool size that a refusal advises is a multiple of this.
const ADVICE_STEP_TOKENS: usize = 1024;

/// The context length, for prompt and completion together, tagged with its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Context(usize),
    /// The KV cache of this node.
    Node(usize),
    /// The KV cache of the smallest stage on the route with the largest context.
    Stages(usize),
}

impl Limit {
    pub fn tokens(self) -> usize {
        let (Self::Context(tokens) | Self::Node(tokens) | Self::Stages(tokens)) = self;
        tokens
    }

    /// Refuses a prompt that leaves no token for the completion. `messages` is the number of chat messages, or 0 if the
    /// prompt is not a chat.
    pub fn check(self, prompt_tokens: usize, messages: usize) -> Result<(), ServiceError> {
        if prompt_tokens < self.tokens() { Ok(()) } else { Err(self.exceeded_by(prompt_tokens, messages)) }
    }

    /// The error for a request that hit this limit after being admitted under a larger one. `tokens` includes its
    /// completion so far.
    pub fn shrunk(self, tokens: usize) -> ServiceError {
        self.check(tokens, 0).err().unwrap_or_else(|| {
            ServiceError::NotReady(format!(
                "the KV cache has shrunk to {} tokens; send the request again",
                self.tokens()
            ))
        })
    }

    fn exceeded_by(self, prompt_tokens: usize, messages: usize) -> ServiceError {
        let enough = (prompt_tokens + 1).next_multiple_of(ADVICE_STEP_TOKENS);
        let remedy = match self {
            Self::Context(_) => ", including the completion: shorten the prompt".to_owned(),
            Self::Node(_) => format!(
                " on this node, which is the size of its KV cache: shorten the prompt, or restart the node with a larger \
                 --memory or --kv-tokens (this prompt needs --kv-tokens {enough})"
            ),
            Self::Stages(_) => format!(
                " in this mesh, which is the KV cache size of the smallest stage on the largest route: shorten the \
                 prompt, or restart the stages' nodes with a larger --memory or --kv-tokens (this prompt needs \
                 --kv-tokens {enough})"
            ),
        };
        let limit = self.tokens();
        let maximum = self.tokens().saturating_sub(1);
        let chat = if messages > 1 { format!(". The chat has {messages} messages") } else { String::new() };
        ServiceError::ContextExceeded(format!(
            "prompt is too long: {prompt_tokens} tokens > {maximum} maximum. This model's maximum context length is {limit} \
             tokens{remedy}{chat}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_maximum_is_the_longest_prompt_that_is_accepted() {
        for limit in [Limit::Context(64), Limit::Node(64), Limit::Stages(64)] {
            assert_eq!(limit.check(63, 0), Ok(()));
            let Err(ServiceError::ContextExceeded(message)) = limit.check(64, 0) else { panic!("{limit:?}") };
            let expected =
                "prompt is too long: 64 tokens > 63 maximum. This model's maximum context length is 64 tokens";
            assert!(message.starts_with(expected), "{message}");
            assert_eq!(limit.shrunk(64), ServiceError::ContextExceeded(message));
            assert_matches!(limit.shrunk(63), ServiceError::NotReady(_));
        }
    }

    #[test]
    fn the_pool_size_that_a_refusal_names_accepts_the_prompt() {
        for limit in [Limit::Node, Limit::Stages] {
            for prompt_tokens in [64, 1023, 1024, 32_000] {
                let message = limit(64).check(prompt_tokens, 0).unwrap_err().to_string();
                let (_, advice) = message.rsplit_once("--kv-tokens ").unwrap();
                let tokens = advice.split(')').next().unwrap().parse().unwrap();
                assert_eq!(limit(tokens).check(prompt_tokens, 0), Ok(()));
            }
        }
    }
}
