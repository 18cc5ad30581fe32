//! Answers another node's requests to share its matmuls.

use std::sync::LazyLock;
use std::time::Instant;

use coel_gossip::Frame;
use coel_model::nn::shares::call::PartReply;
use coel_model::serve::tasks::ComputeTasks;
use tracing::debug;

use super::host::Host;
use crate::shares::wire::{HelpRequest, OutputShape, encode_agreement, encode_decline, encode_part_reply};
use crate::wire::model_tag;

/// The factor by which a benchmark makes this node a slower helper.
static SLOWDOWN: LazyLock<Option<u32>> =
    LazyLock::new(|| std::env::var("COEL_TEST_HELPER_SLOWDOWN").ok()?.parse().ok());

fn slowed(reply: PartReply) -> PartReply {
    let Some(factor) = *SLOWDOWN else { return reply };
    let end = Instant::now() + reply.took * factor.saturating_sub(1);
    while Instant::now() < end {
        std::hint::spin_loop();
    }
    PartReply { took: reply.took * factor, ..reply }
}

/// The reply to a request. `wanted_thread` is set to the compute thread that further ones should be served on.
pub(crate) async fn answer_request(frame: Frame, host: &Host, wanted_thread: &mut Option<ComputeTasks>) -> Frame {
    let Some(request) = HelpRequest::decode(&frame) else { return encode_decline() };
    drop(frame);
    let tag = match &request {
        HelpRequest::Greet(model) => model_tag(*model),
        HelpRequest::Part(tag, _) => *tag,
    };
    let Some((model, engine)) = host.node.spare_engine(tag) else { return encode_decline() };
    let reply = match request {
        HelpRequest::Greet(asked) if asked != model => return encode_decline(),
        HelpRequest::Greet(_) => engine.offer_help().await.map(|digests| encode_agreement(&digests)),
        HelpRequest::Part(_, call) => {
            let shape = OutputShape::of(&call);
            let computed = engine.compute_part(call).await;
            host.metrics.matmul_parts_served.inc_by(computed.is_ok().into());
            computed.map(|reply| encode_part_reply(&slowed(reply), shape))
        }
    };
    match reply {
        Ok(reply) => {
            *wanted_thread = Some(engine.tasks().clone());
            reply
        }
        Err(why) => {
            debug!("this node does not share a peer's matmuls, because {why}");
            encode_decline()
        }
    }
}
