//! The training loop: baselines, expert choice, steps, validation and checkpoints.

use std::time::{Duration, Instant};

use coel_adapters::{LayerAdapter, Target, trunk_targets};
use coel_autodiff::{Device, Memory};
use coel_weights::{atomic_file, input::fault};

use super::{
    CHECKPOINT, Event, PLOT, PREPARED, Progress, Run,
    checkpoint::{self, Reader},
};
use crate::{
    Change, Error, Pipeline, Report,
    data::Example,
    general,
    optimizer::Update,
    pipeline::{Item, add_routing},
    plan::{self, Purpose},
    plot,
    stage::{LayerState, Pass},
    worker::state_bytes_of,
};

const CHECKPOINT_PERIOD: Duration = Duration::from_secs(60);
/// Rows of training data whose routing decides which experts are trained.
const ROUTING_ROWS: usize = 1024;
/// Validations per run, at least `VALIDATION_STEPS_MIN` steps apart.
const VALIDATIONS: usize = 8;
const VALIDATION_STEPS_MIN: usize = 16;

impl Run {
    /// Trains from the last checkpoint to the end. After an error it can be called again, with other stages.
    pub fn train(&mut self, pipeline: &mut Pipeline, tell: &mut dyn FnMut(Event)) -> Result<(), Error> {
        if self.is_saved {
            let mut reader = Reader::open(self.dir.join(CHECKPOINT))?;
            self.progress = reader.read()?;
            for layer in 0..self.spec.layers().len() {
                pipeline.load(layer, reader.read()?)?;
            }
            pipeline.fit(self.examples.longest())?;
        } else {
            self.prepare(pipeline, tell)?;
        }
        tell(Event::Started(Box::new(self.progress.report.clone())));
        let mut progress = self.progress.clone();
        match self.train_from(&mut progress, pipeline, tell) {
            // A step changes the weights and `progress` only at its very end, so they are consistent after an
            // interrupt.
            outcome @ (Ok(()) | Err(Error::Interrupted)) => self.save(&progress, pipeline).and(outcome),
            failed => failed,
        }
    }

    /// Memory that is enough for a worker with all layers, whichever experts the run chooses.
    pub(crate) fn worker_bytes_max(&self, device: Device) -> u64 {
        let layers = self.spec.layers().len();
        let longest = self.examples.longest();
        let rank = self.job.from.as_ref().map_or(0, |from| from.rank()).max(self.job.settings.rank);
        let state_bytes = state_bytes_of((0..layers).map(|layer| self.adapter_bytes_max(layer)));
        Memory::estimate(&self.spec, device, longest, longest, rank).total(layers, 0).saturating_add(state_bytes)
    }

    fn adapter_bytes_max(&self, layer: usize) -> u64 {
        let settings = &self.job.settings;
        let layer_spec = &self.spec.layers()[layer];
        let count = layer_spec.experts().map_or(0, |experts| experts.count);
        // Even routing takes the most experts to cover the share. One more allows for rounding.
        let chosen = plan::covering_experts(&vec![1.0; count], settings.expert_share).len() + 1;
        let experts = (0..chosen.min(count)).flat_map(|expert| Target::of_expert(expert as u16));
        let trunk = trunk_targets(&self.spec, layer).into_iter().map(|(target, _)| target);
        let targets = trunk.filter(|target| plan::trains(settings, layer_spec, *target)).chain(experts);
        let widths: usize = targets.filter_map(|target| target.shape(&self.spec, layer)).flatten().sum();
        let continued = self.job.from.as_ref().and_then(|from| from.layer(layer)).map_or(0, LayerAdapter::bytes);
        continued + (widths * settings.rank * size_of::<f32>()) as u64
    }

