//! Parses safetensors data from a checkpoint shard, a peer's blob or a reference file.
//!
//! [`Tensors`] maps names to typed, shaped ranges of [`WeightBytes`]. Invariant: every entry is within its bytes and
//! has exactly the length that its shape and type imply. `layout` defines which tensors a model needs.
//!
//! A quantized tensor has its plain name, its logical shape and the element type F32, which it decodes to. Its bytes
//! are packed: see [`Tensors::encoding`].

mod packing;

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use safetensors::{Dtype, tensor::Metadata};

pub(crate) use self::packing::{GLOBAL_SCALE, Packing};
use crate::{
    error::LoadError,
    layout::{self, Pieces, TensorSpec},
    matrix::{DType, Matrix},
    memory::{MappedFiles, ReadError, WeightBytes},
    packed::Encoding,
    slices::{
        FORMAT, FORMAT_KEY, PartBlobs, Precision, SLICE_KEY, Slice, SliceError, Sliced, Weight, encode::slice_matrix,
        format::is_on_disk, is_sliced,
    },
};

/// Longest header accepted, bytes. It is far above any checkpoint's and checked before parsing.
pub const HEADER_BYTES_MAX: usize = 64 << 20;

/// Element types of a tensor: weights, cells of slices, or the integers a reference file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementType {
    Weight(DType),
    Cells(Slice),
    I64,
}

impl ElementType {
    const fn size(self) -> usize {
        match self {
            ElementType::Weight(dtype) => dtype.size(),
            ElementType::Cells(_) => 1,
            ElementType::I64 => 8,
        }
    }
}

/// One tensor: type, shape, and the bytes in place.
#[derive(Clone, Debug)]
pub struct TensorView {
    pub element: ElementType,
    pub shape: Vec<usize>,
    pub bytes: WeightBytes,
    /// For the cells of a base slice: the cells of the refine slice, if present.
    pub refine: Option<WeightBytes>,
    /// Offset of `bytes` in the file or blob it came from.
    pub offset: u64,
    /// Index into [`Tensors::sources`].
    pub source: usize,
}

impl TensorView {
    /// See [`WeightBytes::release`].
    pub fn release(&self) {
        self.bytes.release();
        self.refine.iter().for_each(WeightBytes::release);
    }

    /// See [`WeightBytes::intact`].
    pub fn intact(&self) -> Result<(), ReadError> {
        self.bytes.intact()?;
        self.refine.as_ref().map_or(Ok(()), WeightBytes::intact)
    }

    /// Bytes of the tensor, the refine slice included.
    pub fn data_bytes(&self) -> u64 {
        (self.bytes.len() + self.refine.as_ref().map_or(0, WeightBytes::len)) as u64
    }
}

/// Tensors by name, from one or several sources.
#[derive(Clone, Debug, Default)]
pub struct Tensors {
    sources: Vec<String>,
    entries: BTreeMap<String, TensorView>,
    /// The packing of each quantized entry.
    packings: BTreeMap<String, Packing>,
    /// See [`Tensors::labelled`].
    label: Option<Precision>,
}

impl Tensors {
    /// Reads the header of `bytes`, a whole safetensors file that messages call `source`.
    pub fn parse(bytes: WeightBytes, source: &str) -> Result<Self, LoadError> {
        Self::parse_pieces(&[bytes], source)
    }

    /// Like [`parse`](Self::parse), for a file in consecutive pieces, so that tensors can stay in the mapped files that
    /// hold them. The first piece has the header, and no tensor may span two pieces.
    pub fn parse_pieces(pieces: &[WeightBytes], source: &str) -> Result<Self, LoadError> {
        Self::parse_renamed(pieces, source, |name| Some(name.to_owned()))
    }

