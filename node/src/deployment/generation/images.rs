//! A request's images on its entry node, from its model's tower to the error for one that cannot be encoded.

use std::fmt::Display;
use std::sync::Arc;

use coel_api::service::ServiceError;
use coel_encoder::vision::TowerConfig;
use coel_image::Image;
use coel_kernels::images::ImageLayout;
use coel_model::serve::images::CacheOwner;
use coel_model::serve::requests::SessionOptions;
use coel_model::text::images::{ChatImages, ImagePrompt, Vision};
use coel_store::{EncoderEntry, ModelId};
use futures::FutureExt;

use super::RequestHandles;
use crate::catalog::registry::ModelMeta;
use crate::deployment::stages::images::{ImageStore, Offer};

/// The images of one request, which its completions share. Engines can fetch their rows until it is dropped.
#[derive(Default)]
pub(super) struct RequestImages {
    pub layout: ImageLayout,
    pub placeholder: Option<u32>,
    store: ImageStore,
    /// In the order of the prompt.
    offers: Vec<Offer>,
}

fn refusal(why: impl Display) -> ServiceError {
    ServiceError::Invalid { param: Some("messages"), message: format!("this model cannot read images: {why}") }
}

impl RequestHandles {
    fn tower(&self, model: ModelId) -> Option<Arc<EncoderEntry>> {
        self.view.mesh().record(model).details.tower.clone()
    }

    /// Pairs a request's images with its model's tower. `None` if it has no images.
    pub(super) fn image_prompt(
        &self,
        meta: &ModelMeta,
        images: ChatImages,
        owner: Option<CacheOwner>,
    ) -> Result<Option<ImagePrompt>, ServiceError> {
        if images.is_empty() {
            return Ok(None);
        }
        let tower = self.tower(meta.id).ok_or_else(|| refusal("it has no vision tower"))?;
        let config = TowerConfig::from_json(&tower.config).map_err(refusal)?;
        let mut vision = Vision::new(config, tower.weights.id.0, &meta.text.tokenizer).map_err(refusal)?;
        vision.owner = owner;
        Ok(Some(ImagePrompt::new(vision, images)))
    }

    /// Makes the images of a tokenized prompt available to engines. Nothing is encoded yet.
    pub(super) fn offer_images(&self, model: ModelId, prompt: ImagePrompt) -> RequestImages {
        let ImagePrompt { vision, layout, files, .. } = prompt;
        let store = self.stages.as_ref().map(|stages| stages.images().clone()).unwrap_or_default();
        let tower = self.tower(model).filter(|tower| tower.weights.id.0 == vision.weights);
        let offer = |(key, image): ([u8; 32], Image)| {
            let node = self.clone();
            let tower = tower.clone();
            let tokens_max = vision.tokens_max;
            store.offer(
                key,
                Box::new(move || node.clone().encode(model, tower.clone(), image.clone(), tokens_max).boxed()),
            )
        };
        let offers = files.into_iter().map(offer).collect();
        RequestImages { layout, placeholder: Some(vision.placeholder), store, offers }
    }

    async fn encode(
        self,
        model: ModelId,
        tower: Option<Arc<EncoderEntry>>,
        image: Image,
        tokens_max: usize,
    ) -> Result<Vec<f32>, ServiceError> {
        let encoders = self.encoders.as_ref().ok_or_else(|| refusal("this node runs no encoders"))?;
        let rows = encoders.encode_image(model, image.clone(), tokens_max).await.inspect_err(|error| {
            if let ServiceError::Invalid { message, .. } = error {
                image.record_failure(message);
            }
        })?;
        // The rows of another tower must not be cached under this one's keys.
        let is_same_tower = tower
            .zip(self.tower(model))
            .is_some_and(|(old, new)| old.weights.id == new.weights.id && old.config == new.config);
        if !is_same_tower {
            return Err(ServiceError::NotReady("the model's vision tower was replaced; send the request again".into()));
        }
        Ok(rows)
    }
}

impl RequestImages {
    /// Gives the images to a local session.
    pub fn add_to(&self, options: SessionOptions) -> Result<SessionOptions, ServiceError> {
        options
            .with_images(self.layout.style(), self.layout.spans().into(), Arc::new(self.store.clone()))
            .map_err(ServiceError::Internal)
    }

    /// Replaces an engine's or a stage's error with its cause, if an image could not be encoded.
    pub fn explain(&self, error: ServiceError) -> ServiceError {
        let failure = self.offers.iter().zip(1..).find_map(|(offer, number)| Some((number, offer.failure()?)));
        match failure.filter(|_| matches!(error, ServiceError::Internal(_))) {
            Some((number, ServiceError::Invalid { param, message })) => {
                ServiceError::Invalid { param, message: format!("image {number} of {}: {message}", self.offers.len()) }
            }
            Some((_, cause)) => cause,
            None => error,
        }
    }
}
