//! The stack, memory and CPU time of one rendering.
//!
//! Each rendering has its own thread, so its budget is thread-local and its CPU time is the thread's. Fuel ends almost
//! every runaway template, and does so deterministically. The time limit covers work that fuel underrates.

use std::cell::{Cell, RefCell};
use std::thread;
use std::time::{Duration, Instant};

use coel_os::clock::thread_cpu_time;
use minijinja::{Error, Value};

use super::ledger::ValueLedger;
use super::weight::input_bytes;
use crate::text::chat::jinja::invalid;

/// Several times what the deepest template needs in an unoptimized build. Only the used pages take memory.
const STACK_BYTES: usize = 64 << 20;

/// The size limit of one value is this, plus a multiple of the request's size.
const VALUE_BYTES: usize = 8 << 20;
const VALUE_BYTES_PER_INPUT_BYTE: usize = 8;
/// The limits of all live values and of all output, as multiples of the limit of one value.
const LIVE_VALUES: usize = 4;
const OUTPUT_VALUES: usize = 2;

/// The minimum fuel (steps). Output and intermediate values cost one step per 64 bytes. Long conversations need about
/// twenty thousand steps, and this budget runs out in about a second.
const FUEL: u64 = 2_000_000;
/// Fuel per message and per tool, used if the total exceeds [`FUEL`]. Some templates copy their whole output for each
/// message, and some walk every tool's schema.
const FUEL_PER_ITEM: u64 = 100_000;
const FUEL_MAX: u64 = 32 * FUEL;

/// The CPU time for all renderings of a request is this, plus a time for each message and tool.
const CPU_TIME: Duration = Duration::from_secs(10);
const CPU_TIME_PER_ITEM: Duration = Duration::from_millis(20);
const CPU_TIME_MAX: Duration = Duration::from_secs(60);
/// The minimum CPU time of a rendering, even if the request's time is used up. The results of short probes are cached
/// for all later requests, so they must not depend on this one.
const CPU_TIME_MIN: Duration = Duration::from_millis(250);

thread_local! {
    /// On a rendering's thread.
    static BUDGET: RefCell<Budget> = RefCell::default();
    /// On the caller's thread, within [`as_one_request`]: the CPU time of the renderings so far.
    static REQUEST_TIME: Cell<Option<Duration>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Default)]
pub struct Limits {
    pub fuel: u64,
    pub value_bytes: usize,
    pub cpu_time: Duration,
}

impl Limits {
    /// The limits for rendering these variables.
    pub fn of(variables: &Value) -> Self {
        let length = |name| variables.get_attr(name).ok().and_then(|items| items.len()).unwrap_or(0);
        let items = u32::try_from(length("messages") + length("tools")).unwrap_or(u32::MAX);
        Self {
            fuel: (u64::from(items) * FUEL_PER_ITEM).clamp(FUEL, FUEL_MAX),
            value_bytes: VALUE_BYTES + VALUE_BYTES_PER_INPUT_BYTE * input_bytes(variables),
            cpu_time: (CPU_TIME + CPU_TIME_PER_ITEM * items).min(CPU_TIME_MAX),
        }
    }
}

#[derive(Default)]
struct Budget {
    limits: Limits,
    /// The CPU time cannot be used up before this, so the slower CPU clock need not be read.
    earliest_end: Option<Instant>,
    /// The bytes that the current operation has allocated.
    pending_bytes: usize,
    written_bytes: usize,
    ledger: ValueLedger,
}

/// Runs `work` on a thread whose stack is large enough for any template. `None` if it panics, as `minijinja` does on
/// some templates, or if no thread can be started.
pub fn on_own_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("template".into()).stack_size(STACK_BYTES);
        builder.spawn_scoped(scope, work).ok()?.join().ok()
    })
}

