//! The header of a GGUF file: metadata and the table of tensors.
//!
//! Reads versions 2 and 3, little-endian. Invariant: every tensor of a parsed [`Header`] is inside the file, is a whole
//! number of blocks per row, and overlaps no other. Every count is checked against the bytes that remain before
//! anything is allocated for it.

use std::{collections::BTreeSet, ops::Range};

use super::{
    Metadata, TensorType, Value,
    metadata::{KeyError, Kind, Stored},
};

/// The first bytes of a GGUF file.
pub(crate) const MAGIC: &[u8; 4] = b"GGUF";
/// Longest header accepted, bytes. The largest vocabularies take about 16 MB.
pub const HEADER_BYTES_MAX: u64 = 128 << 20;
/// Alignment of tensor data where `general.alignment` is not set, bytes.
pub(super) const ALIGNMENT: u64 = 32;
/// The tensor with a divisor for each rotary frequency. Its values are part of the configuration.
pub(super) const ROPE_FREQS: &str = "rope_freqs.weight";

/// The limit on metadata keys, and on tensors. Real files have dozens of keys and a few thousand tensors.
const ENTRIES_MAX: u64 = 1 << 18;
/// The magic, the version and the two counts.
const FIRST_FIELDS_BYTES: u64 = 24;
/// The fixed-size fields of a metadata entry: its key's length and its value's type.
const KEY_FIELDS_BYTES: u64 = 12;
/// The fixed-size fields of a tensor's entry: its name's length, number of dimensions, type and offset.
const TENSOR_FIELDS_BYTES: u64 = 24;
/// ggml's limit on the dimensions of a tensor.
const DIMENSIONS_MAX: u32 = 4;
/// Deepest nesting of arrays accepted.
const DEPTH_MAX: usize = 8;
/// Longest key or tensor name accepted, bytes; the format's limit for keys.
const NAME_BYTES_MAX: u64 = 65_535;
/// Largest [`ROPE_FREQS`] that is read, bytes.
pub(super) const ROPE_FREQS_BYTES_MAX: u64 = 1 << 16;

/// An error from parsing a header.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The header continues past the given prefix. `needed` is a lower bound from the counts and lengths read so far.
    #[error("the header is at least {needed} bytes long")]
    Incomplete { needed: u64 },
    #[error("{0}")]
    Invalid(String),
}

impl From<String> for HeaderError {
    fn from(why: String) -> Self {
        Self::Invalid(why)
    }
}

/// A header whose tensors cannot be located in the file's data section.
#[derive(Debug, thiserror::Error)]
pub(super) enum DataError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("metadata key general.alignment is {value}, not a power of two")]
    Alignment { value: i64 },
    #[error("tensor {name} appears twice")]
    Duplicate { name: String },
    #[error("tensor {name} has offset {offset}, which is not a multiple of {alignment}")]
    Misaligned { name: String, offset: u64, alignment: u64 },
    #[error("the file is truncated: tensor {name} ends at byte {end}, but the file has {file_bytes}; fetch it again")]
    Truncated { name: String, end: u64, file_bytes: u64 },
    #[error("tensor {name} overlaps tensor {other}")]
    Overlap { name: String, other: String },
}

/// A tensor as the header describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorInfo {
    pub name: String,
    /// Outermost dimension first, as in PyTorch. The file has the reverse order.
    pub shape: Vec<usize>,
    pub kind: TensorType,
    /// Offset in the file, bytes.
    pub offset: u64,
    pub bytes: u64,
}

/// The parsed header of one file, which may be a shard.
#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    pub metadata: Metadata,
    /// In the order of the file's tensor table.
    pub tensors: Vec<TensorInfo>,
    /// Length of the header without the padding after it.
    pub bytes: u64,
}

impl Header {
    /// Parses the header of a file of `file_bytes` bytes that begins with `prefix`.
    ///
    /// # Errors
    /// [`HeaderError::Incomplete`] if more of the file is needed. Otherwise the message names the key or tensor at
    /// fault.
    pub fn parse(prefix: &[u8], file_bytes: u64) -> Result<Self, HeaderError> {
        let mut reader = Reader::new(prefix, file_bytes);
        let (tensor_count, key_count) = reader.counts()?;
        let mut metadata = Metadata::default();
        for index in 0..key_count {
            reader.place = format!("metadata entry {index}");
            let key = reader.name()?;
            reader.place = format!("metadata key {key}");
            let value = Value(reader.value()?);
            if metadata.insert(key, value).is_some() {
                return Err(format!("{} appears twice", reader.place).into());
            }
        }
        let mut tensors = Vec::new();
        for index in 0..tensor_count {
            reader.place = format!("the entry of tensor {} of {tensor_count}", index + 1);
            tensors.push(reader.tensor()?);
        }
        let bytes = reader.at as u64;
        let invalid = |error: DataError| HeaderError::Invalid(error.to_string());
        let alignment = alignment(&metadata).map_err(invalid)?;
        let data_start = bytes.next_multiple_of(alignment);
        locate_tensors(&mut tensors, data_start, alignment, file_bytes).map_err(invalid)?;
        Ok(Self { metadata, tensors, bytes })
    }

