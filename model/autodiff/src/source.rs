//! The weight source: a callback that lends one part of the model at a time.

use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    layout::{
        ExpertId,
        head::head_tensors,
        {self},
    },
    tensors::Tensors,
};

use crate::Error;

/// The unit of weights that a pass borrows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Embedding,
    /// A layer with all its experts.
    Layer(usize),
    /// The final norm and the output head, which is the embedding if the two are tied.
    Head,
}

impl Part {
    /// The names of this part's tensors. Panics if the model has no such layer.
    pub fn tensors(self, spec: &ModelSpec) -> Vec<String> {
        match self {
            Self::Embedding => vec![layout::EMBED.into()],
            Self::Head => {
                let tied = spec.tie_word_embeddings().then(|| layout::EMBED.into());
                head_tensors(spec).into_iter().map(|tensor| tensor.name).chain(tied).collect()
            }
            Self::Layer(layer) => {
                let trunk = layout::layer_tensors(spec, layer).into_iter().map(|(_, tensor)| tensor);
                let experts = experts(spec, layer).flat_map(|id| layout::expert_tensors(spec, id));
                trunk.chain(experts).map(|tensor| tensor.name).collect()
            }
        }
    }
}

pub(crate) fn experts(spec: &ModelSpec, layer: usize) -> impl Iterator<Item = ExpertId> + use<> {
    let count = spec.layers()[layer].experts().map_or(0, |experts| experts.count);
    (0..count).map(move |index| ExpertId { layer: layer as u16, index: index as u16 })
}

/// Returns at least the tensors of a part, exact or sliced.
///
/// It is called before each layer of each pass, so it can pause a pass by blocking and cancel it with an error. When
/// the layer is done, the tensors are [released](Tensors::release) and dropped.
pub type Source = Box<dyn FnMut(Part) -> Result<Tensors, String> + Send>;

/// A source over a set of tensors that has every part that will be asked for.
pub fn source(spec: &ModelSpec, tensors: Tensors) -> Source {
    let spec = spec.clone();
    Box::new(move |part| Ok(tensors.select(part.tensors(&spec).iter().map(String::as_str))))
}

/// Calls `work` with the tensors of `part`. Fails if a mapped file became unreadable meanwhile, since its pages then
/// read as zeros.
pub(crate) fn borrow<T>(
    source: &mut Source,
    part: Part,
    work: impl FnOnce(&Tensors) -> Result<T, Error>,
) -> Result<T, Error> {
    let tensors = source(part).map_err(Error::Source)?;
    let result = work(&tensors);
    tensors.release();
    tensors.intact().map_err(LoadError::from)?;
    result
}
