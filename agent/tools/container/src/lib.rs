//! Container images and Dockerfiles, for the build engine. Needs neither root nor a cluster.
//!
//! [`image`] finds an image and its layers. [`root`] turns the layers into a disk. [`dockerfile`] turns a Dockerfile
//! into the actions of a build, and [`bundle`] packs the files that an action copies, usually from a [`context`].
//! [`application`] turns a folder into an application layer.

pub mod application;
mod archive;
pub mod bundle;
pub mod context;
pub mod digest;
pub mod dockerfile;
pub mod git;
pub mod http;
pub mod ignore;
pub mod image;
pub mod mode;
pub mod root;
pub mod scratch;
