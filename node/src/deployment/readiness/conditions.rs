//! Decides whether a node would serve a chat model's request from what is in memory. Pure.

/// Whether the layers are available to this node's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Layers {
    /// They run on this node, or on the stages of a live route.
    Running,
    /// They will run on this node once it has loaded the trunk.
    Loading,
    /// Some are unavailable. The text names them and their nodes.
    Missing(String),
}

/// The facts that readiness depends on.
#[derive(Debug, Clone, Copy)]
pub struct Conditions<'a> {
    pub is_member: bool,
    pub has_chat_model: bool,
    pub is_store_only: bool,
    pub layers: &'a Layers,
    /// Requests wait while a trunk is being replaced, but not after that has failed.
    pub has_failed_trunk: bool,
    pub is_placed: bool,
    /// The number of placed experts without a live replica.
    pub absent_experts: usize,
}

/// A reason that a node is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unready<'a> {
    NotMember,
    NoModel,
    StoreOnly,
    Loading,
    FailedTrunk,
    Unplaced,
    MissingLayers(&'a str),
    MissingExperts,
}

impl<'a> Conditions<'a> {
    /// The most basic reason that the node is not ready, or `None` if it is ready.
    pub fn unready(&self) -> Option<Unready<'a>> {
        match self.layers {
            _ if !self.is_member => Some(Unready::NotMember),
            _ if !self.has_chat_model => Some(Unready::NoModel),
            _ if self.is_store_only => Some(Unready::StoreOnly),
            Layers::Loading => Some(Unready::Loading),
            _ if self.has_failed_trunk => Some(Unready::FailedTrunk),
            _ if !self.is_placed => Some(Unready::Unplaced),
            Layers::Missing(gaps) => Some(Unready::MissingLayers(gaps)),
            Layers::Running => (self.absent_experts > 0).then_some(Unready::MissingExperts),
        }
    }

    /// Whether the node lacks something that a planner may have to assign.
    pub(super) fn needs_planner(&self) -> bool {
        !self.is_placed || self.absent_experts > 0 || *self.layers != Layers::Running
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_alone_keeps_a_node_from_being_ready() {
        let ready = Conditions {
            is_member: true,
            has_chat_model: true,
            is_store_only: false,
            layers: &Layers::Running,
            has_failed_trunk: false,
            is_placed: true,
            absent_experts: 0,
        };
        assert_eq!(ready.unready(), None);
        let gap = Layers::Missing("layer 3".into());
        for (conditions, expected) in [
            (Conditions { is_member: false, ..ready }, Unready::NotMember),
            (Conditions { has_chat_model: false, ..ready }, Unready::NoModel),
            (Conditions { is_store_only: true, ..ready }, Unready::StoreOnly),
            (Conditions { layers: &Layers::Loading, ..ready }, Unready::Loading),
            (Conditions { has_failed_trunk: true, ..ready }, Unready::FailedTrunk),
            (Conditions { is_placed: false, ..ready }, Unready::Unplaced),
            (Conditions { layers: &gap, ..ready }, Unready::MissingLayers("layer 3")),
            (Conditions { absent_experts: 1, ..ready }, Unready::MissingExperts),
        ] {
            assert_eq!(conditions.unready(), Some(expected));
        }
    }
}
