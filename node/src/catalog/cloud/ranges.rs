//! Downloads parts whose hashes are not known yet.
//!
//! A GGUF file stacks a layer's experts in each tensor, so neighboring experts share one request per tensor. Only the
//! bytes of the requested parts are read.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::Arc;

use anyhow::{Context, Error};
use bytes::Bytes;
use coel_base::system::run_blocking;
use coel_model::weights::parts::PartKind;
use coel_model::weights::slicing::part_slices::check_part;
use coel_store::{BlobEntry, Blobs, Draft, NewPart, NewSlices, PartKey};
use coel_transfer::exact::ExactBlob;
use futures::{StreamExt, stream};

use super::checkpoint::{CloudCheckpoint, Piece, pieces};

/// Maximum concurrent requests, the same as for chunks.
const READS_MAX: usize = 8;

struct Download {
    kind: PartKind,
    key: PartKey,
    draft: Draft,
    /// The pieces that are still to be appended to the draft.
    pieces: VecDeque<Piece>,
}

impl Download {
    /// Whether each of its ranges begins where the corresponding range of `before` ends.
    fn continues(&self, before: &Self) -> bool {
        self.pieces.len() == before.pieces.len()
            && before.pieces.iter().zip(&self.pieces).all(|pair| match pair {
                (Piece::File { file, bytes }, Piece::File { file: same, bytes: next }) => {
                    (file, bytes.end) == (same, next.start)
                }
                pair => matches!(pair, (Piece::Header(_), Piece::Header(_))),
            })
    }

    async fn append(mut self, bytes: Bytes) -> std::io::Result<Self> {
        run_blocking(move || self.draft.write_all(&bytes).map(|()| self)).await
    }

    fn finish(self, blobs: &Blobs) -> Result<NewPart, Error> {
        let entry = blobs.keep_draft(self.draft)?;
        let source = ExactBlob::open(blobs, &entry)?;
        check_part(&source.part(self.kind)?, &source)?;
        let segments = blobs.lies_in(&entry)?;
        Ok(NewPart { key: self.key, exact: (entry, segments), slices: NewSlices::None })
    }
}

impl CloudCheckpoint {
    /// Downloads `parts`, given in the manifest's order with their pending entries. Each is then [noted](Blobs::noted)
    /// under its placeholder id. A later call continues where a failed one stopped.
    pub(crate) async fn download(&self, blobs: &Arc<Blobs>, parts: Vec<(PartKind, BlobEntry)>) -> Result<(), Error> {
        let mut runs: Vec<Vec<Download>> = Vec::new();
        for (kind, BlobEntry { id, bytes, .. }) in parts {
            let part = self.part(&kind).filter(|part| part.header().len() as u64 + part.data_bytes() == bytes);
            let part = part.with_context(|| format!("its {kind} has changed; pull the model again"))?;
            let blobs = blobs.clone();
            let draft = run_blocking(move || blobs.draft_of(&id.0)).await?;
            let next = Download { kind, key: id.0, pieces: pieces(part, draft.bytes()..bytes), draft };
            match runs.last_mut().filter(|run| run.last().is_some_and(|last| next.continues(last))) {
                Some(run) => run.push(next),
                None => runs.push(vec![next]),
            }
        }
        let reads: Vec<_> = runs.into_iter().map(|run| self.read_run(blobs.clone(), run)).collect();
        let mut reads = stream::iter(reads).buffer_unordered(READS_MAX);
        while reads.next().await.transpose()?.is_some() {}
        Ok(())
    }

    async fn read_run(&self, blobs: Arc<Blobs>, mut run: Vec<Download>) -> Result<(), Error> {
        while let Some(last) = run.last().and_then(|last| last.pieces.front()) {
            let end = if let Piece::File { bytes, .. } = last { bytes.end } else { 0 };
            let (mut reader, mut received) = (None, Bytes::new());
            for mut part in std::mem::take(&mut run) {
                match part.pieces.pop_front().expect("the parts of a run have equally many pieces") {
                    Piece::Header(header) => part = part.append(header).await?,
                    Piece::File { file, mut bytes } => {
                        let reader = reader.get_or_insert_with(|| self.stream(file, bytes.start..end));
                        while !bytes.is_empty() {
                            if received.is_empty() {
                                received = reader.next().await?.context("the response ended early")?;
                            }
                            let own = received.split_to(received.len().min((bytes.end - bytes.start) as usize));
                            bytes.start += own.len() as u64;
                            part = part.append(own).await?;
                        }
                    }
                }
                run.push(part);
            }
            // A connection is reused only if its response was read to the end.
            if let Some(reader) = &mut reader {
                reader.next().await?;
            }
        }
        run_blocking(move || {
            blobs.keep(run.into_iter().map(|part| part.finish(&blobs)).collect::<Result<_, _>>()?)?;
            Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_cloud::testing::Hub;
    use coel_cloud::{Cloud, Environment, Limits};
    use coel_model::weights::parts::Part;
    use coel_store::BlobId;

    use super::super::checkpoint::HeaderRead;
    use super::*;

    #[tokio::test]
    async fn neighbors_share_requests_and_no_other_byte_is_read() {
        let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf/granite-moe.gguf");
        let file = std::fs::read(fixture).unwrap();
        std::fs::write(served.path().join("tiny-Q8_0.gguf"), &file).unwrap();
        let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let repository = cloud.open(&"coel/tiny:Q8_0".parse().unwrap()).await.unwrap();
        let opened = CloudCheckpoint::open_with(repository, &dir.path().join("headers"), |_| false, HeaderRead::Exact)
            .await
            .unwrap();
        let blobs = Arc::new(Blobs::open(dir.path().join("blobs")).unwrap());

        let experts: Vec<_> = opened.parts().iter().filter(|part| matches!(part.kind, PartKind::Expert(_))).collect();
        let wanted = [experts[0], experts[1], experts[3]];
        let whole = |part: &Part| {
            let data = part.tensors.iter().flat_map(|tensor| &file[tensor.offset as usize..][..tensor.bytes as usize]);
            BlobEntry::of(&part.header().iter().chain(data).copied().collect::<Vec<_>>())
        };
        let pending = |part: &Part| BlobEntry { id: BlobId::of(&whole(part).id.0), chunks: Vec::new(), ..whole(part) };
        let (requests, sent) = (hub.requests().len(), hub.bytes_sent());
        opened.download(&blobs, wanted.map(|part| (part.kind.clone(), pending(part))).into()).await.unwrap();
        assert_eq!(hub.requests().len() - requests, 2 * wanted[0].tensors.len());
        assert!(hub.requests()[requests..].iter().all(|it| it.is_for_weights), "ranges cost no rate-limited request");
        assert!(hub.bytes_sent() - sent <= 3 * wanted[0].data_bytes());
        for part in wanted {
            assert_eq!(blobs.noted(&pending(part).id.0).unwrap().unwrap().exact, whole(part));
            blobs.verify(&whole(part)).unwrap();
        }
        let other = (experts[2].kind.clone(), BlobEntry { bytes: 1, ..pending(experts[2]) });
        assert!(opened.download(&blobs, vec![other]).await.unwrap_err().to_string().contains("has changed"));
    }
}