    /// Like [`parse_pieces`](Self::parse_pieces), with each tensor under the name that `rename` gives it. A tensor for
    /// which that is `None` is left out, whatever its type.
    pub(crate) fn parse_renamed(
        pieces: &[WeightBytes],
        source: &str,
        rename: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, LoadError> {
        let file = || source.to_owned();
        let (metadata, data_start) = read_header(pieces, source)?;
        let slice = slice_of(metadata.metadata().as_ref().unwrap_or(&HashMap::new()), source)?;
        let mut tensors = Self::of_sources(vec![file()]);
        for (name, info) in metadata.tensors() {
            let Some(name) = rename(&name).filter(|name| !layout::is_buffer(name)) else { continue };
            // In a slice, only integer tables and n-gram tables are packed.
            let packed = Packing::of_stored(&name, info.dtype, &info.shape)
                .filter(|(packing, ..)| slice.is_none() || packing.is_integers() || is_on_disk(&name));
            let element = match info.dtype {
                _ if packed.is_some() => ElementType::Weight(DType::F32),
                Dtype::BF16 => ElementType::Weight(DType::BF16),
                Dtype::F16 => ElementType::Weight(DType::F16),
                Dtype::F32 => ElementType::Weight(DType::F32),
                Dtype::I64 => ElementType::I64,
                // U8 tensors are accepted only if the metadata marks the file as a slice.
                Dtype::U8 if slice.is_some_and(|slice| is_cells(&info.shape, slice)) => {
                    ElementType::Cells(slice.expect("checked by the match guard"))
                }
                other => {
                    let found = format!("{other:?}");
                    let accepted = "BF16, F16 and F32";
                    return Err(LoadError::Type { file: file(), tensor: name, found, accepted });
                }
            };
            // The length follows from the stored shape and type, which differ from the logical ones if it is packed.
            let (from, to) = info.data_offsets;
            let range = data_start + from..data_start + to;
            let elements = info.shape.iter().try_fold(1usize, |product, side| product.checked_mul(*side));
            let element_bytes = packed.as_ref().map_or(element.size(), |(packing, ..)| packing.stored_size());
            let length = elements.and_then(|elements| elements.checked_mul(element_bytes));
            let Some(bytes) = slice_of_pieces(pieces, range.clone()).filter(|bytes| Some(bytes.len()) == length) else {
                return Err(LoadError::Header { file: file(), why: format!("tensor {name} extends outside the file") });
            };
            let (packing, name, shape) = match packed {
                Some((packing, plain, shape)) => (Some(packing), plain.to_owned(), shape),
                None => (None, name.clone(), info.shape.clone()),
            };
            let view = TensorView { element, shape, bytes, refine: None, offset: range.start as u64, source: 0 };
            tensors.insert(name, view, packing)?;
        }
        Ok(tensors)
    }

    /// An empty set with these source names.
    pub(crate) fn of_sources(sources: Vec<String>) -> Self {
        Self { sources, ..Self::default() }
    }

    /// Adds a tensor, whose bytes must have the length that its shape and packing imply. Fails on a duplicate name.
    pub(crate) fn insert(&mut self, name: String, view: TensorView, packing: Option<Packing>) -> Result<(), LoadError> {
        if let Some(twin) = self.entries.get(&name) {
            let file = self.sources[view.source].clone();
            let other = self.sources[twin.source].clone();
            return Err(LoadError::Duplicate { file, tensor: name, other });
        }
        if let Some(packing) = packing {
            self.packings.insert(name.clone(), packing);
        }
        self.entries.insert(name, view);
        Ok(())
    }

    /// Reads the blobs of a part, which messages call `source`.
    pub fn parse_part(blobs: PartBlobs, source: &str) -> Result<Self, LoadError> {
        let main = Self::parse(blobs.main, source)?;
        match blobs.refine {
            Some(refine) => main.with_refine(Self::parse(refine, &format!("{source}, refine slice"))?),
            None => Ok(main),
        }
    }

    /// Joins the cells of a base slice, `self`, with the cells of its refine slice. Both must have the same tensors of
    /// cells, with the same shapes.
    pub fn with_refine(mut self, refine: Tensors) -> Result<Self, LoadError> {
        let base = self.sources.join(", ");
        let file = refine.sources.join(", ");
        let mismatch = |why: String| LoadError::Refine { file: file.clone(), base: base.clone(), why };
        for (name, fine) in refine.entries {
            let Some(coarse) = self.entries.get_mut(&name) else {
                return Err(mismatch(format!("only the refine slice has tensor {name}")));
            };
            let is_pair =
                coarse.element == ElementType::Cells(Slice::Base) && fine.element == ElementType::Cells(Slice::Refine);
            if !is_pair || coarse.refine.is_some() || coarse.shape[..2] != fine.shape[..2] {
                return Err(mismatch(format!("tensor {name} has {:?} and {:?}", coarse.shape, fine.shape)));
            }
            coarse.refine = Some(fine.bytes);
        }
        let lacks_refine = |view: &TensorView| view.element == ElementType::Cells(Slice::Base) && view.refine.is_none();
        match self.entries.iter().find(|(_, view)| lacks_refine(view)) {
            Some((name, _)) => Err(mismatch(format!("it lacks tensor {name}"))),
            None => Ok(self),
        }
    }

    /// Joins the tensors of several sources; a name that two sources have is an error.
    pub fn merge(parts: impl IntoIterator<Item = Tensors>) -> Result<Self, LoadError> {
        let mut all = Self::default();
        for part in parts {
            let first_source = all.sources.len();
            all.sources.extend(part.sources);
            // The lower label wins. `Option::min` would prefer a missing one.
            all.label = all.label.into_iter().chain(part.label).min();
            for (tensor, mut view) in part.entries {
                view.source += first_source;
                let packing = part.packings.get(&tensor).copied();
                all.insert(tensor, view, packing)?;
            }
        }
        Ok(all)
    }

    /// Replaces the tensor `whole`, if present, by the `pieces` that it consists of, in order. Its scales are cut with
    /// it.
    pub(crate) fn cut(&mut self, whole: &TensorSpec, pieces: Pieces<'_>) -> Result<(), LoadError> {
        let Some(view) = self.entries.get(&whole.name) else { return Ok(()) };
        self.check(&whole.name, view, &whole.shape)?;
        let (Some(packing), Some(whole_scales)) = (self.packing(&whole.name), self.scales(&whole.name)?) else {
            return self.cut_one(&whole.name, pieces);
        };
        let scales = whole_scales.name;
        let [block_rows, block_cols] = whole_scales.block;
        if let Packing::Blocks(_) = packing {
            let why = format!("tensor {} holds several matrices, so it cannot have the scale {scales}", whole.name);
            return Err(LoadError::invalid(&self.sources[view.source], why));
        }
        // The rows of one matrix of the stack. Its last block of rows may be partial.
        let height = whole.shape[whole.shape.len() - 2];
        let pieces: Vec<_> = pieces.collect();
        // A piece has scales of its own only if it is a whole matrix or consists of whole blocks of rows.
        let scales_of = |piece: &TensorSpec| match piece.shape[..] {
            [rows, cols] if rows == height || rows.is_multiple_of(block_rows) => {
                let name = packing.scales_name(&piece.name)?;
                let shape = vec![rows.div_ceil(block_rows), cols.div_ceil(block_cols)];
                Some(TensorSpec { name, shape })
            }
            _ => None,
        };
        let Some(cut_scales) = pieces.iter().map(scales_of).collect::<Option<Vec<_>>>() else {
            let why = format!("tensor {} has blocks of {block_rows} rows, which span two of its matrices", whole.name);
            return Err(LoadError::invalid(&self.sources[view.source], why));
        };
        self.cut_one(&scales, cut_scales.into_iter())?;
        self.cut_one(&whole.name, pieces.into_iter())
    }

    /// Replaces the tensor `whole` by `pieces`, and leaves its scales alone.
    fn cut_one(&mut self, whole: &str, pieces: impl Iterator<Item = TensorSpec>) -> Result<(), LoadError> {
        let packing = self.packing(whole);
        let view = self.take(whole).expect("checked by the caller");
        let mut start = 0;
        for TensorSpec { name, shape } in pieces {
            let length = match packing {
                Some(packing) => packing.stored_shape(&shape).iter().product::<usize>() * packing.stored_size(),
                None => shape.iter().product::<usize>() * view.element.size(),
            };
            let bytes = view.bytes.slice(start..start + length).expect("the pieces make up the whole");
            let piece = TensorView { shape, bytes, offset: view.offset + start as u64, ..view.clone() };
            self.insert(name, piece, packing)?;
            start += length;
        }
        Ok(())
    }

    /// Removes a tensor.
    pub(crate) fn take(&mut self, name: &str) -> Option<TensorView> {
        self.packings.remove(name);
        self.entries.remove(name)
    }

    pub(crate) fn packing(&self, name: &str) -> Option<Packing> {
        self.packings.get(name).copied()
    }

    /// The name of the tensor that holds the scales of `name`, if it is quantized and they are separate.
    pub(crate) fn scales_name(&self, name: &str) -> Option<String> {
        let packing = self.packing(name)?;
        let scales = packing.scales_name(name)?;
        // ggml blocks contain their scales, and only some have a global scale as well.
        let is_optional = matches!(packing, Packing::Blocks(_));
        if is_optional && self.get(&scales).is_none() { None } else { Some(scales) }
    }

    /// The encoding of the tensor `name`; `None` for floats and slices.
    pub fn encoding(&self, name: &str) -> Option<Encoding> {
        self.packing(name)?.encoding()
    }

    /// Whether any tensor has an [`encoding`](Self::encoding).
    pub fn is_packed(&self) -> bool {
        self.packings.values().any(|packing| !packing.is_integers())
    }

    /// The names of the files or blobs that the tensors came from.
    pub fn sources(&self) -> &[String] {
        &self.sources
    }

    pub fn get(&self, name: &str) -> Option<&TensorView> {
        self.entries.get(name)
    }

    /// The tensors in name order. The separate scales of a quantized tensor are part of it, and are not listed.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &TensorView)> {
        self.entries.iter().filter(|(name, _)| !self.is_scales(name)).map(|(name, view)| (name.as_str(), view))
    }

