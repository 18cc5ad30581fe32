//! Transfers over real sockets and files, including from misbehaving peers. No test measures time: timeouts only guard
//! against hangs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coel_base::metrics::Metrics;
use coel_gossip::{Access, FrameStream, Handle, Identity};
use coel_os::file::FileExt;
use coel_store::{BlobEntry, BlobId, Blobs, CHUNK_BYTES};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::derive::{Derived, Deriver, tests as derive_tests};
use super::fetch::{FetchError, Fetcher};
use super::link::NoCloud;
use super::pacing::PIECE_BYTES;
use super::serve::{FindSlice, STREAM_TIMEOUT, STREAMS_MAX, ServeHandles, serve_with_timeout};
use super::sources::{BlobSource, Likelihood, Priority, Source, SourceFault};
use super::uploads::Uploads;
use super::wire::{Ask, ChunkReply, PROTOCOL, asked, decode, encode, piece_asked, request};

const LIMIT: Duration = Duration::from_secs(120);

/// A node with only the weight transfer components.
struct Node {
    gossip: Handle,
    blobs: Arc<Blobs>,
    metrics: Arc<Metrics>,
    /// Blobs that were reported as corrupt.
    damaged: Option<mpsc::Receiver<BlobId>>,
    folder: TempDir,
    /// Looks up the slices that it can derive.
    find: Arc<FindSlice>,
    fetcher: OnceLock<Fetcher>,
}

impl Node {
    async fn new() -> Self {
        let mut config = coel_gossip::Config::new(Identity::generate());
        config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
        config.mdns = false;
        let folder = tempfile::tempdir().unwrap();
        let blobs = Arc::new(Blobs::open(folder.path()).unwrap());
        let gossip = coel_gossip::start(config).await.unwrap();
        Self {
            gossip,
            blobs,
            metrics: Arc::default(),
            damaged: None,
            folder,
            find: Arc::new(|_| None),
            fetcher: OnceLock::new(),
        }
    }

    /// Starts serving its blobs.
    fn serve(&mut self, bytes_per_s: Option<u64>) {
        self.serve_with_timeout(STREAM_TIMEOUT, bytes_per_s);
    }

    fn serve_with_timeout(&mut self, stream_timeout: Duration, bytes_per_s: Option<u64>) {
        let (complain, damaged) = mpsc::channel(8);
        self.damaged = Some(damaged);
        let (blobs, metrics) = (self.blobs.clone(), self.metrics.clone());
        let incoming = self.gossip.serve(PROTOCOL, Access::Members).unwrap();
        let (deriver, find) = (Deriver::start(blobs.clone()), self.find.clone());
        let handles = ServeHandles {
            blobs,
            deriver,
            find,
            fetcher: self.fetcher(),
            uploads: Uploads::new(bytes_per_s),
            damaged: complain,
            metrics,
        };
        tokio::spawn(serve_with_timeout(stream_timeout, incoming, handles));
    }

    /// Handles each incoming stream with `misbehave`.
    fn misbehave<F: Future<Output = ()> + Send + 'static>(&self, misbehave: fn(FrameStream) -> F) {
        let mut incoming = self.gossip.serve(PROTOCOL, Access::Members).unwrap();
        tokio::spawn(async move {
            while let Some((_, stream)) = incoming.next().await {
                tokio::spawn(misbehave(stream));
            }
        });
    }

    fn fetcher(&self) -> Fetcher {
        let start = || {
            let (fetcher, downloads) =
                Fetcher::new(self.gossip.clone(), self.blobs.clone(), self.metrics.clone(), Arc::new(NoCloud));
            tokio::spawn(downloads.run());
            fetcher
        };
        self.fetcher.get_or_init(start).clone()
    }

    /// Makes its link count as used by requests, for half a minute or more.
    fn use_link(&self) {
        self.metrics.traffic.note(1 << 62);
    }

    fn source(&self, name: &str) -> BlobSource {
        let source = Source::Peer(self.gossip.local_peer_id());
        BlobSource { source, name: name.into(), likelihood: Likelihood::Serves }
    }

    fn path(&self, entry: &BlobEntry) -> PathBuf {
        let id = entry.id.to_string();
        self.folder.path().join("blobs").join(&id[..2]).join(id)
    }

    fn flip(&self, entry: &BlobEntry, chunk: usize) {
        let file = std::fs::File::options().read(true).write(true).open(self.path(entry)).unwrap();
        let (mut byte, at) = ([0], (chunk * CHUNK_BYTES + 7) as u64);
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1], at).unwrap();
    }
}

