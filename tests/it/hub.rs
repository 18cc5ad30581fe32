//! Models by Hub name, against local mocks.
