//! Encodes and decodes the probes with which agents test their paths.
//!
//! A [`packet`] is the same on every path. An encrypted tunnel sends it as the content of a record. Over
//! VXLAN, it travels in an Ethernet [`frame`], either directly or wrapped in [`tcp`].

pub mod frame;
pub mod packet;
pub mod tcp;
