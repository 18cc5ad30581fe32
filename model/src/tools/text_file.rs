//! Reads a user's text files as tokens, in memory that does not grow with their size. A file may be a pipe.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    ops::Range,
    path::{Path, PathBuf},
};

use coel_os::{
    file::{self, FileExt, Scratch},
    path::is_standard_stream,
};
use coel_weights::{
    input::{fault, fault::without_path, text::Reader},
    memory::WeightBytes,
};

use super::{eval::EvalError, generate::LocalModel};
use crate::text::{
    model::TextError,
    tokenizer::{
        Tokenizer, TokenizerError,
        splice::{Cuts, SpliceError, Splicer},
    },
};

/// Memory for reading and tokenizing one piece of text.
pub(crate) const READING_BYTES: u64 = 8 << 20;

/// Opens a text file or a pipe, in any usual encoding.
pub(crate) fn open(path: &Path) -> Result<Reader<File>, EvalError> {
    Reader::open(path).map_err(failed(path))
}

/// Fails early if one of `paths` is missing or a folder, instead of hours into a run. Reads nothing.
pub fn check<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), EvalError> {
    paths.into_iter().try_for_each(|path| match fs::metadata(path) {
        Ok(found) if found.is_dir() => {
            let error = fault::at(path)(io::ErrorKind::IsADirectory.into());
            Err(failed(path)(error))
        }
        Err(_) if is_standard_stream(path) => Ok(()),
        found => found.map(drop).map_err(fault::at(path)).map_err(failed(path)),
    })
}

/// Converts an I/O error, which may already name `path`.
pub(crate) fn failed(path: &Path) -> impl Fn(io::Error) -> EvalError {
    move |error| {
        let file = path.display().to_string();
        let cause = fault::without_errno(&without_path(path, &error));
        EvalError::Io { source: io::Error::new(error.kind(), cause), file }
    }
}

/// An anonymous file in `folder`, which is deleted even if the process crashes.
pub(crate) fn scratch_file(folder: &Path) -> Result<File, EvalError> {
    file::temporary(folder).map_err(failed(folder))
}

/// Copies the bytes of a pipe to a temporary file, and maps that.
pub(crate) fn map_pipe(path: &Path) -> io::Result<WeightBytes> {
    let folder = std::env::temp_dir();
    let copy = Scratch::new(&folder).map_err(failed(&folder)).map_err(io::Error::other)?;
    io::copy(&mut file::open(path)?, &mut copy.file())?;
    WeightBytes::map(copy.path())
}

/// A path that can be read several times. A pipe is copied to a temporary file, which lasts as long as this value.
#[derive(Debug)]
pub struct Rereadable {
    path: PathBuf,
    _copy: Option<Scratch>,
}

