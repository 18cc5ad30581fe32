//! The protocol's limits and timeouts.

use std::time::Duration;

/// Maximum positions in an ordinary chunk, and of a query. With 4 KiB rows, a chunk stays below 1 MiB.
pub const CHUNK_ROWS_MAX: usize = 224;
/// Maximum positions in a chunk for stages that have their experts in memory.
pub(crate) const LONG_CHUNK_ROWS_MAX: usize = 1024;
/// Maximum positions in any chunk.
pub(crate) const PAGED_CHUNK_ROWS_MAX: usize = 4096;
/// Maximum stages on a route.
pub const HOPS_MAX: usize = 64;
/// Maximum tokens of one request.
pub const TOKENS_MAX: usize = 1 << 21;

/// Maximum positions of a chunk with drafts that still counts as a decode step.
pub(crate) const DRAFT_ROWS_MAX: usize = 16;

/// Maximum unacknowledged messages of one attempt: one at each stage, and two on the links. Chunks with drafts are
/// small, so it takes more of them to cover a round trip.
pub(crate) const fn window(hops: usize, has_drafts: bool) -> usize {
    hops + if has_drafts { 7 } else { 2 }
}

/// Timeouts and sizes. The defaults are those of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// A route that has sent nothing for this long gets a heartbeat.
    pub heartbeat: Duration,
    /// A route that answers no heartbeat for this long has failed. While no attempt makes progress, the timeout doubles
    /// up to two times, because heartbeats queue behind rows on a slow link.
    pub silence: Duration,
    /// A stage drops a session that receives no message for this long.
    pub lease: Duration,
    /// The timeout for finding a working route, and separately for the total wait for unavailable experts.
    pub wait_max: Duration,
    /// The longest pause between two attempts.
    pub pause_max: Duration,
    /// The time for which new routes avoid a stage or link that failed.
    pub avoid: Duration,
    /// Tokens in a KV page. A prefix cache has nothing for a shorter prompt.
    pub page_tokens: usize,
    /// Minimum positions in a chunk of a long prompt. Smaller chunks fill the pipeline sooner but compute more slowly.
    pub chunk_rows_min: usize,
    /// Maximum sessions of one stage.
    pub sessions_max: usize,
    /// Maximum bytes of chunks that wait at one stage.
    pub queued_bytes_max: usize,
    /// Whether idle replicas are kept warm.
    pub standby: bool,
    /// The shortest request that gets a standby. A shorter one is replayed quickly enough.
    pub standby_tokens_min: usize,
    /// The number of tokens that a standby may fall behind before it is primed again.
    pub standby_lag_tokens: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_secs(1),
            silence: Duration::from_secs(8),
            lease: Duration::from_secs(40),
            wait_max: Duration::from_secs(120),
            pause_max: Duration::from_secs(1),
            avoid: Duration::from_secs(60),
            page_tokens: 32,
            chunk_rows_min: 64,
            sessions_max: 512,
            queued_bytes_max: 256 << 20,
            standby: true,
            standby_tokens_min: 256,
            standby_lag_tokens: 32,
        }
    }
}