/// Makes them members of one mesh.
fn connect_all(nodes: &[&Node]) {
    let all: BTreeMap<_, _> =
        nodes.iter().map(|node| (node.gossip.local_peer_id(), node.gossip.listen_addresses())).collect();
    for node in nodes {
        let mut others = all.clone();
        others.remove(&node.gossip.local_peer_id());
        node.gossip.set_members(others);
    }
}

fn content(chunks: usize) -> Vec<u8> {
    (0..chunks * CHUNK_BYTES + 99).map(|at| (at / 251 + at * 31) as u8).collect()
}

async fn fetch(fetcher: &Fetcher, entry: &BlobEntry, sources: &[BlobSource]) -> Result<(), FetchError> {
    timeout(LIMIT, fetcher.replace("a blob", entry, sources, Priority::Placed)).await.expect("the fetch timed out")
}

/// Accepts requests and never replies.
async fn never_reply(mut stream: FrameStream) {
    while let Ok(Some(_)) = stream.recv().await {
        sleep(LIMIT).await;
    }
}

/// Replies with corrupt chunks.
async fn send_corrupt_chunks(mut stream: FrameStream) {
    while let Ok(Some(frame)) = stream.recv().await {
        if let Ok(Ask::Chunk { chunk, .. }) = asked(&frame) {
            let payload = Bytes::from(vec![0; CHUNK_BYTES]);
            if stream.send(&encode(&ChunkReply::Chunk(chunk), payload)).await.is_err() {
                return;
            }
        }
    }
}

#[tokio::test]
async fn a_blob_is_fetched_from_all_holders_without_duplicates() {
    let (mut one, mut two, home) = (Node::new().await, Node::new().await, Node::new().await);
    connect_all(&[&one, &two, &home]);
    let content = content(40);
    let entry = one.blobs.put(&content).unwrap();
    two.blobs.put(&content).unwrap();
    // Limit the rate so that neither finishes before the other starts.
    one.serve(Some(40 << 20));
    two.serve(Some(40 << 20));
    let fetcher = home.fetcher();
    let sources = [one.source("one"), two.source("two")];
    // Two callers at once.
    let (first, second) = tokio::join!(fetch(&fetcher, &entry, &sources), fetch(&fetcher, &entry, &sources));
    first.and(second).unwrap();
    assert_eq!(home.blobs.read_verified(&entry).unwrap(), content);
    assert_eq!(home.metrics.bytes_fetched.get(), entry.bytes);
    assert_eq!(fetcher.watch().arrived(&entry.id), Some(entry.bytes));
    for node in [&one, &two] {
        assert!(node.metrics.bytes_sent.get() > 0, "each holder sent some chunks");
    }
}

#[tokio::test]
async fn a_fetch_survives_silent_and_corrupt_sources() {
    let (mut honest, silent, liar, home) = (Node::new().await, Node::new().await, Node::new().await, Node::new().await);
    connect_all(&[&honest, &silent, &liar, &home]);
    let content = content(30);
    let entry = honest.blobs.put(&content).unwrap();
    honest.serve(Some(20 << 20));
    silent.misbehave(never_reply);
    liar.misbehave(send_corrupt_chunks);
    let fetcher = home.fetcher();
    let sources = [honest.source("honest"), silent.source("silent"), liar.source("liar")];
    fetch(&fetcher, &entry, &sources).await.unwrap();
    assert_eq!(home.blobs.read_verified(&entry).unwrap(), content);
    let distrusted: Vec<_> = fetcher.watch().distrusted().into_iter().map(|source| source.name).collect();
    assert_eq!(distrusted, ["liar"]);
    assert!(home.metrics.text().contains("coel_weights_wrong_chunks_total{source=\"liar\"}"));
    assert_eq!(home.metrics.bytes_fetched.get(), entry.bytes);
}