    /// Measures the starting point, chooses the experts, and writes the first checkpoint.
    fn prepare(&mut self, pipeline: &mut Pipeline, tell: &mut dyn FnMut(Event)) -> Result<(), Error> {
        let examples = &self.examples;
        let settings = &self.job.settings;
        let layers = self.spec.layers();
        let starting_weights =
            |layer| self.job.from.as_ref().and_then(|from| from.layer(layer)).cloned().unwrap_or_default();
        let state = |weights: LayerAdapter| LayerState { weights, moments: None };
        for layer in 0..layers.len() {
            pipeline.load(layer, state(starting_weights(layer)))?;
        }
        pipeline.fit(examples.longest())?;

        // Routing is measured only if there is a choice to make. `expert_share` is a percentage.
        let mut routing = pipeline.no_routing();
        let trains_some_experts = (1..100).contains(&settings.expert_share);
        let has_experts = routing.iter().any(|layer| !layer.mass.is_empty());
        if trains_some_experts && has_experts {
            tell(Event::Phase("Choosing experts"));
            let order = plan::shuffled(examples.training.len(), settings.seed, Purpose::Training, 0);
            let sample: Vec<_> = order.into_iter().map(|index| &examples.training[index]).collect();
            routing = pipeline.routing(&sample, ROUTING_ROWS)?;
        }
        let mut report = Report {
            steps: plan::steps(settings, examples.training.len()),
            examples: examples.training.len(),
            validation_examples: examples.validation.len(),
            replay_examples: examples.replay.len(),
            ..Report::default()
        };
        for (layer, routing) in routing.iter().enumerate() {
            let experts = plan::covering_experts(&routing.mass, settings.expert_share);
            let experts = experts.into_iter().flat_map(|expert| Target::of_expert(expert as u16));
            let trunk = trunk_targets(&self.spec, layer).into_iter().map(|(target, _)| target);
            let targets = trunk.filter(|target| plan::trains(settings, &layers[layer], *target)).chain(experts);
            let mut weights = starting_weights(layer);
            weights.initialize(&self.spec, layer, targets, settings.rank, settings.alpha(), settings.seed)?;
            report.parameters += weights.parameters();
            report.experts += weights.experts.len();
            pipeline.load(layer, state(weights))?;
        }
        // Fit again, since the new weights take memory.
        pipeline.fit(examples.longest())?;

        tell(Event::Phase("Measuring the starting point"));
        let pass = if self.job.from.is_some() { Pass::Evaluate } else { Pass::Base };
        report.validation_loss.before = pipeline.mean_loss(&examples.validation, pass)?;
        report.validation_losses.push((0, report.validation_loss.before));
        report.general_perplexity.before = pipeline.mean_loss(&examples.general, Pass::Base)?.exp();
        if !examples.replay.is_empty() {
            let before = pipeline.mean_loss(examples.replay_sample(), pass)?;
            report.replay_loss = Some(Change { before, after: before });
        }
        self.references = pipeline.references(&examples.anchors)?;

        // An earlier run's checkpoint must never be paired with these examples.
        checkpoint::remove(&self.dir.join(CHECKPOINT))?;
        checkpoint::write(&self.dir, PREPARED, |file| {
            file.push(examples)?;
            file.push(&self.references)
        })?;
        let progress = Progress { report, routing: pipeline.no_routing(), ..self.progress.clone() };
        self.save(&progress, pipeline)
    }

    fn train_from(
        &mut self,
        progress: &mut Progress,
        pipeline: &mut Pipeline,
        tell: &mut dyn FnMut(Event),
    ) -> Result<(), Error> {
        let first = progress.report.losses.len();
        let steps = progress.report.steps;
        let validation_period = steps.div_ceil(VALIDATIONS).max(VALIDATION_STEPS_MIN);
        let started = Instant::now();
        let mut last_saved = Instant::now();
        // The last iteration only validates.
        for step in first..=steps {
            let is_validation_due = step % validation_period == 0 || step == steps;
            let is_validated = progress.report.validation_losses.last().is_some_and(|(last, _)| *last >= step);
            if is_validation_due && !is_validated {
                let loss = pipeline.mean_loss(&self.examples.validation, Pass::Evaluate)?;
                progress.report.validation_losses.push((step, loss));
                progress.report.validation_loss.after = loss;
                tell(Event::Validated { done: step, loss });
            }
            if step == steps {
                break;
            }
            let loss = self.step(progress, pipeline)?;
            let done = step + 1;
            let is_checkpoint_due = match self.job.checkpoint_every {
                Some(period) => done.is_multiple_of(period.max(1)),
                None => last_saved.elapsed() >= CHECKPOINT_PERIOD,
            };
            if is_checkpoint_due {
                self.save(progress, pipeline)?;
                last_saved = Instant::now();
            }
            let tokens_per_second = progress.report.tokens as f64 / progress.report.seconds;
            let left = started.elapsed().mul_f64((steps - done) as f64 / (done - first) as f64);
            tell(Event::Step { done, steps, loss, tokens_per_second, left });
        }

        tell(Event::Phase("Measuring the result"));
        let report = &mut progress.report;
        report.general_perplexity.after = pipeline.mean_loss(&self.examples.general, Pass::Evaluate)?.exp();
        if let Some(replay) = &mut report.replay_loss {
            replay.after = pipeline.mean_loss(self.examples.replay_sample(), Pass::Evaluate)?;
        }
        progress.is_finished = true;
        Ok(())
    }