impl Rereadable {
    pub fn new(path: &Path) -> Result<Self, EvalError> {
        if path.is_file() {
            return Ok(Self { path: path.to_owned(), _copy: None });
        }
        let mut reader = open(path)?;
        let folder = std::env::temp_dir();
        let copy = Scratch::new(&folder).map_err(failed(&folder))?;
        while let Some(chunk) = reader.next_chunk().map_err(failed(path))? {
            copy.file().write_all(chunk.as_bytes()).map_err(failed(&folder))?;
        }
        Ok(Self { path: copy.path().into(), _copy: Some(copy) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Fails if `prompt` is far too long for the model's context. It is tokenized piece by piece, to bound memory use.
/// Generation checks the exact length.
pub(crate) fn check_prompt(model: &LocalModel, prompt: &str) -> Result<(), String> {
    let context = model.engine.spec().max_position_embeddings().min(model.engine.kv_tokens());
    check_length(&model.text.tokenizer, context, prompt)
}

/// [`check_prompt`] for a model of `context` tokens.
pub fn check_length(tokenizer: &Tokenizer, context: usize, prompt: &str) -> Result<(), String> {
    let mut splicer = Splicer::new(Cuts::FILE);
    let mut tokens = 0;
    for character in prompt.chars() {
        splicer.push(character.encode_utf8(&mut [0; 4]));
        if !splicer.needs_text() {
            let Ok(piece) = next_tokens(&mut splicer, tokenizer) else { break };
            tokens += piece.len();
            if tokens > context {
                return Err(format!(
                    "prompt is too long: it has more than {context} tokens, which is the model's context"
                ));
            }
        }
    }
    Ok(())
}

fn next_tokens(splicer: &mut Splicer, tokenizer: &Tokenizer) -> Result<Vec<u32>, SpliceError<TokenizerError>> {
    splicer.next_tokens(|text| tokenizer.encode(text, false), |token| tokenizer.token_bytes(token).len())
}

/// The tokens of files, one file after the other, without special tokens added.
pub(crate) struct TextTokens<'a> {
    tokenizer: &'a Tokenizer,
    files: VecDeque<&'a Path>,
    /// The reader of the first of `files`, once it is open.
    reader: Option<Reader<File>>,
    /// Whether `reader` has reached the end of its file.
    is_at_eof: bool,
    splicer: Splicer,
    tokens: VecDeque<u32>,
}

impl<'a> TextTokens<'a> {
    pub fn new(tokenizer: &'a Tokenizer, files: impl IntoIterator<Item = &'a Path>) -> Self {
        let files = files.into_iter().collect();
        Self {
            tokenizer,
            files,
            reader: None,
            is_at_eof: false,
            splicer: Splicer::new(Cuts::FILE),
            tokens: VecDeque::new(),
        }
    }

    /// The next `count` tokens; fewer only at the end.
    pub fn take(&mut self, count: usize) -> Result<Vec<u32>, EvalError> {
        while self.tokens.len() < count
            && let Some(&path) = self.files.front()
        {
            let reader = match &mut self.reader {
                Some(reader) => reader,
                none => none.insert(open(path)?),
            };
            while !self.is_at_eof && self.splicer.needs_text() {
                match reader.next_chunk().map_err(failed(path))? {
                    Some(chunk) => self.splicer.push(chunk),
                    None => self.is_at_eof = true,
                }
            }
            if self.splicer.is_empty() {
                self.files.pop_front();
                self.reader = None;
                self.is_at_eof = false;
            } else {
                let tokens = self.next_piece(path)?;
                self.tokens.extend(tokens);
            }
        }
        Ok(self.tokens.drain(..count.min(self.tokens.len())).collect())
    }

    fn next_piece(&mut self, path: &Path) -> Result<Vec<u32>, EvalError> {
        let splicer = &mut self.splicer;
        let tokenizer = self.tokenizer;
        // Tokenize on a temporary thread. The tokenizer caches words per thread, up to tens of megabytes, and frees
        // them only when the thread ends.
        let piece = std::thread::scope(|scope| scope.spawn(|| next_tokens(splicer, tokenizer)).join());
        piece.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(|error| match error {
            SpliceError::Encode(error) => TextError::from(error).into(),
            SpliceError::NoCut => EvalError::Input {
                file: path.display().to_string(),
                why: "this tokenizer cannot process it incrementally; split it into files of 10 KB".into(),
            },
        })
    }
}

const TOKEN_BYTES: usize = size_of::<u32>();

/// Tokens in a temporary file, for work that needs several passes.
pub(crate) struct StoredTokens {
    file: File,
    folder: PathBuf,
    count: usize,
}

impl StoredTokens {
    pub fn new() -> Result<Self, EvalError> {
        let folder = std::env::temp_dir();
        Ok(Self { file: scratch_file(&folder)?, folder, count: 0 })
    }

    pub fn push(&mut self, tokens: &[u32]) -> Result<(), EvalError> {
        let end = (TOKEN_BYTES * self.count) as u64;
        self.count += tokens.len();
        let bytes: Vec<u8> = tokens.iter().flat_map(|token| token.to_ne_bytes()).collect();
        self.file.write_all_at(&bytes, end).map_err(failed(&self.folder))
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn read(&self, range: Range<usize>) -> Result<Vec<u32>, EvalError> {
        let mut bytes = vec![0; TOKEN_BYTES * range.len()];
        self.file.read_exact_at(&mut bytes, (TOKEN_BYTES * range.start) as u64).map_err(failed(&self.folder))?;
        Ok(bytes.as_chunks().0.iter().map(|bytes| u32::from_ne_bytes(*bytes)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::popularity::CALIBRATION_TEXT;

    #[test]
    fn tokens_do_not_depend_on_file_encoding() {
        let definition = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture/tokenizer.json")).unwrap();
        let tokenizer = Tokenizer::from_bytes(&definition, None).unwrap();
        let text = CALIBRATION_TEXT.repeat(70_000 / CALIBRATION_TEXT.len() + 1);
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let folder = tempfile::tempdir().unwrap();
        let files = [("unix", text.clone().into()), ("empty", Vec::new()), ("bom", windows.into()), ("utf16", utf16)];
        let paths = files.map(|(name, bytes)| {
            fs::write(folder.path().join(name), bytes).unwrap();
            folder.path().join(name)
        });
        let mut stream = TextTokens::new(&tokenizer, paths.iter().map(PathBuf::as_path));
        for expected in tokenizer.encode(&text, false).unwrap().repeat(3).chunks(500).chain([&[][..]]) {
            assert_eq!(stream.take(500).unwrap(), expected);
        }

        fs::write(&paths[0], b"one\ncaf\xe9 au lait\n").unwrap();
        let error = TextTokens::new(&tokenizer, [paths[0].as_path()]).take(9).unwrap_err().to_string();
        assert!(error.contains("line 2") && error.matches("unix").count() == 1, "{error}");
    }
}