    pub fn len(&self) -> usize {
        self.iter().count()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Bytes of all tensors together, except n-gram tables, which take no memory.
    pub fn data_bytes(&self) -> u64 {
        self.entries.iter().filter(|(name, _)| !is_on_disk(name)).map(|(_, view)| view.data_bytes()).sum()
    }

    /// See [`WeightBytes::release`].
    pub fn release(&self) {
        self.entries.values().for_each(TensorView::release);
    }

    /// See [`WeightBytes::intact`].
    pub fn intact(&self) -> Result<(), ReadError> {
        self.entries.values().try_for_each(TensorView::intact)
    }

    /// Adds the mapped files that hold these tensors to `files`.
    pub fn note_files(&self, files: &mut MappedFiles) {
        for view in self.entries.values() {
            files.add(&view.bytes);
            view.refine.iter().for_each(|refine| files.add(refine));
        }
    }

    /// The lowest precision of these tensors.
    pub fn precision(&self) -> Precision {
        let each = self.entries.values().map(|view| match (view.element, &view.refine) {
            (ElementType::Cells(_), None) => Precision::Q4,
            (ElementType::Cells(_), Some(_)) => Precision::Q8,
            _ => Precision::Exact,
        });
        each.chain(self.label).min().unwrap_or(Precision::Exact)
    }

    /// Caps the reported [`precision`](Self::precision) at `precision`. A blob does not record its level in a precision
    /// ladder, so the caller that loads it must supply that.
    #[must_use]
    pub fn labelled(self, precision: Precision) -> Self {
        Self { label: Some(precision), ..self }
    }

    /// These tensors with their matrices sliced in memory; at [`Precision::Exact`], unchanged. Tensors that are sliced
    /// already stay as they are, and quantized ones are quantized a second time. Mapped matrices are released once they
    /// are read.
    pub fn sliced(mut self, precision: Precision) -> Result<Self, LoadError> {
        if precision == Precision::Exact {
            return Ok(self);
        }
        let needs_slicing = |(name, view): &(&str, &TensorView)| {
            matches!(view.element, ElementType::Weight(_)) && is_sliced(name, &view.shape)
        };
        let names: Vec<_> = self.iter().filter(needs_slicing).map(|(name, _)| name.to_owned()).collect();
        for name in names {
            let view = &self.entries[&name];
            let matrix = self.matrix(&name, &view.shape)?;
            let (rows, cols) = (matrix.rows(), matrix.cols());
            let failed = |source| LoadError::Slice { file: self.sources[view.source].clone(), source };
            let sliced = slice_matrix(&matrix, precision)
                .ok_or_else(|| failed(SliceError::Columns { tensor: name.clone(), cols }))?
                .map_err(|error| failed(SliceError::at(&name, 0, error)))?;
            // The slices outlive the mapping, so a failed read must be detected now.
            view.bytes.intact()?;
            view.bytes.release();
            if let Some(scales) = self.scales_name(&name) {
                self.take(&scales);
            }
            self.packings.remove(&name);
            let view = self.entries.get_mut(&name).expect("listed above");
            view.element = ElementType::Cells(Slice::Base);
            view.shape = Slice::Base.shape(rows, cols).into();
            (view.bytes, view.refine) = sliced.into_slices();
        }
        Ok(self)
    }

    /// Relocates the tensors. `put` gets each byte range, in a deterministic order, and returns its new location.
    /// N-gram tables are not moved.
    pub fn moved<E>(&self, mut put: impl FnMut(&str, &WeightBytes) -> Result<WeightBytes, E>) -> Result<Self, E> {
        let mut moved = self.clone();
        for (name, view) in moved.entries.iter_mut().filter(|(name, _)| !is_on_disk(name)) {
            view.bytes = put(name, &view.bytes)?;
            if let Some(refine) = &view.refine {
                view.refine = Some(put(name, refine)?);
            }
        }
        Ok(moved)
    }

    /// Keeps only the tensors named, and their scales.
    pub fn select<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut kept = Self { label: self.label, ..Self::of_sources(self.sources.clone()) };
        let with_scales = |name: &str| std::iter::once(name.to_owned()).chain(self.scales_name(name));
        for name in names.into_iter().flat_map(with_scales) {
            let Some(view) = self.entries.get(&name) else { continue };
            if let Some(packing) = self.packing(&name) {
                kept.packings.insert(name.clone(), packing);
            }
            kept.entries.insert(name, view.clone());
        }
        kept
    }

