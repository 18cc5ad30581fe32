//! Per-sequence state that layers keep between steps.

use burn::tensor::backend::Backend;

use crate::{pages::Pages, platform::Platform, states::States};

/// The pages or the recurrent state of all sessions, for layers of one kind and shape.
pub struct Cache<B: Backend>(pub(crate) Contents<B>);

pub(crate) enum Contents<B: Backend> {
    Pages(Pages<B>),
    States(States<B>),
}

const OTHER_KIND: &str = "a layer gets a cache of its own kind";

impl<B: Backend> Cache<B> {
    pub(crate) fn pages(&self) -> &Pages<B> {
        let Contents::Pages(pages) = &self.0 else { panic!("{OTHER_KIND}") };
        pages
    }

    pub(crate) fn pages_mut(&mut self) -> &mut Pages<B> {
        let Contents::Pages(pages) = &mut self.0 else { panic!("{OTHER_KIND}") };
        pages
    }

    /// The exported size of a page or slot of one layer.
    fn page_bytes(&self) -> usize {
        match &self.0 {
            Contents::Pages(pages) => pages.page_bytes(),
            Contents::States(states) => states.slot_bytes(),
        }
    }

    pub(crate) fn export(&self, platform: &dyn Platform<B>, layer: usize, pages: &[u32]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(pages.len() * self.page_bytes());
        for (index, &page) in pages.iter().enumerate() {
            match &self.0 {
                Contents::Pages(all) => all.export(platform, layer, page, &mut bytes),
                Contents::States(all) => all.export(platform, layer, page, &mut bytes),
            }
            // The exported size allows for padded rows, which these tables do not have.
            bytes.resize((index + 1) * self.page_bytes(), 0);
        }
        bytes
    }

    pub(crate) fn import(&mut self, platform: &dyn Platform<B>, layer: usize, pages: &[u32], bytes: &[u8]) {
        assert_eq!(bytes.len(), pages.len() * self.page_bytes());
        for (&page, bytes) in pages.iter().zip(bytes.chunks_exact(self.page_bytes())) {
            match &mut self.0 {
                Contents::Pages(all) => all.import(platform, layer, page, bytes),
                Contents::States(all) => all.import(platform, layer, page, bytes),
            }
        }
        platform.wait();
    }

    pub(crate) fn states_mut(&mut self) -> &mut States<B> {
        let Contents::States(states) = &mut self.0 else { panic!("{OTHER_KIND}") };
        states
    }
}

impl<B: Backend> From<Pages<B>> for Cache<B> {
    fn from(pages: Pages<B>) -> Self {
        Self(Contents::Pages(pages))
    }
}

impl<B: Backend> From<States<B>> for Cache<B> {
    fn from(states: States<B>) -> Self {
        Self(Contents::States(states))
    }
}
