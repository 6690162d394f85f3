//! Declares Kafka's messages as tables of fields, which mirror Kafka's JSON schemas (Apache Kafka 4.1,
//! `common/message/*.json`).
//!
//! This module is pure. A line of a table is `name: Type [versions] = default, tag N;`, and only the name and the type
//! are required:
//!
//! - `[versions]` lists the message versions that have the field. If omitted, all versions have the field.
//! - `= default` is the field's value in all other versions. If omitted, the type's default is used.
//! - `tag N` makes the field one of the tagged fields of flexible
//!   versions. It is sent only if it differs from its default.
//!
//! The type is an `Option` if the field can be null. [`messages!`]
//! turns each table into a structure that can be encoded and decoded. Tables that carry records follow
//! `inline;`, and have the code for their fields inlined. The others call it, which leaves much less to compile.

pub mod admin;
pub mod api_versions;
pub mod cluster;
pub mod configs;
pub mod consumer_describe;
pub mod consumer_heartbeat;
pub mod controller;
pub mod coordinator;
pub mod fetch;
pub mod groups;
pub mod log_dirs;
pub mod metadata;
pub mod offsets;
pub mod produce;
pub mod quotas;
pub mod replicas;
pub mod security;
pub mod shares;
#[cfg(test)]
pub(crate) mod tests;
pub mod topic_partitions;
pub mod transactions;

/// Expands to a field's default value: the `= default` in its declaration, or else the default of its type.
macro_rules! default_of {
    () => {
        Default::default()
    };
    ($default:expr) => {
        $default
    };
}

/// Whether a field exists in the Kafka API version `$v`. `$versions` is the range of versions that have the field, and
/// defaults to all versions.
macro_rules! present {
    ($v:ident) => {
        true
    };
    ($v:ident, $versions:expr) => {
        std::ops::RangeBounds::<i16>::contains(&($versions), &$v.number)
    };
}

macro_rules! if_tagged {
    ({$($body:tt)*}) => {};
    ({$($body:tt)*} $tag:literal) => { $($body)* };
}

macro_rules! if_untagged {
    ({$($body:tt)*}) => { $($body)* };
    ({$($body:tt)*} $tag:literal) => {};
}

macro_rules! if_any_tagged {
    ({$($then:tt)*} else {$($otherwise:tt)*}) => { $($otherwise)* };
    ({$($then:tt)*} else {$($otherwise:tt)*} $($tag:literal)+) => { $($then)* };
}

macro_rules! messages {
    (inline; $($tables:tt)*) => { messages! { @read, write; $($tables)* } };
    (@$read:ident, $write:ident; $(
        $(#[$meta:meta])*
        struct $name:ident {
            $($(#[$field_meta:meta])* $field:ident: $ty:ty $([$versions:expr])? $(= $default:expr)? $(, tag $tag:literal)?;)*
        }
    )*) => {$(
        $(#[$meta])*
        #[doc = concat!("The `", stringify!($name), "` structure of the Kafka protocol.")]
        #[derive(Clone, PartialEq, Debug)]
        pub struct $name {
            $(
                $(#[$field_meta])*
                #[doc = concat!(
                    "The protocol field `", stringify!($field), "`",
                    $(", present in versions `", stringify!($versions), "`",)?
                    $(", sent with tag ", stringify!($tag),)?
                    $("; defaults to `", stringify!($default), "`",)?
                    "."
                )]
                pub $field: $ty,
            )*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: default_of!($($default)?),)* }
            }
        }

        impl $crate::wire::Wire for $name {
            #[allow(unused_variables, reason = "a table may have no field that depends on the version")]
            #[inline]
            fn size_min(v: $crate::wire::Version) -> usize {
                let mut size = usize::from(v.flexible);
                $(if_untagged!({
                    if present!(v $(, $versions)?) {
                        size += <$ty as $crate::wire::Wire>::size_min(v);
                    }
                } $($tag)?);)*
                size
            }

            fn decode(
                r: &mut $crate::wire::Reader<'_>,
                v: $crate::wire::Version,
            ) -> Result<Self, $crate::wire::DecodeError> {
                #[allow(unused_mut, reason = "a table may be empty")]
                let mut m = Self::default();
                let mut fields = $crate::wire::FieldReader::new(r, v);
                $(if_untagged!({
                    if present!(v $(, $versions)?) {
                        fields.$read(&mut m.$field, concat!(stringify!($name), ".", stringify!($field)));
                    }
                } $($tag)?);)*
                if_any_tagged!({
                    let known = &mut |r: &mut $crate::wire::Reader<'_>, tag: u32| {
                        $(if_tagged!({
                            if tag == $($tag)? && present!(v $(, $versions)?) {
                                m.$field = $crate::wire::Wire::decode(r, v)?;
                                return Ok(true);
                            }
                        } $($tag)?);)*
                        Ok(false)
                    };
                    fields.tags(known, concat!(stringify!($name), ".tags"));
                } else {
                    fields.skip_tags(concat!(stringify!($name), ".tags"));
                } $($($tag)?)*);
                match fields.error {
                    None => Ok(m),
                    Some(error) => Err(error),
                }
            }

            fn encode(&self, w: &mut $crate::wire::Writer, v: $crate::wire::Version) {
                $(if_untagged!({
                    if present!(v $(, $versions)?) {
                        w.$write(&self.$field, v);
                    }
                } $($tag)?);)*
                if v.flexible {
                    #[allow(unused_mut, reason = "most tables have no tagged fields")]
                    let mut count = 0;
                    $(if_tagged!({
                        let $field: $ty = default_of!($($default)?);
                        let $field = present!(v $(, $versions)?) && self.$field != $field;
                        count += u32::from($field);
                    } $($tag)?);)*
                    w.tag_count(count);
                    $(if_tagged!({
                        if $field {
                            w.tag($($tag)?, |w| $crate::wire::Wire::encode(&self.$field, w, v));
                        }
                    } $($tag)?);)*
                }
            }
        }

        #[cfg(test)]
        impl $crate::messages::tests::Arbitrary for $name {
            #[allow(unused_variables, reason = "a table may be empty")]
            fn arbitrary(
                random: &mut $crate::messages::tests::Random,
                v: $crate::wire::Version,
            ) -> Self {
                Self {
                    $($field: if present!(v $(, $versions)?) {
                        $crate::messages::tests::Arbitrary::arbitrary(random, v)
                    } else {
                        default_of!($($default)?)
                    },)*
                }
            }
        }
    )*};
    ($($tables:tt)*) => { messages! { @read_outlined, write_outlined; $($tables)* } };
}

/// Associates each request type with its API key and its response type.
macro_rules! calls {
    ($($api:ident: $request:ident => $response:ident;)*) => {$(
        impl $crate::api::Call for $request {
            const API: $crate::api::ApiKey = $crate::api::ApiKey::$api;
            type Response = $response;
        }
    )*};
}

use {calls, default_of, if_any_tagged, if_tagged, if_untagged, messages, present};
