//! The token embedding table, in memory or on disk.
//!
//! Both forms give the same values. On disk, a row costs one small read, or two at Q8. The table is then not
//! memory-mapped, because touched pages would stay resident outside any budget.

use std::{fs::File, path::PathBuf};

use coel_os::{file::FileExt, page_cache};
use coel_weights::{
    matrix::{DType, Matrix},
    memory::{FileRange, FileVersion, ReadError, WeightBytes},
    packed::{BlockScales, Encoding},
    slices::{BASE_CELL, BLOCK_ROWS, GROUP, REFINE_CELL, Sliced, Weight},
};

/// Rows of token embeddings.
#[derive(Debug)]
pub enum Embedding {
    InMemory(Weight),
    OnDisk(Stored),
}

/// A matrix that stays in its files.
#[derive(Debug)]
pub struct Stored {
    cols: usize,
    form: Form,
}

#[derive(Debug)]
enum Form {
    Exact { elements: Elements, row_bytes: usize, at: Region },
    Sliced { base: Region, refine: Option<Region> },
}

#[derive(Debug)]
enum Elements {
    Floats(DType),
    /// With their global scale.
    Blocks(Encoding, f32),
    Fp8(BlockScales),
}

/// A part of an open file.
#[derive(Debug)]
struct Region {
    path: PathBuf,
    file: File,
    opened: Option<FileVersion>,
    offset: u64,
}

impl Embedding {
    /// The same table, read from its files row by row.
    pub fn on_disk(weight: &Weight) -> Result<Self, ReadError> {
        let lost = || ReadError::NotInAFile { tensor: coel_weights::layout::EMBED.to_owned() };
        let region = |place: Option<FileRange<'_>>| Region::open(&place.ok_or_else(lost)?);
        let form = match weight {
            Weight::Exact(matrix) => {
                let elements = match (matrix.scales(), matrix.encoding()) {
                    (Some(scales), _) => Elements::Fp8(scales.clone()),
                    (None, Some(encoding)) => Elements::Blocks(encoding, matrix.global_scale()),
                    (None, None) => Elements::Floats(matrix.dtype()),
                };
                Form::Exact { elements, row_bytes: matrix.row_bytes(), at: region(matrix.place())? }
            }
            Weight::Sliced(sliced) => {
                let (base, refine) = sliced.clone().into_slices();
                let refine = refine.map(|refine| region(refine.place())).transpose()?;
                Form::Sliced { base: region(base.place())?, refine }
            }
        };
        Ok(Self::OnDisk(Stored { cols: weight.cols(), form }))
    }

    /// Writes row `row` as f32 into `out`, which has one value per column.
    pub fn widen_row(&self, row: usize, out: &mut [f32]) -> Result<(), ReadError> {
        match self {
            Embedding::InMemory(weight) => weight.widen_row(row, out),
            Embedding::OnDisk(stored) => stored.widen_row(row, out)?,
        }
        Ok(())
    }
}

impl Stored {
    fn widen_row(&self, row: usize, out: &mut [f32]) -> Result<(), ReadError> {
        match &self.form {
            Form::Exact { elements, row_bytes, at } => {
                let bytes = at.read(row as u64 * *row_bytes as u64, *row_bytes)?;
                let cols = self.cols;
                let matrix = match elements {
                    Elements::Floats(dtype) => Matrix::new(bytes, *dtype, 1, cols),
                    Elements::Blocks(encoding, scale) => {
                        Matrix::packed(bytes, *encoding, 1, cols).map(|row| row.with_global_scale(*scale))
                    }
                    Elements::Fp8(scales) => Matrix::fp8(bytes, 1, cols, scales.of_row(row).to_vec(), scales.block()),
                };
                matrix.expect("the bytes are exactly one row").widen_row(0, out);
            }
            Form::Sliced { base, refine } => {
                let block = row / BLOCK_ROWS;
                let groups = self.cols / GROUP;
                let read =
                    |region: &Region, cell: usize| region.read(block as u64 * (groups * cell) as u64, groups * cell);
                let refine = refine.as_ref().map(|refine| read(refine, REFINE_CELL)).transpose()?;
                let block = Sliced::new(BLOCK_ROWS, self.cols, read(base, BASE_CELL)?, refine);
                block.expect("the bytes are exactly one block").widen_row(row % BLOCK_ROWS, out);
            }
        }
        Ok(())
    }
}

impl Region {
    fn open(place: &FileRange<'_>) -> Result<Self, ReadError> {
        let failed = |error: std::io::Error| ReadError::Io { file: place.file.to_owned(), why: error.to_string() };
        // With readahead, each row would pull in megabytes.
        let file = page_cache::open_random(place.file).map_err(failed)?;
        Ok(Self { path: place.file.to_owned(), file, opened: FileVersion::of(place.file), offset: place.offset })
    }

    fn read(&self, at: u64, bytes: usize) -> Result<WeightBytes, ReadError> {
        let mut buffer = vec![0; bytes];
        let read = self.file.read_exact_at(&mut buffer, self.offset + at);
        read.map_err(|error| ReadError::Io { file: self.path.clone(), why: error.to_string() })?;
        if let Some(opened) = &self.opened {
            opened.check_open(&self.path)?;
        }
        Ok(buffer.into())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use coel_weights::{folder::ModelFolder, layout::EMBED, slices::Precision};

    #[test]
    fn embeddings_on_disk_match_those_in_memory() {
        let dir = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture"));
        let folder = ModelFolder::open(dir).unwrap();
        let trunk = folder.trunk(Precision::Exact).unwrap();
        let sides = [folder.spec().vocab_size(), folder.spec().hidden_size()];
        let exact = trunk.weight(EMBED, sides).unwrap();
        let files = tempfile::tempdir().unwrap();
        let sliced = folder.trunk(Precision::Q8).unwrap().weight(EMBED, sides).unwrap();
        let Weight::Sliced(sliced) = sliced else { panic!("not sliced") };
        let (base, refine) = sliced.into_slices();
        let write = |name: &str, bytes: &WeightBytes| {
            let path = files.path().join(name);
            std::fs::write(&path, [&[0; 100][..], bytes.as_slice()].concat()).unwrap();
            WeightBytes::map(&path).unwrap().slice(100..100 + bytes.len()).unwrap()
        };
        let (base, refine) = (write("base", &base), write("refine", &refine.unwrap()));
        let slices = |refine| Weight::Sliced(Sliced::new(sides[0], sides[1], base.clone(), refine).unwrap());
        let packed = [Encoding::Q5_0, Encoding::FP8].map(|encoding| {
            let matrix = Matrix::random(encoding, sides[0], sides[1], 1).unwrap();
            Weight::Exact(matrix.with_memory(write(encoding.name(), matrix.memory())).unwrap())
        });
        for weight in [exact, slices(None), slices(Some(refine))].into_iter().chain(packed) {
            let stored = Embedding::on_disk(&weight).unwrap();
            for row in [0, 15, 16, 1000, sides[0] - 1] {
                let (mut here, mut there) = (vec![0.0; sides[1]], vec![1.0; sides[1]]);
                weight.widen_row(row, &mut here);
                stored.widen_row(row, &mut there).unwrap();
                assert_eq!(here, there, "row {row}");
            }
        }
    }
}
