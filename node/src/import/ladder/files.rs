//! Reads samples of open GGUF files, and describes the files as rungs.

use std::sync::Arc;

use coel_cloud::Quantization;
use coel_store::Rung;
use coel_weights::parts::Part;
use futures::future::try_join_all;

use super::compare::{Sample, Sampled, check_headers, check_weights, errors};
use super::error::{LadderError, Mismatch};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::import::ImportError;

/// A local or remote file that was compared with the other rungs.
pub(super) struct RungFile {
    pub checkpoint: Arc<CloudCheckpoint>,
    pub rung: Rung,
}

/// The length of each part's blob.
pub(super) fn lengths(parts: &[Part]) -> Vec<u64> {
    parts.iter().map(|part| part.header().len() as u64 + part.data_bytes()).collect()
}

impl RungFile {
    fn new(checkpoint: Arc<CloudCheckpoint>) -> Result<Self, LadderError> {
        let location = checkpoint.location();
        let headers = checkpoint.headers();
        if !headers.is_gguf() {
            return Err(LadderError::NotGguf { location: location.to_string() });
        }
        // Prefer the tag in the file name, because different quantization mixes can have the same type in their
        // metadata.
        let tag = Quantization::tag_of(location.gguf().unwrap_or(location.name()));
        let tag = tag.and_then(|tag| tag.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-').next());
        let largest = || checkpoint.parts().iter().flat_map(|part| &part.tensors).max_by_key(|tensor| tensor.bytes);
        let name = tag.or(headers.spec().quantization()).or_else(|| Some(largest()?.dtype.name()));
        let mut rung = Rung::new(name.unwrap_or_default().to_ascii_uppercase(), lengths(checkpoint.parts()));
        rung.location = location.folder().is_none().then(|| location.to_string());
        Ok(Self { checkpoint, rung })
    }

    fn label(&self) -> String {
        let location = self.checkpoint.location();
        location.gguf().map_or_else(|| location.to_string(), str::to_owned)
    }

    async fn read(&self, sample: &Sample) -> Result<Vec<f32>, ImportError> {
        let parts = self.checkpoint.parts();
        let bytes = self.checkpoint.read_whole(&parts[sample.part], sample.range(parts)).await;
        Ok(sample.decode(parts, &bytes?))
    }
}

/// Describes two or more files as rungs, smallest first. Fails unless they are quantizations of one model.
pub(super) async fn compare(opened: Vec<Arc<CloudCheckpoint>>) -> Result<Vec<RungFile>, ImportError> {
    let mut files = opened.into_iter().map(RungFile::new).collect::<Result<Vec<_>, _>>()?;
    files.sort_by_key(|file| file.rung.bytes());
    let pairs: Vec<_> = (0..files.len()).flat_map(|high| (0..high).map(move |low| [low, high])).collect();
    let labels = |pair: [usize; 2]| pair.map(|index| files[index].label());
    let refusal =
        |pair, mismatch: Mismatch| LadderError::OtherModel { files: labels(pair), mismatch: Box::new(mismatch) };
    for &pair in &pairs {
        let pair_files = pair.map(|index| &*files[index].checkpoint);
        check_headers(pair_files.map(CloudCheckpoint::headers), pair_files.map(CloudCheckpoint::parts))
            .map_err(|mismatch| refusal(pair, mismatch))?;
    }
    let samples = Sample::choose(&Vec::from_iter(files.iter().map(|file| file.checkpoint.parts())));
    let mut sampled = Vec::new();
    for file in &files {
        let reads: Vec<_> = samples.iter().map(|sample| file.read(sample)).collect();
        sampled.push(Sampled { parts: file.checkpoint.parts(), values: try_join_all(reads).await? });
    }
    for pair @ [low, high] in pairs {
        check_weights(&samples, &sampled[low], &sampled[high]).map_err(|mismatch| refusal(pair, mismatch))?;
        let low_rung = &files[low].rung;
        let high_rung = &files[high].rung;
        if low_rung.name == high_rung.name || low_rung.bytes() == high_rung.bytes() {
            return Err(LadderError::SameQuantization { files: labels(pair) }.into());
        }
    }
    let estimates: Vec<_> = sampled.iter().map(|file| errors(&samples, file, &sampled[files.len() - 1])).collect();
    for (file, estimate) in files.iter_mut().zip(estimates) {
        [file.rung.error, file.rung.trunk_error] = estimate;
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_weights::checkpoint::Checkpoint;
    use coel_weights::gguf::Writer;
    use coel_weights::packed::Encoding;

    use super::*;
    use crate::catalog::cloud::CloudModels;

    fn quantized(encoding: Option<Encoding>) -> Writer {
        let fixture = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")).unwrap();
        fixture.to_gguf(|name, _| encoding.filter(|_| !name.contains("gate_inp"))).unwrap()
    }

    async fn rungs(files: &[&Writer]) -> Result<Vec<Rung>, ImportError> {
        let (dir, mut opened) = (tempfile::tempdir().unwrap(), Vec::new());
        let cloud = CloudModels::new(dir.path().join("cloud"));
        for (file, name) in files.iter().zip(["a.gguf", "b.gguf", "c.gguf"]) {
            file.write(&dir.path().join(name)).unwrap();
            opened.push(cloud.open(&dir.path().join(name).into()).await.unwrap());
        }
        Ok(compare(opened).await?.into_iter().map(|file| file.rung).collect())
    }

    #[tokio::test]
    async fn quantizations_of_one_model_are_sorted_and_measured() {
        let files = [Some(Encoding::Q8_0), None, Some(Encoding::Q4_0)].map(quantized);
        let found = rungs(&files.each_ref()).await.unwrap();
        let expected = [("Q4_0", 0.0065..0.012), ("Q8_0", 2.4e-5..5e-5), ("BF16", 0.0..1e-6)];
        for (rung, (name, range)) in found.iter().zip(expected) {
            assert_eq!(rung.name, name);
            let errors = [rung.error, rung.trunk_error];
            assert!(errors.iter().all(|error| range.contains(error)), "{name}: {errors:?}");
        }
    }

    #[tokio::test]
    async fn another_model_is_refused_with_its_file_and_the_cause() {
        let [low, high] = [Encoding::Q4_0, Encoding::Q8_0].map(Some).map(quantized);
        let with_tensors = |word: &str, change: fn(&mut [u8])| {
            let mut file = high.clone();
            file.tensors.iter_mut().filter(|it| it.name.contains(word)).for_each(|it| change(&mut it.bytes));
            file
        };
        let (mut longer, mut retokenized) = (high.clone(), high.clone());
        longer.metadata.insert("qwen2moe.context_length", 77_777u32);
        let mut merges = high.metadata.get_strings("tokenizer.ggml.merges").unwrap().unwrap().to_vec();
        merges.swap(0, 1);
        retokenized.metadata.insert("tokenizer.ggml.merges", merges);
        for (other, cause) in [
            // Change one element of each norm by one BF16 ulp.
            (with_tensors("norm", |bytes| bytes[2] ^= 1), "unquantized tensor"),
            (with_tensors("_exps", |bytes| bytes.rotate_left(34)), "more than quantization explains"),
            (longer, "max_position_embeddings"),
            (retokenized, "tokenizers differ"),
            (low.clone(), "same type or size"),
        ] {
            let refusal = rungs(&[&low, &other]).await.unwrap_err().to_string();
            assert!(refusal.contains("b.gguf") && refusal.contains(cause), "{refusal}");
        }
    }
}