    /// The weight `name` with the given shape. The last dimension is the matrix's columns, and the others make its
    /// rows.
    pub fn matrix(&self, name: &str, shape: &[usize]) -> Result<Matrix, LoadError> {
        let view = self.entries.get(name).ok_or_else(|| self.missing(name))?;
        let dtype = self.check(name, view, shape)?;
        let (cols, outer) = shape.split_last().unwrap_or((&1, &[]));
        let rows = outer.iter().product();
        if self.packings.contains_key(name) {
            return self.packed_matrix(name, view, rows, *cols);
        }
        let matrix = Matrix::new(view.bytes.clone(), dtype, rows, *cols);
        Ok(matrix.expect("parse() checked that bytes and shape agree"))
    }

    /// The matrix `name`, `[rows, cols]`, exact or sliced as it is stored.
    pub fn weight(&self, name: &str, shape: [usize; 2]) -> Result<Weight, LoadError> {
        let view = self.entries.get(name).ok_or_else(|| self.missing(name))?;
        let ElementType::Cells(slice) = view.element else {
            return Ok(self.matrix(name, &shape)?.into());
        };
        let [rows, cols] = shape;
        let file = self.sources[view.source].clone();
        let tensor = name.to_owned();
        if slice == Slice::Refine {
            return Err(LoadError::Refine {
                file,
                base: "any other blob".into(),
                why: "its base slice is missing".into(),
            });
        }
        let sliced = if view.shape == slice.shape(rows, cols) {
            Sliced::new(rows, cols, view.bytes.clone(), view.refine.clone())
        } else {
            None
        };
        let expected = slice.shape(rows, cols).to_vec();
        let found = view.shape.clone();
        sliced.map(Weight::Sliced).ok_or(LoadError::Shape { file, tensor, expected, found })
    }