#[tokio::test]
async fn idle_and_stalled_streams_release_their_slots() {
    let (mut holder, rude, home) = (Node::new().await, Node::new().await, Node::new().await);
    connect_all(&[&holder, &rude, &home]);
    let entry = holder.blobs.put(&content(3)).unwrap();
    holder.serve_with_timeout(Duration::from_millis(500), None);
    let mut streams = Vec::new();
    for number in 0..STREAMS_MAX {
        let mut stream = rude.gossip.open(holder.gossip.local_peer_id(), PROTOCOL).await.unwrap();
        if number % 2 == 0 {
            for chunk in 0..3 {
                stream.send(&request(Ask::Chunk { blob: entry.id, chunk })).await.unwrap();
            }
        }
        streams.push(stream);
    }
    let (fetcher, sources) = (home.fetcher(), [holder.source("holder")]);
    timeout(LIMIT, async { while fetch(&fetcher, &entry, &sources).await.is_err() {} })
        .await
        .expect("no stream slot was released");
    home.blobs.verify(&entry).unwrap();
}

#[tokio::test]
async fn a_member_hashes_blobs_before_confirming_them() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let [whole, gone, damaged, set_back] = [1, 2, 3, 4].map(|chunks| holder.blobs.put(&content(chunks)).unwrap());
    std::fs::remove_file(holder.path(&gone)).unwrap();
    holder.flip(&damaged, 2);
    holder.blobs.set_back(&set_back.id).unwrap();
    holder.serve(None);
    let (fetcher, peer) = (home.fetcher(), holder.gossip.local_peer_id());
    let asked = [gone.id, damaged.id, BlobId([1; 32]), whole.id, set_back.id];
    assert_eq!(fetcher.verified_by(peer, &asked).await, [whole.id].into());
    holder.gossip.clone().shutdown().await;
    assert_eq!(fetcher.verified_by(peer, &asked).await, [].into());
}

#[tokio::test]
async fn one_of_the_nodes_that_lack_a_blob_reads_it_from_the_cloud() {
    let (mut one, mut two) = (Node::new().await, Node::new().await);
    connect_all(&[&one, &two]);
    one.serve(None);
    two.serve(None);
    let claim = async |own: &Node, other: &Node, blob: BlobId| {
        own.fetcher().claim_cloud(blob, &[other.gossip.local_peer_id()]).await
    };
    let blobs = (0..20).map(|number| BlobId([number; 32]));
    let mut claims = Vec::new();
    for blob in blobs.clone() {
        claims.push(claim(&one, &two, blob).await.expect("an uncontested claim succeeds"));
        assert!(claim(&two, &one, blob).await.is_none(), "the first claim wins");
    }
    claims.clear();
    // Exactly one of two simultaneous claims succeeds.
    for blob in blobs {
        let (first, second) = tokio::join!(claim(&one, &two, blob), claim(&two, &one, blob));
        assert!(first.is_some() != second.is_some());
    }
}

#[tokio::test]
async fn a_corrupt_chunk_is_reported_and_good_chunks_are_kept() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let content = content(6);
    let entry = holder.blobs.put(&content).unwrap();
    holder.flip(&entry, 3);
    holder.serve(None);
    let fetcher = home.fetcher();
    let error = fetch(&fetcher, &entry, &[holder.source("holder")]).await.unwrap_err();
    let FetchError::NoSource { tried, .. } = &error else { panic!("{error}") };
    assert!(matches!(&tried[..], [(name, SourceFault::Corrupt(_))] if name == "holder"), "{error}");
    assert!(error.to_string().contains("chunk 3"), "{error}");
    let told = timeout(LIMIT, holder.damaged.as_mut().unwrap().recv()).await.expect("the holder gets a damage report");
    assert_eq!(told, Some(entry.id));
    // Verified chunks are not fetched again, even from another source.
    let mut other = Node::new().await;
    connect_all(&[&holder, &home, &other]);
    other.blobs.put(&content).unwrap();
    other.serve(None);
    fetch(&fetcher, &entry, &[other.source("other")]).await.unwrap();
    assert_eq!(home.metrics.bytes_fetched.get(), entry.bytes);
    assert!(other.metrics.bytes_sent.get() < entry.bytes);
}

