//! The rules of the updates of a deployment.
