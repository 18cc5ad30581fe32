//! Declares a group of metrics, each with its field, name, unit and description in one place.

/// Defines a struct of metrics, and its method `register`.
///
/// Each field has the form `field: Type = "name"`, followed by `in Unit` if it has one. Its doc comment is one line,
/// and is also the metric's description. The fields after `with` are not registered.
macro_rules! metrics {
    (
        $(#[$meta:meta])*
        $visibility:vis struct $group:ident {
            $(#[doc = $help:literal] $access:vis $field:ident: $kind:ty = $name:literal $(in $unit:ident)?,)*
        }
        $(with { $($(#[$other_meta:meta])* $other_access:vis $other:ident: $other_kind:ty,)* })?
    ) => {
        $(#[$meta])*
        #[derive(Debug, Default)]
        $visibility struct $group {
            $(#[doc = $help] $access $field: $kind,)*
            $($($(#[$other_meta])* $other_access $other: $other_kind,)*)?
        }

        impl $group {
            pub(crate) fn register(&self, registry: &mut ::prometheus_client::registry::Registry) {
                $(
                    // The registry adds the full stop itself.
                    let help = $help.trim_start().trim_end_matches('.');
                    metrics!(@register registry, $name, help, self.$field.clone() $(, $unit)?);
                )*
            }
        }
    };
    (@register $registry:ident, $name:literal, $help:ident, $metric:expr) => {
        $registry.register($name, $help, $metric)
    };
    (@register $registry:ident, $name:literal, $help:ident, $metric:expr, $unit:ident) => {
        $registry.register_with_unit($name, $help, ::prometheus_client::registry::Unit::$unit, $metric)
    };
}

pub(super) use metrics;