    /// Checks that a tensor is a weight of the given shape.
    pub(crate) fn check(&self, name: &str, view: &TensorView, shape: &[usize]) -> Result<DType, LoadError> {
        let ElementType::Weight(dtype) = view.element else {
            return Err(self.wrong_type(name, view, "BF16, F16 and F32"));
        };
        if view.shape != shape {
            let file = self.sources[view.source].clone();
            let tensor = name.to_owned();
            let expected = shape.to_vec();
            let found = view.shape.clone();
            return Err(LoadError::Shape { file, tensor, expected, found });
        }
        Ok(dtype)
    }

    pub(crate) fn missing(&self, name: &str) -> LoadError {
        LoadError::Missing { file: self.sources.join(", "), tensor: name.to_owned() }
    }

    /// The values of the f32 tensor `name`, with its shape.
    pub fn floats(&self, name: &str) -> Result<(Vec<usize>, Vec<f32>), LoadError> {
        let view = self.entries.get(name).ok_or_else(|| self.missing(name))?;
        let ElementType::Weight(dtype) = view.element else {
            return Err(self.wrong_type(name, view, "BF16, F16 and F32"));
        };
        if self.packings.contains_key(name) {
            let matrix = self.matrix(name, &view.shape)?;
            let mut values = vec![0.0; matrix.rows() * matrix.cols()];
            values.chunks_exact_mut(matrix.cols()).enumerate().for_each(|(row, out)| matrix.widen_row(row, out));
            return Ok((view.shape.clone(), values));
        }
        let mut values = vec![0.0; view.bytes.len() / dtype.size()];
        dtype.widen(view.bytes.as_slice(), &mut values);
        Ok((view.shape.clone(), values))
    }

