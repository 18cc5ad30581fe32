//! Records the inputs of recurrent layers for draft rows, so that those rows can be rolled back.
//!
//! Recurrent state cannot be truncated, and a state slot for each draft would take too much memory. Instead, the state
//! after any journaled row is rebuilt by replaying the recorded inputs from the committed state. A replay runs only the
//! recurrence, reads no weight matrix, and is bit-exact.

use std::{
    array,
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use coel_kernels::{DeviceRows, DynKernels, kv::Span, recurrent::StateSpan};
use coel_os::sync::lock;

/// The projections that [`DynKernels::delta_net`] takes.
pub(super) type Inputs = [DeviceRows; 4];

/// For each recurrent layer, the inputs of consecutive rows and the position of the first.
type Layers = BTreeMap<usize, (usize, Inputs)>;

/// The journal of one session. Clones share it, so that the session's batch can write to it.
#[derive(Clone, Default)]
pub(crate) struct Journal(Arc<Mutex<Layers>>);

/// The journal of a chunk with drafts.
#[derive(Clone)]
pub(crate) struct Journaled {
    pub(crate) journal: Journal,
    /// The position of the committed state that the chunk starts from. The journal holds the rows between this position
    /// and the chunk's first row.
    pub(crate) start: usize,
}

impl Journal {
    fn layers(&self) -> MutexGuard<'_, Layers> {
        lock(&self.0)
    }

    /// The inputs of `layer` at `positions`, which must be journaled.
    pub(super) fn read(&self, kernels: &dyn DynKernels, layer: usize, positions: Range<usize>) -> Inputs {
        let layers = self.layers();
        let (start, inputs) = &layers[&layer];
        select(kernels, inputs, positions.start - start, positions.len())
    }
}

/// A batch's inputs to a recurrent layer, with each chunk prefixed by its uncommitted earlier rows.
pub(super) struct Extended {
    pub(super) inputs: Inputs,
    pub(super) spans: Vec<StateSpan>,
    /// The first row and row count of each chunk within `inputs`, excluding its prefix. `None` if no chunk has a
    /// prefix.
    pub(super) own_rows: Option<Vec<(usize, usize)>>,
}

/// Records the `inputs` of the chunks that have `journals`, and prepends their earlier rows. The earlier rows stay in
/// the journal, so the batch can be dropped or repeated after any layer.
pub(super) fn extend(
    kernels: &mut dyn DynKernels,
    layer: usize,
    inputs: Inputs,
    chunks: &[Span<'_>],
    journals: &[Option<Journaled>],
) -> Extended {
    let adds_rows = chunks.iter().zip(journals).any(|(chunk, it)| it.as_ref().is_some_and(|it| it.start < chunk.past));
    let mut parts = Vec::new();
    let mut spans = Vec::new();
    let mut own_rows = Vec::new();
    let mut first = 0;
    let mut added = 0;
    for (index, &Span { rows, past, pages }) in chunks.iter().enumerate() {
        let journaled = journals.get(index).and_then(Option::as_ref);
        let start = journaled.map_or(past, |journaled| journaled.start);
        if let Some(Journaled { journal, .. }) = journaled {
            let mut part = select(kernels, &inputs, first, rows);
            if start < past {
                let earlier = journal.read(kernels, layer, start..past);
                part = concat(kernels, &[earlier, part]);
            }
            journal.layers().insert(layer, (start, part.clone()));
            parts.push(part);
        } else if adds_rows {
            parts.push(select(kernels, &inputs, first, rows));
        }
        added += past - start;
        spans.push(state_span(start..past + rows, [pages[0], pages[1]]));
        own_rows.push((first + added, rows));
        first += rows;
    }
    let inputs = if adds_rows { concat(kernels, &parts) } else { inputs };
    Extended { inputs, spans, own_rows: adds_rows.then_some(own_rows) }
}

pub(super) fn state_span(positions: Range<usize>, [read, write]: [u32; 2]) -> StateSpan {
    StateSpan { rows: positions.len(), read: (positions.start > 0).then_some(read), write }
}

fn select(kernels: &dyn DynKernels, inputs: &Inputs, first: usize, count: usize) -> Inputs {
    inputs.each_ref().map(|rows| kernels.select(rows, &[(first, count)]))
}

fn concat(kernels: &mut dyn DynKernels, parts: &[Inputs]) -> Inputs {
    if let [only] = parts {
        return only.clone();
    }
    array::from_fn(|input| {
        let parts: Vec<_> = parts.iter().map(|part| &part[input]).collect();
        kernels.routing().and_then(|device| device.concat(&parts)).unwrap_or_else(|| {
            let values: Vec<_> = parts.iter().map(|part| kernels.download(DeviceRows::clone(part))).collect();
            kernels.upload(values.concat(), parts[0].dims()[1])
        })
    })
}
