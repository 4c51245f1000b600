//! What makes a run repeatable: simulated time, seeded chance, and executors that run only when they are told to.

pub mod chance;
pub mod durability;
pub mod executor;
pub mod isolation;
pub mod meters;
pub mod sys;
pub mod time;
pub mod trace;
