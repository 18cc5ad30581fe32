//! One alternative of a [`Constraint`](super::Constraint): tracks a reply through an optional preamble, the reasoning,
//! and the form's grammar.

use std::sync::Arc;

use llguidance::Matcher;

use super::gate::Gate;
use super::preamble::Role;
use super::{Allowed, GrammarError, Tokens};
use crate::text::answer::CallFormat;
use crate::text::markup::Markers;
use crate::text::reasoning::Reasoning;

/// The kind of reply that a branch describes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Answer,
    Calls,
    /// Calls that began before `</think>`. Once they are complete, the reply may end there.
    CallsInReasoning,
}

/// The position of a reply in one grammar.
#[derive(Clone)]
pub(super) struct Branch {
    pub kind: Kind,
    matcher: Matcher,
    tokens: Arc<Tokens>,
    reasoning: Reasoning,
    /// Whether the reply is in unconstrained reasoning, so that the form's grammar begins only after it.
    is_waiting: bool,
    /// Whether the reply may begin with `<think>`, because the grammar itself describes the reasoning.
    may_reason: bool,
    /// The grammar of the reply's preamble, until that has ended.
    preamble: Option<(Matcher, Role)>,
    /// Whether the preamble has consumed a token.
    has_begun: bool,
    /// Leaves the reply free until it begins a call.
    gate: Option<Gate>,
    /// The gate while the grammar has the reply, with the grammar's start.
    passed: Option<(Gate, Matcher)>,
    /// Whether the gate has seen the opening of a call in the reasoning.
    has_call_in_reasoning: bool,
    /// The mask of the next token, once it is computed.
    mask: Option<Allowed>,
}

impl Branch {
    pub fn new(kind: Kind, matcher: Matcher, tokens: Arc<Tokens>, may_reason: bool) -> Self {
        let reasoning = Reasoning::Possible(Vec::new());
        Self {
            kind,
            matcher,
            tokens,
            reasoning,
            is_waiting: false,
            may_reason,
            preamble: None,
            has_begun: false,
            gate: None,
            passed: None,
            has_call_in_reasoning: false,
            mask: None,
        }
    }

    pub fn with_preamble(self, matcher: Matcher, role: Role) -> Self {
        Self { preamble: Some((matcher, role)), ..self }
    }

    /// Lets any reasoning and text precede the calls of the `strict` tools and the `others`, or replace them.
    pub fn with_gate(self, strict: &[String], others: &[String], format: CallFormat) -> Self {
        let gate = Gate::new(&self.matcher, strict, others, format, self.tokens.clone());
        Self { gate: Some(gate), may_reason: true, ..self }
    }

    fn pass_gate(&mut self) {
        if let Some(gate) = self.gate.take() {
            self.passed = Some((gate, self.matcher.clone()));
        }
    }

    /// The gate, if the reply ends with a marker that it may only be mentioning. The reasoning has its own branch for
    /// that.
    fn undecided_gate(&self) -> Option<&Gate> {
        let (gate, _) = self.passed.as_ref()?;
        (self.kind != Kind::CallsInReasoning && gate.is_undecided()).then_some(gate)
    }

    /// Frees the reply again if `token` shows that the marker before it begins no call.
    fn leave_mention(&mut self, token: u32) {
        let is_mention = self.undecided_gate().is_some_and(|gate| gate.prose().contains(token as usize))
            && !self.matcher.compute_mask().is_ok_and(|mask| Allowed(mask).contains(token as usize));
        if let Some((mut gate, start)) = self.passed.take_if(|_| is_mention) {
            gate.reset();
            self.gate = Some(gate);
            self.matcher = start;
        }
    }

