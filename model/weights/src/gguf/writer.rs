//! Writes GGUF files of version 3, for tests and benchmarks. The whole model is held in memory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    Metadata, TensorType,
    header::{ALIGNMENT, MAGIC, alignment},
    metadata::{Kind, Stored},
};

/// A tensor to be written. Nothing checks that its fields agree, so tests can write inconsistent files.
#[derive(Clone, Debug)]
pub struct WrittenTensor {
    pub name: String,
    /// Outermost dimension first.
    pub shape: Vec<usize>,
    pub kind: TensorType,
    pub bytes: Vec<u8>,
}

/// The content of a GGUF file.
#[derive(Clone, Debug)]
pub struct Writer {
    pub metadata: Metadata,
    pub tensors: Vec<WrittenTensor>,
}

impl Writer {
    pub fn new(metadata: Metadata) -> Self {
        Self { metadata, tensors: Vec::new() }
    }

    /// Appends a tensor.
    pub fn add(&mut self, name: impl Into<String>, shape: &[usize], kind: impl Into<TensorType>, bytes: Vec<u8>) {
        self.tensors.push(WrittenTensor { name: name.into(), shape: shape.to_vec(), kind: kind.into(), bytes });
    }

    /// Serializes the whole file.
    pub fn to_bytes(&self) -> Vec<u8> {
        file(&self.metadata, &self.tensors)
    }

    pub fn write(&self, path: &Path) -> io::Result<()> {
        fs::write(path, self.to_bytes())
    }

    /// Writes `STEM-00001-of-0000N.gguf` and the other shards into `dir`. As in llama.cpp's files, only the first has
    /// the model's metadata.
    pub fn write_split(&self, dir: &Path, stem: &str, shards: u16) -> io::Result<Vec<PathBuf>> {
        let start = |shard: u16| self.tensors.len() * usize::from(shard) / usize::from(shards);
        let write = |shard: u16| {
            let mut metadata = if shard == 0 { self.metadata.clone() } else { Metadata::default() };
            metadata.insert("split.no", shard);
            metadata.insert("split.count", shards);
            metadata.insert("split.tensors.count", self.tensors.len() as i32);
            let path = dir.join(format!("{stem}-{:05}-of-{shards:05}.gguf", shard + 1));
            let tensors = &self.tensors[start(shard)..start(shard + 1)];
            fs::write(&path, file(&metadata, tensors)).map(|()| path)
        };
        (0..shards).map(write).collect()
    }
}

fn file(metadata: &Metadata, tensors: &[WrittenTensor]) -> Vec<u8> {
    let alignment = alignment(metadata).unwrap_or(ALIGNMENT) as usize;
    let mut out = Out(MAGIC.to_vec());
    out.u32(3).length(tensors.len()).length(metadata.iter().count());
    for (key, value) in metadata.iter() {
        out.string(key).value(&value.0);
    }
    let mut offset = 0;
    for tensor in tensors {
        out.string(&tensor.name).u32(tensor.shape.len() as u32);
        for side in tensor.shape.iter().rev() {
            out.length(*side);
        }
        out.u32(tensor.kind.number).length(offset);
        offset += tensor.bytes.len().next_multiple_of(alignment);
    }
    let Out(mut bytes) = out;
    for tensor in tensors {
        bytes.resize(bytes.len().next_multiple_of(alignment), 0);
        bytes.extend_from_slice(&tensor.bytes);
    }
    bytes
}

struct Out(Vec<u8>);

impl Out {
    fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn u32(&mut self, value: u32) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    fn length(&mut self, value: usize) -> &mut Self {
        self.raw(&(value as u64).to_le_bytes())
    }

    fn string(&mut self, text: &str) -> &mut Self {
        self.length(text.len()).raw(text.as_bytes())
    }

    fn array(&mut self, kind: Kind, count: usize) -> &mut Self {
        self.u32(Kind::Array as u32).u32(kind as u32).length(count)
    }

    fn value(&mut self, value: &Stored) -> &mut Self {
        match value {
            Stored::Number(kind, bytes) => self.u32(*kind as u32).raw(bytes),
            Stored::Numbers(kind, bytes) => self.array(*kind, bytes.len() / kind.size().unwrap_or(1)).raw(bytes),
            Stored::String(text) => self.u32(Kind::String as u32).string(text),
            Stored::Strings(texts) => {
                self.array(Kind::String, texts.len());
                for text in texts {
                    self.string(text);
                }
                self
            }
            Stored::Nested => self.array(Kind::Array, 0),
        }
    }
}
