//! The predictor file, format 1. All numbers are little-endian.
//!
//! | field | type |
//! |---|---|
//! | `coelpred` | 8 bytes |
//! | format, hidden size, experts, top k, number of layers | u64 each |
//! | for each layer: its index, the hash of its router, the rows it has learned from | u64 each |
//! | followed by that layer's parameters, whose count depends on the number of experts | f32 each |
//! | FNV-1a of everything before | u64 |
//!
//! A file may have any subset of a model's layers, and an engine loads those that it runs. No allocation is sized by a
//! number from the file.

use std::{
    io::{self, ErrorKind, Read, Write},
    path::PathBuf,
};

use coel_weights::input::fault;

use super::network::{Layer, Network, Shape};

const MAGIC: [u8; 8] = *b"coelpred";
const FORMAT: u64 = 1;

/// Why a predictor file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum PredictorError {
    #[error("{}", fault::explain(file, source))]
    Io { file: PathBuf, source: io::Error },
    #[error("{}: {why}", file.display())]
    Invalid { file: PathBuf, why: String },
    #[error("no trained predictor is in use")]
    NotInUse,
}

/// A 64-bit FNV-1a hash. The value is stored in files, so the standard library's unstable hash cannot be used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checksum(u64);

impl Default for Checksum {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Checksum {
    pub fn add(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3));
    }

    pub fn value(self) -> u64 {
        self.0
    }
}

/// A stream with a running checksum.
struct Checked<T> {
    stream: T,
    checksum: Checksum,
}

impl<T: Read> Checked<T> {
    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => damaged("it ends early"),
            _ => error,
        })?;
        self.checksum.add(&bytes);
        Ok(bytes)
    }

    fn number(&mut self) -> io::Result<u64> {
        self.take().map(u64::from_le_bytes)
    }
}

impl<T: Write> Checked<T> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.add(bytes);
        self.stream.write_all(bytes)
    }

    fn numbers(&mut self, numbers: &[u64]) -> io::Result<()> {
        numbers.iter().try_for_each(|number| self.put(&number.to_le_bytes()))
    }
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.into())
}

fn damaged(why: &str) -> io::Error {
    invalid(format!("the predictor is damaged ({why}); train it again with `coel predictor train`"))
}

fn foreign(why: &str) -> io::Error {
    invalid(format!("the predictor was trained for another model ({why}); train one with `coel predictor train`"))
}

/// Writes the layers of `shape`. The `layer` callback returns a copy of each, so that no lock is held while writing.
pub(super) fn write(
    out: impl Write,
    shape: &Shape,
    mut layer: impl FnMut(usize) -> io::Result<Layer>,
) -> io::Result<()> {
    let mut out = Checked { stream: out, checksum: Checksum::default() };
    out.put(&MAGIC)?;
    out.numbers(&[FORMAT, shape.hidden as u64, shape.experts as u64, shape.top_k as u64, shape.routers.len() as u64])?;
    for (index, router) in &shape.routers {
        let mut layer = layer(*index)?;
        out.numbers(&[*index as u64, *router, layer.rows])?;
        layer.parameters().try_for_each(|value| out.put(&value.to_le_bytes()))?;
    }
    out.numbers(&[out.checksum.value()])?;
    out.stream.flush()
}

/// Reads a predictor for `shape`. Layers that the file lacks are untrained. Bad content is [`ErrorKind::InvalidData`].
pub(super) fn read(from: impl Read, shape: &Shape) -> io::Result<Network> {
    let mut from = Checked { stream: from, checksum: Checksum::default() };
    match from.take() {
        Ok(MAGIC) => {}
        Err(error) if error.kind() != ErrorKind::InvalidData => return Err(error),
        // The magic is wrong, or the file is too short to have one.
        _ => return Err(invalid("this is not a predictor file; `coel predictor train` writes one")),
    }
    let format = from.number()?;
    if format != FORMAT {
        return Err(invalid(format!("predictor format {format}; this release of coel reads format {FORMAT}")));
    }
    for (name, own) in [("hidden size", shape.hidden), ("experts per layer", shape.experts), ("top-k", shape.top_k)] {
        let stored = from.number()?;
        if stored != own as u64 {
            return Err(foreign(&format!("{name} {stored}, not {own}")));
        }
    }
    let mut network = Network::new(shape);
    // Receives the layers that this engine does not run.
    let mut unused = Layer::new(shape);
    // The first layer whose router differs. It is reported last, so that a damaged file is reported as damaged.
    let mut differing = None;
    let layer_count = from.number()?;
    for _ in 0..layer_count {
        let index = usize::try_from(from.number()?).unwrap_or(usize::MAX);
        let router = from.number()?;
        if shape.routers.get(&index).is_some_and(|own| *own != router) {
            differing.get_or_insert(index);
        }
        let layer = network.layers.get_mut(&index).unwrap_or(&mut unused);
        layer.rows = from.number()?;
        for value in layer.parameters() {
            *value = f32::from_le_bytes(from.take()?);
            if !value.is_finite() {
                return Err(damaged("a weight is not a number"));
            }
        }
    }
    let computed = from.checksum.value();
    // The stored checksum must match, and end the file.
    if from.number()? != computed || from.stream.read(&mut [0])? > 0 {
        return Err(damaged("wrong checksum"));
    }
    match differing {
        Some(layer) => Err(foreign(&format!("the router of layer {layer} differs"))),
        None => Ok(network),
    }
}