    /// The byte ranges outside the header that are read when the file is opened. In real files they total a few hundred
    /// bytes at most.
    pub fn small_ranges(&self) -> Vec<Range<u64>> {
        let is_read = |tensor: &&TensorInfo| tensor.name == ROPE_FREQS && tensor.bytes <= ROPE_FREQS_BYTES_MAX;
        self.tensors.iter().filter(is_read).map(|tensor| tensor.offset..tensor.offset + tensor.bytes).collect()
    }
}

/// The metadata that precedes the tokenizer keys. Stops early at the end of `prefix` or at a malformed entry.
pub(super) fn leading_metadata(prefix: &[u8]) -> Metadata {
    let mut reader = Reader::new(prefix, prefix.len() as u64);
    let mut metadata = Metadata::default();
    let Ok((_, key_count)) = reader.counts() else { return metadata };
    for _ in 0..key_count {
        let Some(key) = reader.name().ok().filter(|key| !key.starts_with("tokenizer.")) else { break };
        let Ok(value) = reader.value() else { break };
        metadata.insert(key, Value(value));
    }
    metadata
}

/// The alignment of tensor data, bytes.
pub(super) fn alignment(metadata: &Metadata) -> Result<u64, DataError> {
    match metadata.get_integer("general.alignment")? {
        None => Ok(ALIGNMENT),
        Some(value) => match u32::try_from(value) {
            Ok(value) if value.is_power_of_two() => Ok(value.into()),
            _ => Err(DataError::Alignment { value }),
        },
    }
}

/// Converts the offsets of `tensors` from relative to `start` to absolute, and validates them.
fn locate_tensors(tensors: &mut [TensorInfo], start: u64, alignment: u64, file_bytes: u64) -> Result<(), DataError> {
    let mut names = BTreeSet::new();
    for tensor in tensors.iter() {
        if !names.insert(tensor.name.as_str()) {
            return Err(DataError::Duplicate { name: tensor.name.clone() });
        }
    }
    let mut in_order: Vec<_> = tensors.iter_mut().collect();
    in_order.sort_by_key(|tensor| (tensor.offset, tensor.bytes));
    let mut previous: Option<(&str, u64)> = None;
    for TensorInfo { name, offset, bytes, .. } in in_order {
        if !offset.is_multiple_of(alignment) {
            return Err(DataError::Misaligned { name: name.clone(), offset: *offset, alignment });
        }
        *offset = offset.saturating_add(start);
        let end = offset.saturating_add(*bytes);
        if end > file_bytes {
            return Err(DataError::Truncated { name: name.clone(), end, file_bytes });
        }
        if let Some((other, _)) = previous.filter(|(_, other_end)| other_end > offset) {
            return Err(DataError::Overlap { name: name.clone(), other: other.to_owned() });
        }
        previous = Some((name, end));
    }
    Ok(())
}

struct Reader<'a> {
    prefix: &'a [u8],
    file_bytes: u64,
    at: usize,
    /// A lower bound on the header's length, from the counts and lengths read so far.
    announced: u64,
    /// The item being read, for error messages.
    place: String,
}

impl<'a> Reader<'a> {
    fn new(prefix: &'a [u8], file_bytes: u64) -> Self {
        Self { prefix, file_bytes, at: 0, announced: FIRST_FIELDS_BYTES, place: "its first fields".into() }
    }

    /// Reads the fields before the metadata, and returns the numbers of tensors and of keys.
    fn counts(&mut self) -> Result<(u64, u64), HeaderError> {
        if self.take(4)? != MAGIC {
            let remedy = "check the name, or download it again";
            return Err(format!("it is not a GGUF file: it does not begin with \"GGUF\"; {remedy}").into());
        }
        match self.u32()? {
            2 | 3 => {}
            version if version.swap_bytes() <= 3 && version != 0 => {
                return Err("it is a big-endian GGUF file; coel reads little-endian ones".to_owned().into());
            }
            version => return Err(format!("it has GGUF version {version}; coel reads versions 2 and 3").into()),
        }
        let tensor_count = self.u64()?;
        let key_count = self.u64()?;
        if tensor_count.max(key_count) > ENTRIES_MAX {
            return Err(format!("its header claims {tensor_count} tensors and {key_count} metadata keys").into());
        }
        self.announce(KEY_FIELDS_BYTES * key_count + TENSOR_FIELDS_BYTES * tensor_count);
        Ok((tensor_count, key_count))
    }

    /// Raises the lower bound on the header's length by `bytes`.
    fn announce(&mut self, bytes: u64) {
        self.announced = self.announced.saturating_add(bytes);
    }

