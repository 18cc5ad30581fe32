//! Moves experts between host memory and the GPU, without waiting for a copy.
//!
//! An expert is computed where it was until its copy is complete. An upload starts after all earlier demotions have
//! ended, so the device never holds more than its capacity. An upload that finds no memory is skipped.

use std::{collections::VecDeque, mem};

use coel_kernels::{
    DeviceExpert, DynKernels,
    streaming::{Destination, PendingExpert},
};
use coel_weights::{layout::ExpertId, slices::Weight};

use super::{CpuOffload, Origin, device_cache::Move, unless_fault, unless_full, weight_bytes};
use crate::offload::DeviceExperts;

enum Queued {
    /// A demotion whose download is running.
    Download(ExpertId, PendingExpert),
    /// A promotion that has not started.
    Upload(ExpertId),
}

/// The moves that have not ended.
#[derive(Default)]
pub(super) struct Swaps {
    queued: VecDeque<Queued>,
    uploading: Vec<(ExpertId, DeviceExpert)>,
}

impl CpuOffload {
    /// Applies the copies that have finished, and starts those that waited for them. Returns whether any expert was
    /// moving.
    pub(crate) fn settle(&mut self, kernels: &dyn DynKernels, on_device: &mut DeviceExperts) -> bool {
        if self.swaps.queued.is_empty() && self.swaps.uploading.is_empty() {
            return false;
        }
        self.advance_queue(kernels, on_device);
        let arrived = Vec::from_iter(self.swaps.uploading.extract_if(.., |(_, copy)| kernels.is_expert_uploaded(copy)));
        for (id, copy) in arrived {
            self.end_promotion(id, copy, on_device);
        }
        true
    }

    pub(super) fn start_moves(&mut self, moves: Vec<Move>, kernels: &dyn DynKernels, on_device: &mut DeviceExperts) {
        if moves.is_empty() {
            return;
        }
        for step in moves {
            match step {
                Move::Promote(id) => self.swaps.queued.push_back(Queued::Upload(id)),
                Move::Demote(id) if self.experts[&id].origin == Origin::Memory => {
                    let (expert, _) = on_device.get(&id).expect("only an expert on the device is demoted");
                    let download = kernels.start_expert_download(expert);
                    self.swaps.queued.push_back(Queued::Download(id, download));
                }
                // Other experts can be read from their file again, so they need no download.
                Move::Demote(id) => self.end_demotion(id, on_device),
            }
        }
        self.advance_queue(kernels, on_device);
    }

    /// Uploads an expert that the policy has admitted to free space, and waits for the copy.
    pub(super) fn promote_now(&mut self, id: ExpertId, kernels: &dyn DynKernels, on_device: &mut DeviceExperts) {
        let Some(weights) = self.weights(id) else { return self.cache.undo(Move::Promote(id)) };
        let bytes = weight_bytes(weights);
        let Some(copy) = unless_full(|| kernels.expert(weights.clone())) else { return self.cache.refuse(id) };
        self.promoted_bytes += bytes;
        self.end_promotion(id, copy, on_device);
    }

    /// Leaves every moving expert where it is, so that the policy describes the device exactly.
    pub(super) fn abandon_swaps(&mut self) {
        let Swaps { queued, uploading } = mem::take(&mut self.swaps);
        for (id, _) in uploading {
            self.cache.undo(Move::Promote(id));
        }
        for step in queued.into_iter().rev() {
            self.cache.undo(match step {
                Queued::Download(id, _) => Move::Demote(id),
                Queued::Upload(id) => Move::Promote(id),
            });
        }
    }

    /// Takes an expert out of the counts of bytes on the device.
    pub(super) fn count_departure(&mut self, id: ExpertId) {
        self.device_bytes -= self.cache.bytes(id);
        if self.experts[&id].origin == Origin::Disk {
            self.on_disk_bytes -= self.cache.bytes(id);
        }
    }

    fn advance_queue(&mut self, kernels: &dyn DynKernels, on_device: &mut DeviceExperts) {
        while let Some(step) = self.swaps.queued.pop_front() {
            match step {
                Queued::Upload(id) => self.start_promotion(id, kernels),
                Queued::Download(id, mut poll) => {
                    // After a fault, fall back to a blocking copy, which fails too if the device itself has failed.
                    let downloaded = unless_fault(|_| true, &mut poll).unwrap_or_else(|| {
                        let (expert, _) = on_device.get(&id).expect("only an expert on the device is demoted");
                        Some(kernels.expert_weights(expert))
                    });
                    let Some(weights) = downloaded else {
                        // The download is still running, and later uploads must wait for it.
                        self.swaps.queued.push_front(Queued::Download(id, poll));
                        return;
                    };
                    self.experts.entry(id).and_modify(|host| host.weights = Some(weights));
                    self.end_demotion(id, on_device);
                }
            }
        }
    }

    fn start_promotion(&mut self, id: ExpertId, kernels: &dyn DynKernels) {
        // The disk cache may have evicted it meanwhile.
        let Some(weights) = self.weights(id) else { return self.cache.undo(Move::Promote(id)) };
        let bytes = weight_bytes(weights);
        let copy = unless_full(|| kernels.start_expert_upload(weights, Destination::Cache));
        let Some(copy) = copy.flatten() else { return self.cache.refuse(id) };
        self.promoted_bytes += bytes;
        self.swaps.uploading.push((id, copy));
    }

    fn end_promotion(&mut self, id: ExpertId, copy: DeviceExpert, on_device: &mut DeviceExperts) {
        let host = self.experts.get_mut(&id).expect("swaps are abandoned before an expert is removed");
        on_device.insert(id, (copy, host.precision));
        self.device_bytes += self.cache.bytes(id);
        match host.origin {
            Origin::File => host.weights.iter().flat_map(|weights| weights.each()).for_each(Weight::release),
            Origin::Memory => host.weights = None,
            Origin::Disk => self.on_disk_bytes += self.cache.bytes(id),
        }
        self.cache.moved(id);
    }

    fn end_demotion(&mut self, id: ExpertId, on_device: &mut DeviceExperts) {
        on_device.remove(&id);
        self.count_departure(id);
        self.cache.moved(id);
    }
}
