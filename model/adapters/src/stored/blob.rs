//! The bytes of one layer: a header, then each update with its sizes and values. Everything is little-endian.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::{VERSION, check_version};
use crate::{AdapterError, LayerAdapter, Lora, Target, error::invalid};

const MAGIC: &[u8; 8] = b"coelLoRA";

/// The magic, the version and the number of updates.
const HEADER_BYTES: usize = 16;

/// An update's target, rank, inputs, outputs and scale.
const PAIR_HEADER_BYTES: usize = 20;

impl LayerAdapter {
    /// The layer's blob.
    pub fn encode(&self) -> Vec<u8> {
        let count = self.pairs().count();
        let mut blob = Vec::with_capacity(HEADER_BYTES + count * PAIR_HEADER_BYTES + self.bytes() as usize);
        blob.extend(MAGIC);
        blob.extend([VERSION, count as u32].into_iter().flat_map(u32::to_le_bytes));
        for (target, lora) in self.pairs() {
            let [rank, inputs, outputs] = [lora.rank(), lora.inputs(), lora.outputs()].map(|size| size as u32);
            let header = [target.code(), rank, inputs, outputs, lora.scale().to_bits()];
            blob.extend(header.into_iter().flat_map(u32::to_le_bytes));
            for matrix in [lora.a(), lora.bt()] {
                blob.extend(matrix.iter().flat_map(|value| value.to_le_bytes()));
            }
        }
        blob
    }

    /// Reads a blob. Every size is checked against the bytes that remain before anything is allocated for it.
    ///
    /// Shapes and values are left to [`check`](Self::check), so that gradients that overflowed can still be sent.
    pub fn decode(blob: &[u8]) -> Result<Self, AdapterError> {
        let mut reader = Reader(blob.strip_prefix(MAGIC).ok_or_else(|| invalid("a blob is not an adapter layer"))?);
        check_version(reader.word()?)?;
        let mut layer = Self::default();
        let mut previous: Option<u32> = None;
        for _ in 0..reader.word()? {
            let code = reader.word()?;
            let target = Target::of_code(code).ok_or_else(|| invalid(format!("a layer has unknown target {code}")))?;
            if previous.is_some_and(|previous| previous >= code) {
                return Err(invalid(format!("a layer lists {target} twice or out of order")));
            }
            previous = Some(code);
            let rank = reader.word()?;
            let inputs = reader.word()?;
            let outputs = reader.word()?;
            let scale = reader.word()?;
            let a = reader.matrix(rank, inputs)?;
            let bt = reader.matrix(rank, outputs)?;
            layer.insert(target, Lora::new(rank as usize, f32::from_bits(scale), a, bt)?);
        }
        match reader.0.len() {
            0 => Ok(layer),
            extra => Err(invalid(format!("a layer's blob has {extra} bytes after its last update"))),
        }
    }
}

/// The bytes that have not been read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn words(&mut self, count: u64) -> Result<&'a [[u8; 4]], AdapterError> {
        let bytes = count.checked_mul(4).and_then(|bytes| usize::try_from(bytes).ok());
        let taken = bytes.and_then(|bytes| self.0.split_off(..bytes));
        Ok(taken.ok_or_else(|| invalid("a layer's blob is truncated"))?.as_chunks().0)
    }

    fn word(&mut self) -> Result<u32, AdapterError> {
        Ok(u32::from_le_bytes(self.words(1)?[0]))
    }

    fn matrix(&mut self, rows: u32, columns: u32) -> Result<Vec<f32>, AdapterError> {
        Ok(self.words(u64::from(rows) * u64::from(columns))?.iter().map(|word| f32::from_le_bytes(*word)).collect())
    }
}

impl Serialize for LayerAdapter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de> Deserialize<'de> for LayerAdapter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(&serde_bytes::ByteBuf::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}
