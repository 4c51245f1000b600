//! Calls of the C library for which there is no safe wrapper.

pub mod loopback;
pub mod name_service;
pub mod program;
pub mod signals;
