//! The advert type and accessors of the released API, which take no model id.

use std::sync::Arc;

use coel_gossip::PeerView;
use coel_store::Bounds;
use serde::{Deserialize, Serialize};

use super::{About, Advert, ModelAdvert, decode, release_of};
use crate::budget::Offer;
use crate::placement::Allowance;

/// A member's advert. It is encoded exactly like the advert that it wraps.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Facts {
    pub(crate) about: Advert,
}

impl Advert {
    /// The advert for the only model, or else the [node-wide one](Self::whole).
    fn sole(&self) -> ModelAdvert {
        let only = self.models.each.values().next().filter(|_| self.models.each.len() == 1);
        only.map_or_else(|| self.whole(), Clone::clone)
    }
}

/// A peer's offer; `None` until it has made one that this version understands. With several models, this function,
/// [`allowance_of`] and [`trunk_accepts_of`] describe the node as a whole.
/// [`MeshView::offer_of`](crate::mesh::MeshView::offer_of) returns the offer for one model.
pub fn offer_of(view: &PeerView) -> Option<Offer> {
    decode(view).map(|facts| Arc::unwrap_or_clone(facts.sole().offer))
}

/// The part of a peer's offer that other programs leave available; the default if it reports no load.
pub fn allowance_of(view: &PeerView) -> Allowance {
    decode(view).map(|facts| facts.sole().allowance).unwrap_or_default()
}

/// The precisions that a peer's trunk may change to; `None` if its precision is fixed.
pub fn trunk_accepts_of(view: &PeerView) -> Option<Bounds> {
    decode(view)?.sole().trunk_accepts
}

/// A peer's informational details, with ages as of now.
pub fn about(view: &PeerView) -> Option<About> {
    let facts = decode(view)?;
    let since = view.facts_said?.elapsed();
    let ModelAdvert { vram_bytes, speed_age_s, .. } = facts.sole().aged(since);
    let release = release_of(view)?;
    Some(About { release, vram_bytes, speed_age_s })
}

#[cfg(test)]
mod tests {
    use coel_gossip::FACTS_BYTES_MAX;
    use coel_store::cbor;

    use super::*;
    use crate::mesh::advert::encode;

    #[test]
    fn released_facts_have_the_encoding_of_an_advert() {
        let offer = Offer { memory_bytes: 7, ..Offer::default() };
        let encoded = encode(&Advert { offer, is_last: true, ..Advert::default() });
        let facts: Facts = cbor::from_slice(&encoded, FACTS_BYTES_MAX).unwrap();
        assert_eq!(facts.memory_bytes, 7);
        assert_eq!(cbor::to_vec(&facts).unwrap(), encoded);
    }
}