    /// The values of the i64 tensor `name`, with its shape.
    pub fn integers(&self, name: &str) -> Result<(Vec<usize>, Vec<i64>), LoadError> {
        let view = self.entries.get(name).ok_or_else(|| self.missing(name))?;
        if view.element != ElementType::I64 {
            return Err(self.wrong_type(name, view, "I64"));
        }
        let values = view.bytes.as_slice().as_chunks::<8>().0.iter().map(|raw| i64::from_le_bytes(*raw)).collect();
        Ok((view.shape.clone(), values))
    }

    pub(crate) fn wrong_type(&self, name: &str, view: &TensorView, accepted: &'static str) -> LoadError {
        LoadError::Type {
            file: self.sources[view.source].clone(),
            tensor: name.to_owned(),
            found: match self.packing(name) {
                Some(Packing::Blocks(encoding)) => encoding.to_string(),
                Some(packing) => packing.stored_dtype().to_owned(),
                None => format!("{:?}", view.element),
            },
            accepted,
        }
    }
}

/// Parses the header of a safetensors file, and checks the file's length against it. Also returns the offset of the
/// tensors' data.
fn read_header(pieces: &[WeightBytes], source: &str) -> Result<(Metadata, usize), LoadError> {
    let file = || source.to_owned();
    let malformed = |why: String| LoadError::Header { file: file(), why };
    let found = pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
    let first = pieces.first().map_or(&[][..], WeightBytes::as_slice);
    let Some((prefix, rest)) = first.split_first_chunk::<8>() else {
        return Err(LoadError::Length { file: file(), expected: 8, found });
    };
    let header_bytes = u64::from_le_bytes(*prefix);
    if header_bytes > HEADER_BYTES_MAX as u64 {
        return Err(malformed(format!("it claims to be {header_bytes} bytes long")));
    }
    let Some(json) = rest.get(..header_bytes as usize) else {
        return Err(LoadError::Length { file: file(), expected: header_bytes + 8, found });
    };
    let data_start = 8 + json.len();
    let metadata: Metadata = serde_json::from_slice(json).map_err(|error| {
        let why = error.to_string();
        // For example a dtype newer than this reader. The file itself is valid.
        if why.contains("unknown variant") { LoadError::Unknown { file: file(), why } } else { malformed(why) }
    })?;
    let expected = (data_start as u64).saturating_add(metadata.data_len() as u64);
    if expected != found {
        return Err(match packing::truncation(&metadata, data_start as u64, found) {
            Some(why) => LoadError::invalid(source, why),
            None => LoadError::Length { file: file(), expected, found },
        });
    }
    Ok((metadata, data_start))
}

/// Whether the shape has three dimensions, of which the last is the bytes of one cell of `slice`.
fn is_cells(shape: &[usize], slice: Slice) -> bool {
    matches!(shape, [_, _, cell] if *cell == slice.cell())
}

