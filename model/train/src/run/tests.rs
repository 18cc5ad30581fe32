//! Whole runs on the bundled model, with stages that fail on demand.

use std::assert_matches;
use std::{
    fs,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use coel_autodiff::{Batch, Device, Segment};

use super::*;
use crate::{Base, LocalModel, Pass, Pipeline, Reply, Request, Stage, StageError, Worker};

const CPU: Device = Device::Cpu { threads: 1 };

fn model() -> LocalModel {
    LocalModel::open(concat!(env!("CARGO_MANIFEST_DIR"), "/../fixture").as_ref(), None).unwrap()
}

fn worker(model: &LocalModel, layers: Range<usize>, memory_bytes: u64) -> Worker {
    let weights = coel_autodiff::source(&model.spec, model.tensors().clone());
    Worker::new(&model.spec, layers, weights, CPU, memory_bytes).unwrap()
}

/// A worker behind the wire format. `watch` sees each request first.
struct Remote<F>(Worker, F);

impl<F: FnMut(&Request) -> Result<(), StageError> + Send> Stage for Remote<F> {
    fn call(&mut self, request: Request) -> Result<Reply, StageError> {
        self.1(&request)?;
        Reply::from_bytes(&self.0.call(Request::from_bytes(&request.to_bytes())?)?.to_bytes())
    }

    fn place(&self) -> Option<String> {
        Some("a remote stage".into())
    }
}

/// Two stages split at layer `cut`. `trouble` injects a fault before backward pass number `at` of the second stage.
fn pipeline(model: &LocalModel, cut: usize, at: usize, trouble: fn(&AtomicBool) -> Result<(), StageError>) -> Pipeline {
    let stop = Arc::new(AtomicBool::new(false));
    let (flag, mut passes) = (stop.clone(), 0);
    let watch = move |request: &Request| {
        let is_backward = matches!(request, Request::Backward { .. });
        passes += usize::from(is_backward);
        if is_backward && passes == at { trouble(&flag) } else { Ok(()) }
    };
    let stages: Vec<Box<dyn Stage>> =
        vec![Box::new(worker(model, 0..cut, 1 << 30)), Box::new(Remote(worker(model, cut..6, 1 << 30), watch))];
    let base = Base::new(model.spec.clone(), model.text.clone(), model.tensors().clone()).unwrap();
    Pipeline::new(base, stages, CPU, stop).unwrap()
}

fn job(dir: &Path, word: &str) -> Job {
    let lines = (0..8).map(|number| format!("{{\"prompt\": \"Say {number}:\", \"completion\": \" {word}\"}}\n"));
    fs::write(dir.join("data.jsonl"), lines.collect::<String>()).unwrap();
    Job {
        settings: Settings { steps: Some(4), batch_size: 3, rank: 2, learning_rate: 2e-3, ..Settings::default() },
        data: Dataset::read(&[dir.join("data.jsonl")], &[]),
        general_text: Some("The road to the village was long and dusty.".into()),
        kl_text: Some("It rained all night.\n\nUser: Hi\nAssistant: Hello.".into()),
        checkpoint_every: Some(2),
        ..Job::default()
    }
}

fn finish(run: &mut Run, model: &LocalModel) -> Adapter {
    let mut pipeline = model.pipeline(run, CPU, None, Arc::default()).unwrap();
    run.train(&mut pipeline, &mut drop).unwrap();
    run.adapter().unwrap()
}

#[test]
fn interruptions_lost_stages_and_splits_do_not_change_the_result() {
    let (model, dir) = (model(), tempfile::tempdir().unwrap());
    let open = |name: &str, job| Run::open(&dir.path().join(name), job, &model.spec, &model.text);
    let job = || job(dir.path(), "banana");
    let mut calm = open("calm", job()).unwrap();
    let expected = finish(&mut calm, &model);
    let Report { validation_loss, experts, .. } = *calm.report();
    assert!(validation_loss.after < validation_loss.before && (6..6 * 12).contains(&experts), "{:?}", calm.report());
    assert!(open("calm", job()).err().unwrap().to_string().contains("another `coel train`"));

    let mut run = open("rough", job()).unwrap();
    let interrupt = |stop: &AtomicBool| {
        stop.store(true, Ordering::Relaxed);
        Ok(())
    };
    assert_matches!(run.train(&mut pipeline(&model, 2, 2, interrupt), &mut drop), Err(Error::Interrupted));
    assert_eq!(run.report().losses.len(), 1);
    let lost = run.train(&mut pipeline(&model, 5, 3, |_| Err(StageError::Lost("gone".into()))), &mut drop);
    assert_matches!(lost, Err(Error::Stage(StageError::Lost(_))));
    drop(run);

    let mut other = self::job(dir.path(), "cherry");
    other.settings.rank = 4;
    let error = open("rough", other).err().unwrap().to_string();
    assert!(error.contains("step 2 of 4, but --rank was 2 and is now 4, and the training data has changed"), "{error}");
    let mut run = open("rough", job()).unwrap();
    assert!(finish(&mut run, &model) == expected);
    assert_eq!(run.report().losses, calm.report().losses);
    drop(run);

    assert!(open("rough", job()).unwrap().is_finished());
    let path = dir.path().join("rough").join(CHECKPOINT);
    let mut bytes = fs::read(&path).unwrap();
    bytes[100] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(matches!(open("rough", job()), Err(Error::Checkpoint { .. })));
    assert!(!open("rough", Job { restart: true, ..job() }).unwrap().is_finished());
}

#[test]
fn a_continued_adapter_replays_only_the_examples_it_was_trained_on() {
    let (model, dir) = (model(), tempfile::tempdir().unwrap());
    let open = |name: &str, job| Run::open(&dir.path().join(name), job, &model.spec, &model.text).unwrap();
    let mut run = open("here", job(dir.path(), "banana"));
    let first = finish(&mut run, &model);
    run.keep_examples().unwrap();
    run.close().unwrap();

    let continued = |from: &Adapter, word| Job { from: Some(from.clone()), ..job(dir.path(), word) };
    let mut run = open("here", continued(&first, "cherry"));
    let second = finish(&mut run, &model);
    let Report { replay_examples, replay_loss, general_perplexity, .. } = *run.report();
    assert_eq!(replay_examples, 8);
    assert!(replay_loss.unwrap().before < first.metadata.figures["validation_loss_before"]);
    assert_eq!(general_perplexity.before, first.metadata.figures["general_perplexity_before"]);
    assert!(second.metadata.tokens > first.metadata.tokens);
    run.keep_examples().unwrap();
    run.close().unwrap();

    assert_eq!([&first, &second].map(|from| open("here", continued(from, "date")).examples.replay.len()), [8, 16]);
    let mut as_chat = continued(&first, "date");
    as_chat.settings.chat = true;
    let replayed = [as_chat, continued(&first, "date")].map(|job| open("here", job).examples.replay);
    assert_eq!(replayed[0], replayed[1], "--chat applies to the new data alone");
    assert!(open("elsewhere", continued(&second, "date")).notes()[0].contains("cannot be replayed"));
}

#[test]
fn a_worker_refuses_inconsistent_requests_and_what_exceeds_its_memory() {
    let model = model();
    let mut worker = worker(&model, 2..4, 96 << 20);
    let Ok(Reply::Limits(limits)) = worker.call(Request::Describe { longest: 1 << 20 }) else { panic!() };
    assert!(limits.rows_max > 0 && limits.missing_bytes > 0, "{limits:?}");
    let forward = |after, rows, values| Request::Forward {
        batch: Batch { segments: vec![Segment { after, rows }] },
        input: Rows(vec![0.1; values]),
        pass: Pass::Train,
    };
    let mut weights = coel_adapters::LayerAdapter::default();
    weights.initialize(&model.spec, 2, coel_adapters::Target::ATTENTION, 2, 2.0, 0).unwrap();
    let too_many = limits.rows_max + 1;
    for request in [
        forward(None, 2, 3),
        forward(None, usize::MAX, 0),
        forward(Some(7), 1, 256),
        forward(None, too_many, too_many * 256),
        Request::Backward { gradient: Rows::default() },
        Request::Save { layer: 4 },
        Request::Load { layer: 2, state: Box::new(LayerState { weights, moments: Some(Default::default()) }) },
    ] {
        assert_matches!(worker.call(request), Err(StageError::Failed(_)));
    }
    assert!(worker.call(forward(None, 2, 512)).is_ok());
    assert!(worker.call(Request::Backward { gradient: Rows(vec![0.0; 5]) }).is_err());
}

#[test]
fn the_overview_shows_the_splits_and_the_template_of_the_adapter_to_continue() {
    let (model, dir) = (model(), tempfile::tempdir().unwrap());
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    for name in ["train", "valid", "test"] {
        let record = format!(r#"{{"id": 1, "question": "Q", "answer": "{name}"}}"#);
        fs::write(data.join(format!("{name}.jsonl")), record).unwrap();
    }
    let mut from = Adapter::new(&model.spec);
    from.metadata.chat_format = Some(ChatFormat::new("{{ messages[0].content }}\n:".into()));
    let job = Job { data: Dataset::read(std::slice::from_ref(&data), &[]), from: Some(from), ..Job::default() };
    let run = Run::open(&dir.path().join("work"), job, &model.spec, &model.text).unwrap();
    let shown = run.overview().join("\n").replace(&format!("{}/", data.display()), "");
    let files = "Training data:\n  train.jsonl (1 record)\nValidation data:\n  valid.jsonl (1 record)\n\
                 Files left out:\n  test.jsonl (test split)\n";
    let rest = "\n  | Q\n  | :«train<|im_end|>»\nFields left out:\n  `id` (2 records)";
    assert!(shown.starts_with(files) && shown.ends_with(rest), "{shown}");
}

#[test]
fn a_run_on_every_file_of_a_folder_resumes() {
    let (model, dir) = (model(), tempfile::tempdir().unwrap());
    let (data, work) = (dir.path().join("data"), dir.path().join("work"));
    fs::create_dir(&data).unwrap();
    let files = ["README.md", "test.jsonl", "train.jsonl", "valid.jsonl"].map(|name| data.join(name));
    for (number, file) in files.iter().enumerate() {
        fs::write(file, format!(r#"{{"question": "Q", "answer": "{number}"}}"#)).unwrap();
    }
    for validates in [false, true] {
        let open = |paths: &[PathBuf], restart| {
            let data = Dataset::read(paths, &[]);
            let job = Job { validation: validates.then(|| data.clone()), data, restart, ..Job::default() };
            Run::open(&work, job, &model.spec, &model.text).unwrap()
        };
        // Release 8d6fda7 read a folder as the list of its files.
        let old = open(&files, true);
        checkpoint::write(&work, PREPARED, |file| file.push(&old.examples).and(file.push(&old.references))).unwrap();
        checkpoint::write(&work, CHECKPOINT, |file| file.push(&old.progress)).unwrap();
        drop(old);
        for (restart, expected) in [(false, (true, 4)), (true, (false, 1))] {
            let run = open(std::slice::from_ref(&data), restart);
            assert_eq!((run.is_saved, run.job.data.records.len()), expected);
        }
    }
}

/// Trains a family's tiny checkpoint in one process and with a stage for each layer, and returns the adapter.
fn train_on_stages(family: &str, expert_share: u8) -> Adapter {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/families").join(family);
    let (model, dir) = (LocalModel::open(&folder, None).unwrap(), tempfile::tempdir().unwrap());
    let open = |name| {
        let mut job = Job { kl_text: Some("It rained all night.".into()), ..job(dir.path(), "banana") };
        job.settings.expert_share = expert_share;
        Run::open(&dir.path().join(name), job, &model.spec, &model.text).unwrap()
    };
    let (expected, mut run) = (finish(&mut open("whole"), &model), open("split"));
    let stage = |layer| Box::new(Remote(worker(&model, layer..layer + 1, 1 << 30), |_: &Request| Ok(()))) as _;
    let stages = (0..model.spec.layers().len()).map(stage).collect();
    let base = Base::new(model.spec.clone(), model.text.clone(), model.tensors().clone()).unwrap();
    run.train(&mut Pipeline::new(base, stages, CPU, Arc::default()).unwrap(), &mut drop).unwrap();
    assert!(run.adapter().unwrap() == expected, "{family}");
    assert!(run.report().validation_loss.after < run.report().validation_loss.before, "{family}");
    expected
}

#[test]
fn layers_that_read_tokens_train_on_stages_without_them() {
    for family in ["deepseek-v4", "qwen4-exp"] {
        train_on_stages(family, Settings::default().expert_share);
    }
}

#[test]
fn layers_with_one_block_train_only_matrices_that_peft_loads() {
    let layers = train_on_stages("nemotron-h-latent", 100).layers;
    let targets = |layer| Vec::from_iter(layers[&layer].pairs().map(|(target, _)| target));
    assert_eq!(targets(0), [coel_adapters::Target::DeltaInput]);
    assert_eq!(targets(1), coel_adapters::Target::ATTENTION);
    assert!(targets(2).iter().all(|target| target.expert().is_some()) && !targets(2).is_empty());

    // Without experts, some stages have nothing to train.
    let mut layers = train_on_stages("nemotron-h-latent", 0).layers;
    layers.retain(|_, updates| !updates.is_empty());
    assert_eq!(Vec::from_iter(layers.into_keys()), [0, 1, 4]);
}

#[test]
fn a_sequence_that_does_not_fit_a_message_is_refused_before_training() {
    let model = model();
    let stage = Box::new(Remote(worker(&model, 0..6, 1 << 30), |_: &Request| Ok(())));
    let base = Base::new(model.spec.clone(), model.text.clone(), model.tensors().clone()).unwrap();
    let mut pipeline = Pipeline::new(base, vec![stage], CPU, Arc::default()).unwrap();
    let error = pipeline.fit(crate::stage::MESSAGE_BYTES_MAX / (4 * model.spec.residual_width())).unwrap_err();
    assert!(error.to_string().contains("too long to send"), "{error}");
}

#[test]
fn every_memory_refusal_names_an_amount_that_trains() {
    let model = model();
    let train = |mebibytes: u64| -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let mut job = job(dir.path(), "banana");
        job.settings.steps = Some(1);
        job.settings.rank = 16;
        let mut run = Run::open(&dir.path().join("work"), job, &model.spec, &model.text)?;
        let mut pipeline = model.pipeline_beside(0, &run, CPU, Some(mebibytes << 20), Arc::default())?;
        run.train(&mut pipeline, &mut drop)
    };
    let amount = |refusal: Error| -> u64 {
        let refusal = refusal.to_string();
        let (_, rest) = refusal.split_once("--memory to ").expect(&refusal);
        rest.split_once("MiB").unwrap().0.parse().unwrap()
    };
    let enough = amount(train(0).unwrap_err());
    for refusal in (4..8).map_while(|eighths| train(enough * eighths / 8).err()) {
        assert_eq!(amount(refusal), enough);
    }
    train(enough).unwrap();
}
