//! The form that an answer must have, beside the forward pass.
//!
//! Owns [`Guide`]. The invariants: an answer without a form is sampled from untouched logits; and thoughts that the template has
//! begun are free, the form begins after them.

use std::sync::Arc;

use coel_model::generation;
use coel_model::text::grammar::{Allowed, Constraint, Form, GrammarError};
use coel_model::text::sequence::Emitted;

use super::completion::End;
use super::prompt::{Encoding, THOUGHTS_END};
use crate::base::system::run_blocking;
use crate::catalog::registry::ModelMeta;
use coel_api::service::ServiceError;

/// Forms up to this length compile in some milliseconds; longer ones may take seconds.
const SHORT_BYTES: usize = 8 << 10;

/// Says what may come next in one answer.
#[derive(Clone, Default)]
pub(super) struct Guide {
    constraint: Option<Constraint>,
    /// The end of the thoughts so far, while there are some.
    thoughts: Option<String>,
    /// The field that asks for the form.
    param: &'static str,
}

/// A form that cannot be enforced, which may show only in the middle of an answer.
fn fault(param: &'static str, error: &GrammarError) -> ServiceError {
    let message = format!("cannot enforce the structured output that `{param}` asks for: {error}");
    ServiceError::Invalid { param: Some(param), message }
}

impl Guide {
    /// For answers of this form, which begin with thoughts if the template has begun them.
    ///
    /// # Errors
    /// A form that cannot be enforced, with the field that asks for it.
    pub async fn new(
        meta: Arc<ModelMeta>,
        turns: &Encoding,
        form: Option<Form>,
        thinking: bool,
    ) -> Result<Self, ServiceError> {
        let Some(form) = form else { return Ok(Self::default()) };
        let turn = turns.turn(form.length() <= SHORT_BYTES).await?;
        let param = if matches!(form, Form::Calls { .. }) { "tools" } else { "response_format" };
        let constraint = run_blocking(move || {
            let _turn = turn;
            meta.text.constrain(&form)
        })
        .await;
        let constraint = constraint.map_err(|error| fault(param, &error))?;
        Ok(Self { constraint: Some(constraint), thoughts: thinking.then(String::new), param })
    }
}

impl generation::Guide<End> for Guide {
    fn is_free(&self) -> bool {
        self.constraint.is_none()
    }

    fn allowed(&mut self) -> Result<Option<Allowed>, End> {
        let Some(constraint) = self.constraint.as_mut().filter(|_| self.thoughts.is_none()) else { return Ok(None) };
        Ok(Some(constraint.allowed().map_err(|error| fault(self.param, &error))?))
    }

    fn accept(&mut self, emitted: &Emitted) -> Result<(), End> {
        let Some(constraint) = &mut self.constraint else { return Ok(()) };
        if let Some(thoughts) = &mut self.thoughts {
            thoughts.push_str(&emitted.text);
            if thoughts.contains(THOUGHTS_END) {
                self.thoughts = None;
            }
            return Ok(());
        }
        Ok(constraint.accept(emitted.token).map_err(|error| fault(self.param, &error))?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_model::generation::Guide as _;
    use coel_model::text::model::TextModel;
    use coel_model::weights::checkpoint::Checkpoint;

    use super::*;

    #[test]
    fn the_form_begins_after_the_thoughts() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture");
        let text = TextModel::open(&Checkpoint::open(&fixture).unwrap()).unwrap();
        let constraint = text.constrain(&Form::Regex("yes".into())).unwrap();
        let mut guide = Guide { constraint: Some(constraint), thoughts: Some(String::new()), param: "response_format" };
        for piece in ["Is it? ", "No.</th", "ink>"] {
            assert!(guide.allowed().unwrap().is_none(), "{piece}");
            guide
                .accept(&Emitted { token: 5, text: piece.into(), logprobs: None, finish: None, stopped_by: None })
                .unwrap();
        }
        let allowed = guide.allowed().unwrap();
        let yes = text.tokenizer.encode("yes", false).unwrap()[0];
        let mut scores = vec![0.0; text.tokenizer.vocab_size()];
        allowed.expect("a form").apply(&mut scores);
        assert!(scores[yes as usize] == 0.0 && scores.iter().filter(|score| **score == 0.0).count() < 10);
        guide
            .accept(&Emitted { token: yes, text: "yes".into(), logprobs: None, finish: None, stopped_by: None })
            .unwrap();
    }
}
