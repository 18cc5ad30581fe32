//! A compute thread that hangs, as with a stuck driver.

use std::{path::Path, sync::Barrier};

use coel_weights::checkpoint::Checkpoint;

use super::*;
use crate::{
    nn::batch::Want,
    serve::{
        engine::{Engine, block_on},
        expert_source::{Arrangement, ExpertRequest, ExpertSource},
        jobs::JobQueue,
        options::EngineSettings,
        setup::ExecutorKind,
    },
};

const LIMIT: Duration = Duration::from_millis(8);
const MESSAGE: &str = "the driver did not respond within 0.008 s";

fn fixture() -> (Checkpoint, JobQueue, mpsc::Receiver<Job>) {
    let checkpoint = Checkpoint::open(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture"))).unwrap();
    let settings = EngineSettings { kv_tokens: 64, ..EngineSettings::default() };
    let state = EngineState::new(checkpoint.spec().clone(), settings);
    let (queue, jobs) = JobQueue::new(Arc::new(state));
    (checkpoint, queue, jobs)
}

#[test]
fn a_device_that_never_opens_fails_the_start() {
    let (_, queue, jobs) = fixture();
    let (_release, released) = sync_mpsc::channel::<()>();
    let open = move || Err(DriverError::Backend(format!("{:?}", released.recv())));
    let error = start_with(Device::Cpu, open, Some(LIMIT), queue.state.clone(), jobs).unwrap_err();
    assert!(matches!(&error, EngineError::Start(why) if why.starts_with(MESSAGE)), "{error}");
}

/// Blocks the compute thread inside a layer. The first barrier wait signals that the thread has arrived, and the second
/// releases it.
struct Trap(Barrier);

impl ExpertSource for Trap {
    fn ask(&self, _: ExpertRequest) {
        self.0.wait();
        self.0.wait();
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }
}

#[test]
fn a_layer_that_never_ends_fails_its_request_and_the_engine() {
    let (checkpoint, queue, jobs) = fixture();
    let state = queue.state.clone();
    let open = || open_kernels(Device::Cpu, ExecutorKind::Tuned, 1);
    let (class, compute_thread) = start_with(Device::Cpu, open, None, state.clone(), jobs).unwrap();
    let (engine, trap) = (Engine::new(queue, Device::Cpu, &class), Arc::new(Trap(Barrier::new(2))));
    engine.set_source(trap.clone());
    block_on(engine.load_trunk_tensors(checkpoint.trunk())).unwrap();
    let mut session = engine.open_session(4).unwrap();
    let request = thread::spawn(move || block_on(session.advance(&[5], Want::Last)));
    trap.0.wait();
    assert!(!engine.is_stopped());

    watch(Arc::downgrade(&state), LIMIT).unwrap();
    for error in [request.join().unwrap().unwrap_err(), block_on(engine.measure_speed()).unwrap_err()] {
        assert!(matches!(&error, EngineError::Failed(why) if why.starts_with(MESSAGE)), "{error}");
    }
    assert!(engine.is_stopped());
    // The engine stays failed even if the driver returns.
    trap.0.wait();
    compute_thread.join().unwrap();
}