    /// Takes bytes that the lower bound does not include yet, because their length has only just been read.
    fn announce_and_take(&mut self, bytes: u64) -> Result<&'a [u8], HeaderError> {
        self.announce(bytes);
        self.take(bytes)
    }

    /// Checks that `bytes` more bytes can be read, and returns the offset after them.
    fn require(&self, bytes: u64) -> Result<usize, HeaderError> {
        let needed = (self.at as u64).saturating_add(bytes);
        let place = &self.place;
        if needed > self.file_bytes {
            let found = self.file_bytes;
            Err(format!("the file is truncated or damaged: it ends at byte {found}, in {place}; fetch it again").into())
        } else if needed > HEADER_BYTES_MAX {
            Err(format!("{place} makes the header longer than {} MiB", HEADER_BYTES_MAX >> 20).into())
        } else if needed > self.prefix.len() as u64 {
            Err(HeaderError::Incomplete { needed: self.announced.clamp(needed, self.file_bytes.min(HEADER_BYTES_MAX)) })
        } else {
            Ok(needed as usize)
        }
    }

    fn take(&mut self, bytes: u64) -> Result<&'a [u8], HeaderError> {
        let start = self.at;
        self.at = self.require(bytes)?;
        Ok(&self.prefix[start..self.at])
    }

    fn u32(&mut self) -> Result<u32, HeaderError> {
        Ok(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes")))
    }

    fn u64(&mut self) -> Result<u64, HeaderError> {
        Ok(u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes")))
    }

    /// Decodes lossily, because some vocabularies have tokens that are not UTF-8.
    fn string(&mut self) -> Result<String, HeaderError> {
        let bytes = self.u64()?;
        Ok(String::from_utf8_lossy(self.announce_and_take(bytes)?).into_owned())
    }

    /// A key or the name of a tensor. Messages print it, so control characters are escaped.
    fn name(&mut self) -> Result<String, HeaderError> {
        let bytes = self.u64()?;
        if bytes > NAME_BYTES_MAX {
            return Err(format!("{} has a name of {bytes} bytes", self.place).into());
        }
        let name = String::from_utf8_lossy(self.announce_and_take(bytes)?);
        Ok(if name.contains(char::is_control) { name.escape_debug().to_string() } else { name.into_owned() })
    }

    fn kind(&mut self) -> Result<Kind, HeaderError> {
        let id = self.u32()?;
        Ok(Kind::of(id).ok_or_else(|| format!("{} has the unknown value type {id}", self.place))?)
    }

    fn value(&mut self) -> Result<Stored, HeaderError> {
        let kind = self.kind()?;
        match kind.size() {
            Some(size) => Ok(Stored::Number(kind, self.announce_and_take(size as u64)?.to_vec())),
            None if kind == Kind::String => {
                // The string's length.
                self.announce(8);
                self.string().map(Stored::String)
            }
            None => {
                // The array's element type and count.
                self.announce(12);
                self.array(1)
            }
        }
    }

    /// Reads an array at nesting level `depth`. The contents of nested arrays are checked and discarded.
    fn array(&mut self, depth: usize) -> Result<Stored, HeaderError> {
        let kind = self.kind()?;
        let count = self.u64()?;
        if let Some(size) = kind.size() {
            return Ok(Stored::Numbers(kind, self.announce_and_take(count.saturating_mul(size as u64))?.to_vec()));
        }
        // Each element begins with a length of eight bytes.
        self.announce(count.saturating_mul(8));
        self.require(count.saturating_mul(8))?;
        if kind == Kind::String {
            return (0..count).map(|_| self.string()).collect::<Result<_, _>>().map(Stored::Strings);
        }
        if depth == DEPTH_MAX {
            return Err(format!("{} nests arrays more than {DEPTH_MAX} deep", self.place).into());
        }
        (0..count).try_for_each(|_| self.array(depth + 1).map(drop))?;
        Ok(Stored::Nested)
    }

    /// Reads an entry of the tensor table. Its offset is still relative to the start of the data.
    fn tensor(&mut self) -> Result<TensorInfo, HeaderError> {
        let name = self.name()?;
        self.place = format!("the entry of tensor {name}");
        let dimensions = self.u32()?;
        if dimensions > DIMENSIONS_MAX {
            return Err(format!("tensor {name} has {dimensions} dimensions; GGUF allows {DIMENSIONS_MAX}").into());
        }
        self.announce(8 * u64::from(dimensions));
        let side = |side: u64| usize::try_from(side).unwrap_or(usize::MAX);
        let mut shape = (0..dimensions).map(|_| self.u64().map(side)).collect::<Result<Vec<_>, _>>()?;
        shape.reverse();
        let id = self.u32()?;
        let offset = self.u64()?;
        let kind = TensorType::of(id).ok_or_else(|| match id {
            4 => format!("tensor {name} has the obsolete type 4; if this is Ollama's gpt-oss, run `ollama pull` again"),
            _ => format!("tensor {name} has type {id}, which is not a ggml type that this version of coel knows"),
        })?;
        let bytes = kind.bytes(&shape).map_err(|why| format!("tensor {name} of shape {shape:?} {why}"))?;
        Ok(TensorInfo { name, shape, kind, offset, bytes })
    }
}
