//! Checks whether the live members' disks can supply a model, and whether placing it needs downloads.

use coel_store::{Holdings, Manifest, ModelId, Nesting, Precision, Slice};

use super::inputs::{ModelFacts, PlanFacts};
use crate::budget::Offer;
use crate::budget::trunk_sources::precision;

/// The sources of one model's weights.
pub(crate) struct Disks<'a> {
    pub model: ModelId,
    pub manifest: &'a Manifest,
    /// Whether the model can be downloaded from outside the mesh.
    pub has_origin: bool,
    /// The offer of each live member, if it has made one.
    pub offers: Vec<Option<&'a Offer>>,
}

impl PlanFacts {
    /// The sources of `model` while the members that are down stay so.
    pub(crate) fn live_disks<'a>(&'a self, model: &'a ModelFacts) -> Disks<'a> {
        let down = self.down();
        let live = self.state.members.keys().filter(|node| !down.contains(node));
        let has_origin = self.state.registration(model.id).is_some_and(|registered| registered.source.is_some());
        let offers = live.map(|node| self.offer(*node)).collect();
        Disks { model: model.id, manifest: &model.manifest, has_origin, offers }
    }
}

impl Disks<'_> {
    /// Whether every part is obtainable at some precision. A member that has not advertised its blobs is assumed to
    /// have all of them.
    pub fn is_obtainable(&self) -> bool {
        self.best().iter().all(Option::is_some)
    }

    /// Whether each of `hosts` has every part at the best obtainable precision, so that no plan makes it download. For
    /// a ladder it is enough that the members together have the lowest rung, since hosts serve from that first.
    pub fn need_no_download<'b>(&self, mut hosts: impl Iterator<Item = Option<&'b Offer>>) -> bool {
        if Nesting::of(self.manifest) == Nesting::Separate {
            return self.have_lowest_rung();
        }
        let best = Some(self.best());
        self.is_obtainable() && hosts.all(|host| self.listed(&[host]) == best)
    }

    fn have_lowest_rung(&self) -> bool {
        let lists = self.offers.iter().flatten().filter_map(|offer| offer.holds.as_ref());
        let lists: Vec<&Holdings> = lists.filter(|holds| holds.model() == self.model).collect();
        (0..self.manifest.trunk.len()).all(|index| lists.iter().any(|holds| holds.has_trunk(index, Slice::Base)))
            && (0..self.manifest.experts.len()).all(|index| lists.iter().any(|holds| holds.has(index, Slice::Base)))
    }

    /// The best obtainable precision of each part: the trunk's parts, then the experts.
    fn best(&self) -> Vec<Option<Precision>> {
        match self.listed(&self.offers) {
            Some(listed) if !self.has_origin => listed,
            _ => self.exact(),
        }
    }

    fn exact(&self) -> Vec<Option<Precision>> {
        vec![Some(Precision::Exact); self.manifest.trunk.len() + self.manifest.experts.len()]
    }

    /// The best precision of each part that `holders` have together; `None` if that is not known.
    fn listed(&self, holders: &[Option<&Offer>]) -> Option<Vec<Option<Precision>>> {
        if holders.iter().flatten().any(|offer| offer.has_all_of(self.model)) {
            return Some(self.exact());
        }
        let lists = holders.iter().map(|&offer| offer?.holds.as_ref().filter(|holds| holds.model() == self.model));
        let lists = lists.collect::<Option<Vec<_>>>()?;
        let trunk = |index| precision(self.manifest, |slice| lists.iter().any(|holds| holds.has_trunk(index, slice)));
        let expert = |index| precision(self.manifest, |slice| lists.iter().any(|holds| holds.has(index, slice)));
        Some((0..self.manifest.trunk.len()).map(trunk).chain((0..self.manifest.experts.len()).map(expert)).collect())
    }
}