#[tokio::test]
async fn repair_fetches_only_the_bad_chunks() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let content = content(8);
    let entry = holder.blobs.put(&content).unwrap();
    home.blobs.put(&content).unwrap();
    holder.serve(None);
    let fetcher = home.fetcher();
    home.flip(&entry, 2);
    home.flip(&entry, 5);
    assert!(fetcher.held("a blob", &entry, Blobs::verify).await.unwrap().is_none());
    fetch(&fetcher, &entry, &[holder.source("holder")]).await.unwrap();
    home.blobs.verify(&entry).unwrap();
    assert_eq!(home.metrics.bytes_fetched.get(), 2 * CHUNK_BYTES as u64);
    assert_eq!(home.metrics.blobs_repaired.get(), 1);
    // A truncated blob needs only its tail again, and a deleted one needs everything.
    let file = std::fs::File::options().write(true).open(home.path(&entry)).unwrap();
    file.set_len(4 * CHUNK_BYTES as u64).unwrap();
    assert!(fetcher.held("a blob", &entry, Blobs::verify).await.unwrap().is_none());
    fetch(&fetcher, &entry, &[holder.source("holder")]).await.unwrap();
    assert_eq!(home.metrics.bytes_fetched.get(), 6 * CHUNK_BYTES as u64 + 99);
    std::fs::remove_file(home.path(&entry)).unwrap();
    assert!(fetcher.held("a blob", &entry, Blobs::verify).await.unwrap().is_none());
    fetch(&fetcher, &entry, &[holder.source("holder")]).await.unwrap();
    assert_eq!(home.blobs.read_verified(&entry).unwrap(), content);
}

#[tokio::test]
async fn a_truncated_copy_is_reported_to_the_requester() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let entry = holder.blobs.put(&content(3)).unwrap();
    std::fs::File::options().write(true).open(holder.path(&entry)).unwrap().set_len(9).unwrap();
    holder.serve(None);
    let error = fetch(&home.fetcher(), &entry, &[holder.source("holder")]).await.unwrap_err().to_string();
    assert!(error.contains("holder cannot read its copy") && error.contains("has 9 bytes where"), "{error}");
}

#[tokio::test]
async fn a_fetch_survives_the_shutdown_of_one_source() {
    let (mut stays, mut goes, home) = (Node::new().await, Node::new().await, Node::new().await);
    connect_all(&[&stays, &goes, &home]);
    let content = content(60);
    let entry = stays.blobs.put(&content).unwrap();
    goes.blobs.put(&content).unwrap();
    stays.serve(Some(30 << 20));
    goes.serve(Some(30 << 20));
    let fetcher = home.fetcher();
    let sources = [stays.source("stays"), goes.source("goes")];
    let fetching = fetch(&fetcher, &entry, &sources);
    let ending = async {
        while fetcher.watch().arrived(&entry.id).unwrap_or(0) < entry.bytes / 4 {
            sleep(Duration::from_millis(5)).await;
        }
        goes.gossip.clone().shutdown().await;
    };
    let (fetched, ()) = tokio::join!(fetching, ending);
    fetched.unwrap();
    assert_eq!(home.blobs.read_verified(&entry).unwrap(), content);
}

