//! Device tags, which catch the use of a handle on the wrong device.
//!
//! The handles of two GPUs have the same types, so the type system cannot tell them apart. A kernel that got the other
//! GPU's buffer would read unrelated memory.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
};

use super::{DeviceCache, DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, DeviceWork};
use crate::{
    angles::{Angles, Rotary},
    attention::Attend,
    elementwise::Elementwise,
    groups::{Groups, Pooling},
    kv::{CacheShape, Span},
    low_rank::Term,
    recurrent::{DeltaNet, Rule, StateShape, StateSpan},
    rotation::Rotation,
    streams::{StreamGates, Streams},
};

/// Identifies the kernels that may use a handle.
#[derive(Clone, Copy, Debug)]
pub struct DeviceTag {
    api: &'static str,
    number: usize,
    /// 0 for the host.
    instance: u64,
}

impl DeviceTag {
    /// Host memory. All instances of one host kernel type accept each other's handles.
    pub const HOST: Self = Self { api: "cpu", number: 0, instance: 0 };

    /// A new tag for kernels on the device `api:number`. Two sets of kernels on one device get different tags, because
    /// each has its own allocations.
    pub fn unique(api: &'static str, number: usize) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self { api, number, instance: NEXT.fetch_add(1, Ordering::Relaxed) }
    }

    /// Checks that `handles` belong to the kernels with this tag.
    ///
    /// # Panics
    /// If one does not. The message names both devices.
    #[inline]
    pub fn check(self, handles: &(impl Handles + ?Sized)) {
        handles.each_tag(&mut |what, owner| {
            if owner.instance != self.instance {
                self.refuse(what, owner);
            }
        });
    }

    #[cold]
    fn refuse(self, what: &str, owner: Self) -> ! {
        if (self.api, self.number) == (owner.api, owner.number) {
            panic!("cannot use {what} that another set of kernels created on {owner}")
        }
        panic!("cannot use {what} of {owner} on {self}")
    }
}

impl fmt::Display for DeviceTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.instance == 0 { f.write_str(self.api) } else { write!(f, "{}:{}", self.api, self.number) }
    }
}

/// An argument of an operation, with any number of handles in it.
pub trait Handles {
    /// Passes each handle's description and tag to `visit`.
    fn each_tag(&self, visit: &mut impl FnMut(&'static str, DeviceTag));
}

/// Implements [`Handles`] for each entry `[generics] type => |this, visit| body;`.
macro_rules! handles {
    ($([$($generics:tt)*] $type:ty => |$this:pat_param, $visit:pat_param| $body:expr;)*) => {
        $(impl<$($generics)*> Handles for $type {
            #[inline]
            fn each_tag(&self, $visit: &mut impl FnMut(&'static str, DeviceTag)) {
                let $this = self;
                $body
            }
        })*
    };
}

handles! {
    [] DeviceRows => |rows, visit| rows.owner.into_iter().for_each(|owner| visit("rows", owner));
    [] DeviceMatrix => |matrix, visit| visit("a matrix", matrix.1);
    [] DeviceVector => |vector, visit| visit("a vector", vector.1);
    [] DeviceExpert => |expert, visit| visit("an expert", expert.1);
    [] DeviceCache => |cache, visit| visit("a KV cache", cache.1);
    [] DeviceWork<'_> => |work, visit| work.expert.each_tag(visit);
    [] Rotary<'_, DeviceVector> => |rotary, visit| rotary.norms.each_tag(visit);
    [] Attend<'_, DeviceVector> => |how, visit| how.sinks.each_tag(visit);
    [] DeltaNet<'_, DeviceVector> => |weights, visit| {
        weights.vectors().each_tag(visit);
        if let Rule::StateSpace { convolution_bias, skip } = weights.rule {
            [convolution_bias, skip].each_tag(visit);
        }
    };
    [] Rotation<'_, DeviceVector> => |how, visit| how.norm.each_tag(visit);
    [] Pooling<'_, DeviceVector> => |how, visit| how.bias.each_tag(visit);
    [] StreamGates<'_, DeviceVector> => |how, visit| [how.scale, how.bias].each_tag(visit);
    [] Groups<'_, DeviceRows, DeviceCache> => |groups, visit| {
        (groups.chosen, groups.pooled.map(|(cache, ..)| cache)).each_tag(visit)
    };
    [] Streams => |_, _| ();
    [] Angles => |_, _| ();
    [] CacheShape => |_, _| ();
    [] StateShape => |_, _| ();
    [] StateSpan => |_, _| ();
    [] Elementwise => |_, _| ();
    [] f32 => |_, _| ();
    [] usize => |_, _| ();
    [] Vec<f32> => |_, _| ();
    [] [u8] => |_, _| ();
    [] [u32] => |_, _| ();
    [] Span<'_> => |_, _| ();
    [] Term<'_> => |_, _| ();
    [T: Handles + ?Sized] &T => |one, visit| (**one).each_tag(visit);
    [T: Handles + ?Sized] &mut T => |one, visit| (**one).each_tag(visit);
    [T: Handles] Option<T> => |some, visit| some.iter().for_each(|one| one.each_tag(visit));
    [T: Handles] [T] => |all, visit| all.iter().for_each(|one| one.each_tag(visit));
    [T: Handles, const N: usize] [T; N] => |all, visit| all[..].each_tag(visit);
    [A: Handles, B: Handles] (A, B) => |(first, second), visit| {
        first.each_tag(visit);
        second.each_tag(visit);
    };
}
