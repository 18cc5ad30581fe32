//! Conversions between the arguments and results of `DynKernels` and those of the kernels `K`.

use super::{DeviceCache, DeviceMatrix, DeviceRows, DeviceTag, DeviceVector, DeviceWork};
use crate::{
    ExpertWork, Kernels, Rows,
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

/// An argument of an erased operation. `argument.typed().pass()` is what `K` takes. There are two steps, so that a
/// converted list stays alive while its slice is borrowed.
pub(super) trait Argument<K> {
    /// A [`Value`] or a [`List`].
    type Typed;

    fn typed(self) -> Self::Typed;
}

/// An argument that is passed as it is.
pub(super) struct Value<T>(T);

impl<T> Value<T> {
    pub(super) fn pass(self) -> T {
        self.0
    }
}

/// An argument that is passed as a slice.
pub(super) struct List<T>(Vec<T>);

impl<T> List<T> {
    pub(super) fn pass(&self) -> &[T] {
        &self.0
    }
}

/// Implements [`Argument`] for each entry `erased type => typed form, conversion;`.
macro_rules! arguments {
    ($($erased:ty => $typed:ty, $convert:expr;)*) => {
        $(impl<'a, K: Kernels> Argument<K> for $erased {
            type Typed = $typed;

            fn typed(self) -> Self::Typed {
                let convert: fn(Self) -> Self::Typed = $convert;
                convert(self)
            }
        })*
    };
}

arguments! {
    f32 => Value<Self>, Value;
    usize => Value<Self>, Value;
    Option<usize> => Value<Self>, Value;
    Vec<f32> => Value<Self>, Value;
    &'a [u8] => Value<Self>, Value;
    &'a [u32] => Value<Self>, Value;
    &'a [(usize, usize)] => Value<Self>, Value;
    &'a [Span<'a>] => Value<Self>, Value;
    &'a [Term<'a>] => Value<Self>, Value;
    &'a [StateSpan] => Value<Self>, Value;
    &'a Angles => Value<Self>, Value;
    CacheShape => Value<Self>, Value;
    StateShape => Value<Self>, Value;
    Elementwise => Value<Self>, Value;
    Streams => Value<Self>, Value;
    DeviceRows => Value<Rows<K>>, |rows| Value(rows.into_tensor::<K>());
    [DeviceRows; 3] => Value<[Rows<K>; 3]>, |rows| Value(rows.map(DeviceRows::into_tensor::<K>));
    [DeviceRows; 4] => Value<[Rows<K>; 4]>, |rows| Value(rows.map(DeviceRows::into_tensor::<K>));
    &'a DeviceRows => Value<&'a Rows<K>>, |rows| Value(rows.as_tensor::<K>());
    Option<&'a DeviceRows> => Value<Option<&'a Rows<K>>>, |rows| Value(rows.map(DeviceRows::as_tensor::<K>));
    &'a DeviceMatrix => Value<&'a K::Matrix>, |matrix| Value(matrix.get::<K>());
    &'a DeviceVector => Value<&'a K::Vector>, |vector| Value(vector.get::<K>());
    Option<&'a DeviceVector> => Value<Option<&'a K::Vector>>, |vector| Value(vector.map(DeviceVector::get::<K>));
    &'a DeviceCache => Value<&'a K::Cache>, |cache| Value(cache.get::<K>());
    &'a mut DeviceCache => Value<&'a mut K::Cache>, |cache| Value(cache.get_mut::<K>());
    Rotary<'a, DeviceVector> => Value<Rotary<'a, K::Vector>>, |Rotary { norms, eps, clip, angles }| {
        Value(Rotary { norms: norms.map(|norms| norms.map(DeviceVector::get::<K>)), eps, clip, angles })
    };
    Attend<'a, DeviceVector> => Value<Attend<'a, K::Vector>>, |Attend { scale, window, sinks, latent }| {
        Value(Attend { scale, window, sinks: sinks.map(DeviceVector::get::<K>), latent })
    };
    DeltaNet<'a, DeviceVector> => Value<DeltaNet<'a, K::Vector>>, |weights| {
        let typed = DeltaNet::new(weights.vectors().map(DeviceVector::get::<K>), weights.eps, weights.tiled);
        let rule = match weights.rule {
            Rule::Delta => Rule::Delta,
            Rule::ChannelDelta { lower_bound } => Rule::ChannelDelta { lower_bound },
            Rule::StateSpace { convolution_bias, skip } => {
                Rule::StateSpace { convolution_bias: convolution_bias.get::<K>(), skip: skip.get::<K>() }
            }
        };
        Value(DeltaNet { sigmoid_gate: weights.sigmoid_gate, rule, ..typed })
    };
    Rotation<'a, DeviceVector> => Value<Rotation<'a, K::Vector>>, |how| {
        let Rotation { head_dim, first, interleaved, inverse, norm, eps, angles } = how;
        Value(Rotation { head_dim, first, interleaved, inverse, norm: norm.map(DeviceVector::get::<K>), eps, angles })
    };
    Pooling<'a, DeviceVector> => Value<Pooling<'a, K::Vector>>, |Pooling { ratio, overlap, bias }| {
        Value(Pooling { ratio, overlap, bias: bias.map(DeviceVector::get::<K>) })
    };
    Groups<'a, DeviceRows, DeviceCache> => Value<Groups<'a, Rows<K>, K::Cache>>, |Groups { ratio, chosen, pooled }| {
        let pooled = pooled.map(|(cache, layer, spans)| (cache.get::<K>(), layer, spans));
        Value(Groups { ratio, chosen: chosen.map(DeviceRows::as_tensor::<K>), pooled })
    };
    StreamGates<'a, DeviceVector> => Value<StreamGates<'a, K::Vector>>, |how| {
        let StreamGates { streams, scale, bias, iterations, eps } = how;
        Value(StreamGates { streams, scale: scale.get::<K>(), bias: bias.get::<K>(), iterations, eps })
    };
    &'a [(&'a DeviceMatrix, Option<&'a DeviceVector>)] => List<(&'a K::Matrix, Option<&'a K::Vector>)>, |all| {
        List(all.iter().map(|(matrix, bias)| (matrix.get::<K>(), bias.map(DeviceVector::get::<K>))).collect())
    };
    &'a [DeviceWork<'a>] => List<ExpertWork<'a, K::Matrix>>, |all| {
        List(all.iter().map(|work| ExpertWork { expert: work.expert.get::<K>(), rows: work.rows }).collect())
    };
}

