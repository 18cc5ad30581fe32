//! The tokenized examples of a run. They are saved with it, because a chat template may insert the current date.

use std::collections::HashSet;

use coel_model::text::model::TextModel;
use serde::{Deserialize, Serialize};

use super::{
    Job,
    replay::{CHAT, History},
};
use crate::{
    Error,
    data::{Encoder, Example, overview},
    general,
    plan::{self, Purpose},
};

/// The number of replayed examples on which the loss is reported.
const REPLAY_SAMPLE: usize = 16;

#[derive(Serialize, Deserialize)]
pub(super) struct Examples {
    pub training: Vec<Example>,
    pub validation: Vec<Example>,
    /// In the order of use, as are `anchors`.
    pub replay: Vec<Example>,
    pub anchors: Vec<Example>,
    pub anchors_per_step: usize,
    pub general: Vec<Example>,
}

/// Messages for the user from encoding.
#[derive(Default)]
pub(super) struct Remarks {
    pub notes: Vec<String>,
    /// The paragraph of the overview that lists the fields left out.
    pub left_out: Option<String>,
}

impl Examples {
    /// Fails with every problem of the data.
    pub fn encode(job: &Job, history: &History, text: &TextModel, context: usize) -> Result<(Self, Remarks), Error> {
        let settings = &job.settings;
        let mut encoder = Encoder::new(text, settings, context);
        let training = encoder.encode(&job.data, "training");
        let validation = job.validation.as_ref().map(|dataset| encoder.encode(dataset, "validation"));
        let left_out = overview::fields(&encoder.left_out);
        let mut earlier = Vec::new();
        if settings.replay > 0 {
            for (name, dataset) in &history.found {
                earlier.extend(encoder.encode_earlier(dataset, name.ends_with(CHAT)));
            }
        }
        if !encoder.problems.is_empty() {
            encoder.problems.sort();
            encoder.problems.dedup();
            return Err(Error::BadData(encoder.problems));
        }

        let mut notes = std::mem::take(&mut encoder.notes);
        let (training, validation) = match validation {
            Some(validation) => (training.concat(), validation.concat()),
            None if training.is_empty() => (Vec::new(), Vec::new()),
            None => plan::split(training, settings).ok_or_else(|| {
                Error::Invalid(
                    "the data has one example, so none can be held out; add more, or give --validation FILE".into(),
                )
            })?,
        };
        for (examples, what) in [(&training, "training"), (&validation, "validation")] {
            if examples.is_empty() {
                return Err(Error::Invalid(format!("no {what} example fits --max-length {}", settings.max_length)));
            }
        }
        let held: HashSet<_> = validation.iter().collect();
        if training.iter().any(|example| held.contains(example)) {
            notes.push(
                "Some validation examples are in the training data too, so validation loss is optimistic.".into(),
            );
        }
        let order = plan::shuffled(earlier.len(), settings.seed, Purpose::Replay, 0).into_iter();
        let replay = order.map(|index| &earlier[index]).filter(|example| !held.contains(example)).cloned().collect();

        let length_max = settings.max_length.min(context);
        let targets = training.iter().map(Example::target_count).sum::<usize>();
        let targets_per_step = targets * settings.batch_size.min(training.len()) / training.len();
        let anchors_per_step = general::anchors_per_step(targets_per_step);
        let count = anchors_per_step * plan::steps(settings, training.len());
        let anchors = match settings.kl_weight > 0.0 {
            true => general::anchors(&encoder, job.kl_text.as_deref(), count, length_max, settings.seed)?,
            false => Vec::new(),
        };
        let (general, note) = general::gate(&encoder, job.general_text.as_deref(), length_max)?;
        notes.extend(note);
        Ok((Self { training, validation, replay, anchors, anchors_per_step, general }, Remarks { notes, left_out }))
    }

    /// The most rows in any sequence.
    pub fn longest(&self) -> usize {
        let all = [&self.training, &self.validation, &self.replay, &self.anchors, &self.general];
        all.into_iter().flatten().map(|example| example.inputs().len()).max().unwrap_or(1)
    }

    pub fn replay_sample(&self) -> &[Example] {
        &self.replay[..self.replay.len().min(REPLAY_SAMPLE)]
    }
}
