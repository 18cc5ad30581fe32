//! Checks `same_answers` for nodes that are not batch-invariant, whose replies to one request may diverge at a
//! near-tie.

use anyhow::Result;

use super::scenario::Scenario;
use super::workload::{Outcome, Prompt, Request};
use crate::checkpoint::budget::Budget;
use crate::checkpoint::reference::{Comparison, Reference};

/// A note for the report's list of comparison conditions.
pub const NOTE: &str = "The nodes compute with burn, which is not batch-invariant. Where the two runs' replies differ, each \
                        must equal greedy decoding on tuned kernels up to a near-tie.";

/// A failure message for the first pair of replies whose difference is not explained by a near-tie. Blocks while it
/// computes.
///
/// # Errors
/// If the model cannot be opened.
pub fn unexplained(
    scenario: &Scenario,
    requests: &[Request],
    undisturbed: &[Outcome],
    disturbed: &[Outcome],
) -> Result<Option<String>> {
    // The disturbed run may repeat the requests.
    let pairs = requests.iter().zip(undisturbed).cycle().zip(disturbed);
    let mut differing = pairs.filter(|((_, before), after)| before.differs_from(after)).peekable();
    if differing.peek().is_none() {
        return Ok(None);
    }
    let model = scenario.model.clone().unwrap_or_else(crate::bundled_model);
    let reference = Reference::open(&model, Budget::of(&model)?.kv_tokens)?;
    for ((request, before), after) in differing {
        let (Prompt::Question(prompt) | Prompt::Text(prompt)) = &request.prompt;
        let is_chat = matches!(request.prompt, Prompt::Question(_));
        for reply in [&before.text, &after.text] {
            let compared = reference.compare(prompt, is_chat, scenario.workload.max_tokens, reply)?;
            if matches!(compared, Comparison::Different { .. }) {
                return Ok(Some(format!(
                    "a reply differs from that of the undisturbed run, and not at a near-tie: {:?} instead of {:?}",
                    after.text, before.text
                )));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn replies_that_differ_without_a_tie_fail() {
        let prompt = Prompt::Question("What is the capital of France?".into());
        let requests = [Request { at: Duration::ZERO, node: 0, prompt }];
        let reply = |text: &str| [Outcome { text: text.into(), ..Outcome::default() }];
        let check = |after| unexplained(&Scenario::default(), &requests, &reply("Paris."), &reply(after)).unwrap();
        assert_eq!(check("Paris."), None);
        assert!(check("Rome.").unwrap().contains("\"Rome.\" instead of \"Paris.\""));
    }
}