    /// Takes the next step, and returns the loss of its examples.
    fn step(&self, progress: &mut Progress, pipeline: &mut Pipeline) -> Result<f64, Error> {
        let examples = &self.examples;
        let settings = &self.job.settings;
        let report = &mut progress.report;
        let step = report.losses.len();
        let started = Instant::now();
        let new =
            plan::batch(settings, examples.training.len(), step).into_iter().map(|index| &examples.training[index]);
        let batch_size = settings.batch_size.min(examples.training.len());
        let replay_count = (batch_size * usize::from(settings.replay)).div_ceil(100);
        let replayed = plan::cycle(examples.replay.len(), replay_count, step).map(|index| &examples.replay[index]);
        let batch: Vec<&Example> = new.chain(replayed).collect();
        let targets: usize = batch.iter().map(|example| example.target_count()).sum();

        let items = batch.iter().map(|&example| Item { example, weight: 1.0 / targets as f32, reference: None });
        let items: Vec<_> = items.chain(self.anchor_items(step)).collect();

        let passed = pipeline.run(&items, Pass::Train)?;
        // The anchors' losses come last, and are not reported.
        let loss = passed.losses[..batch.len()].iter().sum::<f64>() / targets as f64;
        let norm = pipeline.gradient_norm()?;
        if !(loss.is_finite() && norm.is_finite()) {
            return Err(Error::Diverged { step: step + 1 });
        }
        pipeline.step(Update::new(settings, step, report.steps, norm))?;
        add_routing(&mut progress.routing, &passed.routing);
        report.losses.push(loss);
        report.tokens += batch.iter().map(|example| example.tokens.len() as u64).sum::<u64>();
        report.rows += passed.rows as u64;
        report.seconds += started.elapsed().as_secs_f64();
        Ok(loss)
    }

    /// A step's anchor passages: general text for the KL and next-token terms.
    fn anchor_items(&self, step: usize) -> Vec<Item<'_>> {
        let anchors = &self.examples.anchors;
        let per_step = self.examples.anchors_per_step;
        let settings = &self.job.settings;
        let chosen: Vec<_> = plan::cycle(anchors.len(), per_step, step).collect();
        let targets = chosen.iter().map(|index| anchors[*index].target_count()).sum();
        let divisor = general::anchor_divisor(chosen.len(), targets) as f64;
        // Repeating the next-token loss would make the model memorize the passages.
        let is_first_use = (step + 1) * chosen.len() <= anchors.len();
        let mut items = Vec::new();
        for index in chosen {
            let item = |weight: f64, reference| Item {
                example: &anchors[index],
                weight: (weight / divisor) as f32,
                reference,
            };
            items.push(item(settings.kl_weight, Some(&self.references[index].0[..])));
            if is_first_use && settings.lm_weight > 0.0 {
                items.push(item(settings.lm_weight, None));
            }
        }
        items
    }

    fn save(&mut self, progress: &Progress, pipeline: &mut Pipeline) -> Result<(), Error> {
        checkpoint::write(&self.dir, CHECKPOINT, |file| {
            file.push(progress)?;
            (0..self.spec.layers().len()).try_for_each(|layer| file.push(&pipeline.save(layer)?))
        })?;
        self.progress = progress.clone();
        self.is_saved = true;
        let svg = plot::svg(&progress.report);
        let written = atomic_file::write_file(&self.dir, PLOT, |file| file.write_all(svg.as_bytes()));
        Ok(written.map_err(fault::at(&self.dir))?)
    }
}