#[tokio::test]
async fn a_cancelled_fetch_resumes() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let content = content(40);
    let entry = holder.blobs.put(&content).unwrap();
    holder.serve(Some(30 << 20));
    let sources = [holder.source("holder")];
    let fetcher = home.fetcher();
    tokio::select! {
        fetched = fetch(&fetcher, &entry, &sources) => panic!("finished before it was cancelled: {fetched:?}"),
        () = async {
            while fetcher.watch().arrived(&entry.id).unwrap_or(0) < entry.bytes / 2 {
                sleep(Duration::from_millis(5)).await;
            }
        } => {}
    }
    fetch(&fetcher, &entry, &sources).await.unwrap();
    assert_eq!(home.metrics.bytes_fetched.get(), entry.bytes, "no chunk was fetched twice");
    assert_eq!(home.blobs.read_verified(&entry).unwrap(), content);
}

#[tokio::test]
async fn a_blob_over_budget_does_not_block_the_next() {
    let mut holder = Node::new().await;
    let mut home = Node::new().await;
    let folder = tempfile::tempdir().unwrap();
    home.blobs = Arc::new(Blobs::open_within(folder.path(), Some(5 << 20)).unwrap());
    connect_all(&[&holder, &home]);
    let (large, small) = (holder.blobs.put(&content(6)).unwrap(), holder.blobs.put(&content(3)).unwrap());
    holder.serve(None);
    let fetcher = home.fetcher();
    let error = fetch(&fetcher, &large, &[holder.source("holder")]).await.unwrap_err();
    assert!(matches!(&error, FetchError::Store { source, .. } if source.is_over_budget()), "{error}");
    fetch(&fetcher, &small, &[holder.source("holder")]).await.unwrap();
    home.blobs.verify(&small).unwrap();
}

#[tokio::test]
async fn slices_are_derived_without_sending_the_exact_weights() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let (manifest, sliced) = derive_tests::model(&holder.blobs);
    let expert = manifest.experts.values().next().unwrap().clone();
    let wanted = [&manifest.trunk[0].slices.base, &manifest.trunk[0].slices.refine].map(|slice| slice.clone().unwrap());
    holder.find = Arc::new(move |blob| Derived::find(&manifest, blob));
    holder.serve(None);
    let (fetcher, sources) = (home.fetcher(), [holder.source("holder")]);
    let (base, refine) = tokio::join!(fetch(&fetcher, &wanted[0], &sources), fetch(&fetcher, &wanted[1], &sources));
    base.and(refine).unwrap();
    for (entry, content) in wanted.iter().zip(&sliced[0]) {
        assert!(home.blobs.read_verified(entry).unwrap() == *content);
    }
    assert_eq!(home.metrics.bytes_fetched.get(), wanted[0].bytes + wanted[1].bytes);

    // Corrupt exact weights yield no slice, and their holder gets a damage report.
    holder.flip(&expert.exact, 0);
    let error = fetch(&fetcher, &expert.base.unwrap(), &sources).await.unwrap_err();
    assert!(error.to_string().contains("holder cannot read its copy ("), "{error}");
    let told = timeout(LIMIT, holder.damaged.as_mut().unwrap().recv()).await.expect("the holder gets a damage report");
    assert_eq!(told, Some(expert.exact.id));
}

#[tokio::test]
async fn a_manifest_fetch_succeeds_while_another_stores_it() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let content = content(1);
    let entry = holder.blobs.put(&content).unwrap();
    holder.serve(None);
    let _other = home.blobs.receive(&entry).unwrap();
    let fetched = home.fetcher().fetch_manifest(entry.id, entry.bytes, &[holder.source("holder")]).await;
    assert!(fetched.unwrap() == content);
}

#[tokio::test]
async fn a_background_download_finishes_during_requests_and_sends_each_byte_once() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let (entry, sources) = (holder.blobs.put(&content(9)).unwrap(), [holder.source("holder")]);
    holder.serve(None);
    home.use_link();
    timeout(LIMIT, home.fetcher().replace("a blob", &entry, &sources, Priority::Finer)).await.unwrap().unwrap();
    assert_eq!(home.blobs.read_verified(&entry).unwrap(), content(9));
    assert_eq!(holder.metrics.bytes_sent.get(), entry.bytes);
}