/// Like [`on_own_stack`], for a rendering within `limits`.
pub fn run<T: Send>(mut limits: Limits, render: impl FnOnce() -> T + Send) -> Option<T> {
    let spent = REQUEST_TIME.get();
    if let Some(spent) = spent {
        limits.cpu_time = limits.cpu_time.saturating_sub(spent).max(CPU_TIME_MIN);
    }
    let finished = on_own_stack(|| {
        BUDGET.set(Budget { limits, ..Budget::default() });
        let rendered = render();
        drop(BUDGET.take());
        (rendered, thread_cpu_time())
    });
    // After a panic the time is unknown.
    let cpu_time = finished.as_ref().map_or(limits.cpu_time, |(_, cpu_time)| *cpu_time);
    REQUEST_TIME.set(spent.map(|spent| spent + cpu_time));
    finished.map(|(rendered, _)| rendered)
}

/// Makes all renderings of `work` share one time limit. A request may take dozens, to find what its template needs.
pub fn as_one_request<T>(work: impl FnOnce() -> T) -> T {
    struct Scope;

    impl Drop for Scope {
        fn drop(&mut self) {
            REQUEST_TIME.set(None);
        }
    }

    if REQUEST_TIME.get().is_some() {
        return work();
    }
    REQUEST_TIME.set(Some(Duration::ZERO));
    let _scope = Scope;
    work()
}

/// Fails if the CPU time is used up.
pub fn tick() -> Result<(), Error> {
    BUDGET.with_borrow_mut(|budget| {
        let now = Instant::now();
        if budget.earliest_end.is_some_and(|end| now < end) {
            return Ok(());
        }
        let left = budget.limits.cpu_time.saturating_sub(thread_cpu_time());
        budget.earliest_end = Some(now + left);
        if left.is_zero() { Err(invalid("the template has used up the time limit of one request")) } else { Ok(()) }
    })
}

/// The size limit of one value.
pub fn value_bytes_max() -> usize {
    BUDGET.with_borrow(|budget| budget.limits.value_bytes)
}

pub fn too_large(what: &str, bytes_max: usize) -> Error {
    invalid(format!("{what} would take more than {} MiB, the limit for this request", bytes_max >> 20))
}

/// Announces bytes that the current operation is about to allocate.
pub fn allocate(bytes: usize) -> Result<(), Error> {
    BUDGET.with_borrow_mut(|budget| {
        let bytes_max = budget.limits.value_bytes;
        budget.pending_bytes = budget.pending_bytes.saturating_add(bytes);
        if budget.pending_bytes > bytes_max { Err(too_large("one value", bytes_max)) } else { Ok(()) }
    })
}

/// Ends an operation whose result is `value`.
pub fn record(value: &Value) -> Result<(), Error> {
    BUDGET.with_borrow_mut(|budget| {
        let bytes_max = budget.limits.value_bytes;
        budget.pending_bytes = 0;
        budget.ledger.record(value);
        if value.as_str().is_some_and(|text| text.len() > bytes_max) {
            return Err(too_large("one value", bytes_max));
        }
        let live_bytes_max = LIVE_VALUES * bytes_max;
        if budget.ledger.fits(live_bytes_max) { Ok(()) } else { Err(too_large("its values", live_bytes_max)) }
    })
}

/// Counts memory that [`record`] cannot see as live until the rendering ends.
pub fn retain(bytes: usize) {
    BUDGET.with_borrow_mut(|budget| budget.ledger.retain(bytes));
}

/// Ends an operation that writes `bytes` to the output, or to that of a macro or a `set` block.
pub fn write(bytes: usize) -> Result<(), Error> {
    BUDGET.with_borrow_mut(|budget| {
        let bytes_max = OUTPUT_VALUES * budget.limits.value_bytes;
        budget.pending_bytes = 0;
        budget.written_bytes += bytes;
        if budget.written_bytes > bytes_max { Err(too_large("its output", bytes_max)) } else { Ok(()) }
    })?;
    tick()
}
