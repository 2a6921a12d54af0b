//! The building blocks of Prometheus metrics, and the metrics that every kind of node has.
//!
//! Each crate declares its own metrics with [`readings!`](crate::readings), and adds them to an
//! [`Exposition`](exposition::Exposition) on each scrape.

pub mod exposition;
pub mod histogram;
pub mod shared;
pub mod values;

/// Declares a struct with one field per `gauge` or `counter`. Each metric is named after its field,
/// with the given prefix, and uses the field's doc comment as its help text.
#[macro_export]
macro_rules! readings {
    ($(#[$about:meta])* $readings:ident with prefix $prefix:literal {
        $($(#[doc = $help:literal])+ $kind:ident $name:ident: $type:ty,)*
    }) => {
        $(#[$about])*
        #[derive(Debug, Default)]
        pub struct $readings {
            $($(#[doc = $help])+ pub $name: $type,)*
        }

        impl $readings {
            /// Adds every metric that has a value to `exposition`.
            pub fn expose(&self, exposition: &mut $crate::metrics::exposition::Exposition) {
                $(exposition.$kind(
                    concat!($prefix, stringify!($name)),
                    concat!($($help),+),
                    &self.$name,
                );)*
            }
        }
    };
}
