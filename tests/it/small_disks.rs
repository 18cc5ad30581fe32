//! Plans respect free disk space.