/// The result of an erased operation.
pub(super) trait Output<K> {
    type Typed;

    fn erase(typed: Self::Typed, owner: DeviceTag) -> Self;
}

impl<K> Output<K> for Vec<f32> {
    type Typed = Self;

    fn erase(values: Self, _: DeviceTag) -> Self {
        values
    }
}

impl<K> Output<K> for Vec<u8> {
    type Typed = Self;

    fn erase(bytes: Self, _: DeviceTag) -> Self {
        bytes
    }
}

impl<K> Output<K> for () {
    type Typed = Self;

    fn erase((): Self, _: DeviceTag) -> Self {}
}

impl<K> Output<K> for bool {
    type Typed = Self;

    fn erase(value: Self, _: DeviceTag) -> Self {
        value
    }
}

impl<K: Kernels> Output<K> for DeviceCache {
    type Typed = K::Cache;

    fn erase(cache: K::Cache, owner: DeviceTag) -> Self {
        Self(Box::new(cache), owner)
    }
}

impl<K: Kernels> Output<K> for DeviceRows {
    type Typed = Rows<K>;

    fn erase(rows: Rows<K>, owner: DeviceTag) -> Self {
        Self::tagged::<K>(rows, owner)
    }
}

impl<K: Kernels> Output<K> for Vec<DeviceRows> {
    type Typed = Vec<Rows<K>>;

    fn erase(rows: Self::Typed, owner: DeviceTag) -> Self {
        rows.into_iter().map(|rows| DeviceRows::tagged::<K>(rows, owner)).collect()
    }
}

impl<K: Kernels, const N: usize> Output<K> for [DeviceRows; N] {
    type Typed = [Rows<K>; N];

    fn erase(rows: Self::Typed, owner: DeviceTag) -> Self {
        rows.map(|rows| DeviceRows::tagged::<K>(rows, owner))
    }
}
