//! A model stays servable through an update.
