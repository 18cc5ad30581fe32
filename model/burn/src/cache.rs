//! Per-sequence state that layers keep between steps.

use burn::tensor::backend::Backend;

use crate::{pages::Pages, states::States};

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
