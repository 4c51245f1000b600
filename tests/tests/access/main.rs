//! Access: authentication, roles, owners and isolation.

mod api;
mod authority;
mod floods;
mod isolation;
mod owners;
mod refusals;
mod refused;
mod roles;
mod secrets;
mod shared_guests;
mod strings;
mod trust;
mod volumes;
