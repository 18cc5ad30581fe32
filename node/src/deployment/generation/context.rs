//! The context length that a node advertises and enforces, which is that of the mesh's largest route.

use std::time::{Duration, Instant};

use coel_placement::models::outlook::expected_kv_tokens;

use super::RequestHandles;
use super::overflow::Limit;
use crate::catalog::registry::ModelMeta;
use crate::config::KV_TOKENS;
use crate::deployment::hosting::KvHold;
use crate::deployment::stages;

/// The longest wait for a larger route to finish loading. It is bounded because a download could take hours.
const LOAD_WAIT_MAX: Duration = Duration::from_secs(60);
/// The time that a peer's advert may take to show that the peer is loading, or to show its new KV pool.
const ADVERT_DELAY: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);

impl RequestHandles {
    fn own_context(&self) -> Option<usize> {
        self.loaded.whole().map(|model| self.loaded.kv_tokens_offered(&model.engine))
    }

    /// The current KV capacity of the largest route, in tokens.
    pub(super) fn context(&self) -> Option<usize> {
        let routes = self.stages.as_ref().and_then(|_| stages::kv_tokens_max(&self.view, &self.loaded));
        routes.max(self.own_context())
    }

    /// The KV capacity that the largest route will have once every live member has loaded its part.
    pub(super) fn expected_context(&self, meta: &ModelMeta) -> Option<usize> {
        let grows = |node, tokens| if node == self.view.node() { self.grows_kv } else { tokens == KV_TOKENS };
        expected_kv_tokens(&self.view.inputs_for(meta.id), meta.id, grows)
    }

    /// The token limit for a request, and a hold that keeps this node's KV pool from shrinking while the request runs.
    pub(super) fn limit(&self, meta: &ModelMeta) -> (Limit, KvHold) {
        let kv = self.loaded.hold_kv();
        // While the layout changes, the sizes of the new KV pools are unknown, so fall back to the configured size.
        let pool = self.context().unwrap_or_else(|| kv.limit(meta.sizes.kv_tokens(self.kv_tokens)));
        let limit = match meta.spec().max_position_embeddings() {
            context if context <= pool => Limit::Context(context),
            _ if self.own_context() == Some(pool) => Limit::Node(pool),
            _ => Limit::Stages(pool),
        };
        (limit, kv)
    }

    /// Whether a live member is still loading its part.
    pub(super) fn is_loading(&self, meta: &ModelMeta) -> bool {
        let members = self.view.members_of(meta.id);
        members.len() > 1 && members.values().any(|it| it.bytes_held < it.bytes_assigned && it.problem.is_none())
    }

    /// If the prompt fits only a route that is still loading, waits for that route. Without the wait, a smaller route
    /// that became ready first would reject the prompt as too long.
    pub(super) async fn wait_for_context(&self, meta: &ModelMeta, prompt_tokens: usize) {
        let began = Instant::now();
        let mut loading_at = Instant::now();
        while self.context().is_some_and(|tokens| tokens <= prompt_tokens)
            && self.expected_context(meta) > Some(prompt_tokens)
            && loading_at.elapsed() < ADVERT_DELAY
            && began.elapsed() < LOAD_WAIT_MAX
            && !self.lifecycle.stopping().is_cancelled()
        {
            tokio::time::sleep(POLL).await;
            if self.is_loading(meta) {
                loading_at = Instant::now();
            }
        }
    }
}