#[tokio::test]
async fn a_background_download_learns_that_requests_use_the_link_of_its_source() {
    for (priority, is_used, is_reported) in
        [(Priority::Finer, true, true), (Priority::Finer, false, false), (Priority::Placed, true, false)]
    {
        let (mut holder, home) = (Node::new().await, Node::new().await);
        connect_all(&[&holder, &home]);
        let (entry, sources) = (holder.blobs.put(&content(0)).unwrap(), [holder.source("holder")]);
        holder.serve(None);
        if is_used {
            holder.use_link();
        }
        timeout(LIMIT, home.fetcher().replace("a blob", &entry, &sources, priority)).await.unwrap().unwrap();
        assert_eq!(home.fetcher().pacer.messages_per_s(holder.gossip.local_peer_id()) > 0, is_reported);
    }
}

/// The holder ignores the range, so one reply ends the download.
#[tokio::test]
async fn only_background_downloads_on_a_used_link_ask_for_pieces_and_they_accept_a_whole_chunk() {
    let cases = [
        (Priority::Finer, true, false, PIECE_BYTES),
        (Priority::Finer, false, false, CHUNK_BYTES),
        (Priority::Finer, true, true, CHUNK_BYTES),
        (Priority::Placed, true, false, CHUNK_BYTES),
    ];
    for (priority, is_used, has_command, expected) in cases {
        let (holder, home) = (Node::new().await, Node::new().await);
        connect_all(&[&holder, &home]);
        let (chunk, fetcher) = (vec![7u8; CHUNK_BYTES], home.fetcher());
        if is_used {
            home.use_link();
        }
        let (entry, sources) = (BlobEntry::of(&chunk), [holder.source("holder")]);
        let mut incoming = holder.gossip.serve(PROTOCOL, Access::Members).unwrap();
        let serve = async {
            let (_, mut stream) = incoming.next().await.unwrap();
            assert_eq!(piece_asked(&stream.recv().await.unwrap().unwrap(), CHUNK_BYTES), 0..expected);
            stream.send(&encode(&ChunkReply::Chunk(0), chunk.into())).await.unwrap();
            stream
        };
        let _command = has_command.then(|| fetcher.unpaced());
        let both = futures::future::join(fetcher.replace("a blob", &entry, &sources, priority), serve);
        timeout(LIMIT, both).await.unwrap().0.unwrap();
    }
}

#[tokio::test]
async fn a_request_past_the_end_of_a_blob_causes_no_verification() {
    let (mut holder, home) = (Node::new().await, Node::new().await);
    connect_all(&[&holder, &home]);
    let blob = holder.blobs.put(&content(0)).unwrap().id;
    holder.serve(None);
    let mut stream = home.gossip.open(holder.gossip.local_peer_id(), PROTOCOL).await.unwrap();
    for (chunk, expected) in [(1, ChunkReply::NotHeld), (u32::MAX, ChunkReply::NotHeld), (0, ChunkReply::Chunk(0))] {
        stream.send(&request(Ask::Chunk { blob, chunk })).await.unwrap();
        assert_eq!(decode::<ChunkReply>(&stream.recv().await.unwrap().unwrap()), Ok(expected));
    }
    assert!(holder.damaged.as_mut().unwrap().try_recv().is_err());
}

#[tokio::test]
async fn a_holder_that_does_not_advertise_the_blob_joins_a_slow_download() {
    let mut slow = Node::new().await;
    let mut fast = Node::new().await;
    let home = Node::new().await;
    connect_all(&[&slow, &fast, &home]);
    let content = content(60);
    let entry = slow.blobs.put(&content).unwrap();
    fast.blobs.put(&content).unwrap();
    slow.serve(Some(2 << 20));
    fast.serve(None);
    let sources = [slow.source("slow"), BlobSource { likelihood: Likelihood::Unknown, ..fast.source("fast") }];
    fetch(&home.fetcher(), &entry, &sources).await.unwrap();
    assert!(fast.metrics.bytes_sent.get() > 0);
}
