//! Calls a member that may still be starting.
//!
//! Gossip reports a starting member as up while that member checks its identity, and has [registered](super::server) no
//! protocol yet. All members that run one release serve the same protocols, so a call for a missing protocol is
//! repeated for [`STARTUP_TIMEOUT`]. Any other error is returned at once.

use std::time::Duration;

use coel_gossip::{Frame, FrameStream, Handle, OpenError, PeerId, Protocol, RequestError};
use tokio::time::{Instant, sleep};

/// The identity check takes up to 3 s. The margin is wide because an update is not staged on a member that misses it.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Whether to repeat a call that has failed with `error`, `waited` after its first attempt.
fn may_be_starting(error: &OpenError, waited: Duration) -> bool {
    matches!(error, OpenError::Unsupported { .. }) && waited < STARTUP_TIMEOUT
}

/// Like [`Handle::open`], but waits for a starting peer.
pub(crate) async fn open(gossip: &Handle, peer: PeerId, protocol: Protocol) -> Result<FrameStream, OpenError> {
    let began = Instant::now();
    loop {
        match gossip.open(peer, protocol).await {
            Err(error) if may_be_starting(&error, began.elapsed()) => sleep(RETRY_DELAY).await,
            opened => return opened,
        }
    }
}

/// Like [`Handle::request`], but waits for a starting peer. `deadline` applies to each attempt.
pub(crate) async fn request(
    gossip: &Handle,
    peer: PeerId,
    protocol: Protocol,
    frame: Frame,
    deadline: Duration,
) -> Result<Frame, RequestError> {
    let began = Instant::now();
    loop {
        match gossip.request(peer, protocol, frame.clone(), deadline).await {
            Err(RequestError::Open(error)) if may_be_starting(&error, began.elapsed()) => sleep(RETRY_DELAY).await,
            reply => return reply,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use coel_gossip::{Access, Config, Identity};
    use futures::future::join;
    use tokio::time::timeout;

    use super::*;
    use crate::mesh::rpc::fan_out;

    const ECHO: Protocol = Protocol::new("/coel/test/echo/1", 1024);
    const HANG_TIMEOUT: Duration = Duration::from_secs(60);

    async fn node() -> Handle {
        let mut config = Config::new(Identity::generate());
        config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
        config.mdns = false;
        coel_gossip::start(config).await.unwrap()
    }

    /// Makes the nodes members of one mesh, and waits until `caller` finds that `callee` lacks the protocol.
    async fn connect(caller: &Handle, callee: &Handle) {
        let members = BTreeMap::from([caller, callee].map(|node| (node.local_peer_id(), node.listen_addresses())));
        caller.set_members(members.clone());
        callee.set_members(members);
        while !matches!(caller.open(callee.local_peer_id(), ECHO).await, Err(OpenError::Unsupported { .. })) {
            sleep(RETRY_DELAY).await;
        }
    }

    #[test]
    fn only_a_missing_protocol_is_waited_for_and_only_until_the_timeout() {
        let peer = PeerId::random();
        let protocol = "/coel/test/echo/1";
        let missing = OpenError::Unsupported { peer, protocol };
        assert!(may_be_starting(&missing, STARTUP_TIMEOUT - RETRY_DELAY));
        assert!(!may_be_starting(&missing, STARTUP_TIMEOUT));
        for other in [OpenError::Unreachable { peer }, OpenError::Refused { peer, protocol }] {
            assert!(!may_be_starting(&other, Duration::ZERO), "{other}");
        }
    }

    #[tokio::test]
    async fn calls_succeed_once_the_peer_has_registered_the_protocol() {
        let caller = node().await;
        let callee = node().await;
        timeout(HANG_TIMEOUT, connect(&caller, &callee)).await.unwrap();

        let peer = callee.local_peer_id();
        let question = Frame::new(Bytes::new(), Bytes::from_static(b"hello"));
        let mut calls = Box::pin(join(open(&caller, peer, ECHO), request(&caller, peer, ECHO, question, HANG_TIMEOUT)));
        assert!(timeout(4 * RETRY_DELAY, &mut calls).await.is_err(), "the calls gave up");

        let incoming = callee.serve(ECHO, Access::Members).unwrap();
        tokio::spawn(fan_out::serve(incoming, |question: Bytes| async move { question.to_vec() }));
        let (opened, reply) = calls.await;
        opened.unwrap();
        assert_eq!(reply.unwrap().payload, Bytes::from_static(b"hello"));
    }
}