/// Which slice a blob is, if it is one, according to its metadata.
fn slice_of(metadata: &HashMap<String, String>, file: &str) -> Result<Option<Slice>, LoadError> {
    let Some(name) = metadata.get(SLICE_KEY) else {
        return Ok(None);
    };
    let format = metadata.get(FORMAT_KEY).map_or("none", String::as_str);
    if format != FORMAT {
        return Err(LoadError::Format { file: file.to_owned(), found: format.to_owned() });
    }
    match Slice::ALL.into_iter().find(|slice| slice.name() == name) {
        Some(slice) => Ok(Some(slice)),
        None => Err(LoadError::Header { file: file.to_owned(), why: format!("{name:?} names no slice") }),
    }
}

/// The bytes `range` of consecutive pieces, if one piece has all of them.
fn slice_of_pieces(pieces: &[WeightBytes], range: Range<usize>) -> Option<WeightBytes> {
    let mut start = 0;
    for piece in pieces {
        let from = range.start.checked_sub(start)?;
        if let Some(bytes) = piece.slice(from..from + range.len()) {
            return Some(bytes);
        }
        start += piece.len();
    }
    None
}

/// The tensors of a safetensors file that `keep` accepts. The others may have any type.
pub fn safetensors_where(bytes: WeightBytes, source: &str, keep: &dyn Fn(&str) -> bool) -> Result<Tensors, LoadError> {
    Tensors::parse_renamed(&[bytes], source, |name| keep(name).then(|| name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(header: &str, data: &[u8]) -> WeightBytes {
        let mut bytes = (header.len() as u64).to_le_bytes().to_vec();
        bytes.extend_from_slice(header.as_bytes());
        bytes.extend_from_slice(data);
        bytes.into()
    }

    #[track_caller]
    fn check_refused(bytes: WeightBytes, words: &[&str]) {
        let message = Tensors::parse(bytes, "blob-7").unwrap_err().to_string();
        for word in ["blob-7"].iter().chain(words) {
            assert!(message.contains(word), "{message:?} does not name {word:?}");
        }
    }

    #[test]
    fn malformed_files_are_refused() {
        check_refused(vec![1, 2, 3].into(), &["truncated", "8 bytes"]);
        check_refused(u64::MAX.to_le_bytes().to_vec().into(), &["malformed"]);
        check_refused(100u64.to_le_bytes().to_vec().into(), &["truncated"]);
        check_refused(file("not json", &[]), &["malformed"]);
        check_refused(file(r#"{"a":{"dtype":"F32","shape":[2],"data_offsets":[0,4]}}"#, &[0; 4]), &["malformed"]);
        check_refused(file(r#"{"a":{"dtype":"F32","shape":[2],"data_offsets":[0,8]}}"#, &[0; 4]), &["truncated"]);
        check_refused(file(r#"{"a":{"dtype":"U8","shape":[2],"data_offsets":[0,2]}}"#, &[0; 2]), &["tensor a", "U8"]);
        check_refused(
            file(r#"{"a":{"dtype":"F3","shape":[2],"data_offsets":[0,2]}}"#, &[0; 2]),
            &["F3", "does not know"],
        );
        let huge = r#"{"a":{"dtype":"F32","shape":[18446744073709551615,4],"data_offsets":[0,8]}}"#;
        check_refused(file(huge, &[0; 8]), &["malformed"]);
    }

    #[test]
    fn the_lowest_label_survives_merging_and_selecting() {
        let parts = [Precision::Q8, Precision::Exact].map(|label| Tensors::default().labelled(label));
        let merged = Tensors::merge(parts.into_iter().chain([Tensors::default()])).unwrap();
        assert_eq!(merged.select([]).precision(), Precision::Q8);
    }

    #[test]
    fn merging_refuses_duplicates() {
        let one =
            || Tensors::parse(file(r#"{"a":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}"#, &[0; 4]), "x").unwrap();
        let twins = Tensors::merge([one(), one()]).unwrap_err();
        assert!(matches!(twins, LoadError::Duplicate { .. }), "{twins}");
    }
}
