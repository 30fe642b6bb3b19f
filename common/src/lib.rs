//! The types and protocols that two or more crates must agree on.
//!
//! By default the crate is `no_std` and does no I/O: ids, task ranges, columnar segments, policies,
//! failures, messages and their codec. The feature `net` adds networking: identities, mutual TLS,
//! QUIC endpoints and links.
//!
//! Code that only one crate uses does not belong here.
#![cfg_attr(not(any(feature = "net", test)), no_std)]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod batch_end;
pub mod blob;
pub mod bulk;
pub mod caching;
pub mod chain;
pub mod codec;
pub mod credential;
pub mod execution;
pub mod failure;
pub mod findings;
pub mod frame;
pub mod function;
pub mod hash_map;
pub mod hex;
pub mod id;
pub mod limit;
pub mod lineage;
pub mod log_level;
pub mod named_fields;
#[cfg(feature = "net")]
pub mod net;
pub mod options;
pub mod outputs;
pub mod paged;
pub mod path;
pub mod planted;
pub mod policy;
pub mod program;
pub mod range;
pub mod reads;
pub mod resident;
pub mod resources;
pub mod result_refs;
pub mod role;
pub mod segment;
pub mod sorted;
pub mod teams;
pub mod time;
pub mod trust;
pub mod value_digest;
pub mod violation;
pub mod wire;