    /// Whether the reply is in free text or reasoning before a gate, and any token may come next.
    pub fn allows_all(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| self.is_waiting || gate.allows_all()) && self.barred().is_empty()
    }

    /// Whether the next token has to continue the preamble.
    fn is_in_preamble(&self) -> bool {
        self.preamble.as_ref().is_some_and(|(_, role)| self.has_begun || *role == Role::Required)
    }

    pub fn after_reasoning(self) -> Self {
        Self { reasoning: Reasoning::Open(Vec::new()), is_waiting: true, preamble: None, mask: None, ..self }
    }

    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// A new branch in which `token` starts the tool calls inside the reasoning. `None` unless this branch expects
    /// calls after the reasoning and they can start with `token`.
    pub fn call_in_reasoning(&self, token: u32) -> Option<Self> {
        if self.kind != Kind::Calls || !self.is_waiting {
            return None;
        }
        let mut begun = Self {
            kind: Kind::CallsInReasoning,
            reasoning: Reasoning::Over,
            is_waiting: false,
            mask: None,
            ..self.clone()
        };
        begun.pass_gate();
        begun.allows(token).then_some(begun)
    }

    pub fn is_reasoning(&self) -> bool {
        self.is_in_preamble() || matches!(self.reasoning, Reasoning::Open(_))
    }

    pub fn allowed(&mut self) -> Result<&Allowed, GrammarError> {
        let mask = match self.mask.take() {
            Some(mask) => mask,
            None => self.compute_mask()?,
        };
        Ok(self.mask.insert(mask))
    }

    pub fn allows(&mut self, token: u32) -> bool {
        self.allowed().is_ok_and(|mask| mask.contains(token as usize))
    }

    fn compute_mask(&mut self) -> Result<Allowed, GrammarError> {
        let Some((preamble, _)) = &mut self.preamble else { return self.allowed_in_form() };
        let mut allowed = preamble.compute_mask().map_err(|error| GrammarError::from_llguidance(&error.to_string()))?;
        // An end token that is not declared special would match as text.
        self.tokens.trie().eos_tokens().iter().for_each(|end| allowed.set(*end as usize, false));
        if !self.is_in_preamble() {
            // The preamble is optional and has not begun, so the form may start instead.
            allowed.or(&self.allowed_in_form()?.0);
        }
        Ok(Allowed(allowed))
    }

    fn allowed_in_form(&mut self) -> Result<Allowed, GrammarError> {
        let allowed = if self.is_waiting {
            Allowed::uniform(self.tokens.trie().vocab_size(), true)
        } else if let Some(gate) = &self.gate {
            gate.allowed(&self.matcher)
        } else {
            let mask = self.matcher.compute_mask_or_eos();
            let mut mask = mask.map_err(|error| GrammarError::from_llguidance(&error.to_string()))?;
            if let Some(gate) = self.undecided_gate() {
                mask.or(&gate.prose().0);
            }
            Allowed(mask)
        };
        let barred = self.barred();
        if barred.is_empty() {
            return Ok(allowed);
        }
        let mut narrowed = allowed.clone();
        barred.into_iter().for_each(|token| narrowed.set(token as usize, false));
        // If the grammar allows only barred tokens, allow them anyway, since the reply could not continue otherwise.
        Ok(if narrowed.count() == 0 { allowed } else { narrowed })
    }

    /// The tokens to mask out so that the reply cannot bypass the grammar, for example by ending inside its reasoning.
    fn barred(&self) -> Vec<u32> {
        let closing_tokens_where = |is_barred: &dyn Fn(&[u8]) -> bool| {
            self.tokens.closing.iter().copied().filter(|token| is_barred(self.tokens.text(*token))).collect::<Vec<_>>()
        };
        // A reply before a gate need not have a call, so it may end anywhere unless that leaves one unconstrained.
        let may_end = self.gate.is_some() && !self.has_call_in_reasoning;
        let ends: &[u32] = if may_end { &[] } else { self.tokens.trie().eos_tokens() };
        match self.reasoning {
            Reasoning::Possible(_) if !self.may_reason => {
                closing_tokens_where(&|text| self.reasoning.is_opened_by(text))
            }
            // The grammar consumes whole tokens, so the token that closes the reasoning must not contain anything but
            // white space after the closing tag.
            Reasoning::Open(_) if self.is_waiting => {
                let overruns =
                    |text: &[u8]| self.reasoning.past_end(text).is_some_and(|rest| !rest.trim_ascii().is_empty());
                let calls: Vec<_> = self.tokens.markers.iter().flat_map(Markers::interrupting).collect();
                [ends, &closing_tokens_where(&overruns), &calls].concat()
            }
            Reasoning::Open(_) => ends.to_vec(),
            // Without an answer, an unconstrained call at the end of the reasoning would count.
            Reasoning::Over if self.gate.as_ref().is_some_and(Gate::is_at_start) => ends.to_vec(),
            Reasoning::Possible(_) | Reasoning::Over => Vec::new(),
        }
    }

    /// Returns whether the token belongs to the preamble.
    fn accept_in_preamble(&mut self, token: u32) -> Result<bool, GrammarError> {
        let is_due = self.is_in_preamble();
        let Some((mut preamble, role)) = self.preamble.take() else { return Ok(false) };
        // An optional preamble is discarded if the first token does not start it.
        if !is_due && !preamble.compute_mask().is_ok_and(|mask| Allowed(mask).contains(token as usize)) {
            return Ok(false);
        }
        preamble.consume_token(token).map_err(|error| GrammarError::from_llguidance(&error.to_string()))?;
        if !preamble.is_stopped() {
            self.preamble = Some((preamble, role));
            self.has_begun = true;
        } else if role == Role::OpensReasoning {
            self.reasoning = Reasoning::Open(Vec::new());
            self.is_waiting = true;
        }
        Ok(true)
    }

    /// Advances by an allowed token.
    pub fn accept(&mut self, token: u32) -> Result<(), GrammarError> {
        self.mask = None;
        if self.accept_in_preamble(token)? {
            return Ok(());
        }
        self.reasoning = self.reasoning.after(self.tokens.text(token));
        if self.is_waiting {
            self.is_waiting = self.is_reasoning();
            if let Some(gate) = &mut self.gate {
                self.has_call_in_reasoning |= gate.accept(token).is_some();
                if !self.is_waiting {
                    gate.restart();
                }
            }
            return Ok(());
        }
        self.leave_mention(token);
        let tokens = match &mut self.gate {
            Some(gate) if matches!(self.reasoning, Reasoning::Open(_)) => {
                gate.restart();
                self.is_waiting = true;
                None
            }
            Some(gate) => gate.accept(token),
            None => (!self.matcher.is_stopped()).then(|| vec![token]),
        };
        let Some(tokens) = tokens else { return Ok(()) };
        self.pass_gate();
        self.matcher.consume_tokens(&tokens).map_err(|error| GrammarError::from_llguidance(&error.to_string()))?;
        let is_complete = self.matcher.is_stopped();
        if let Some((gate, start)) = self.passed.take_if(|(gate, _)| gate.follow(&tokens, is_complete)) {
            self.gate = Some(gate);
            self.matcher = start;
        }
        Ok(())
    }
}
