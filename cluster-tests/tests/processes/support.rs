//! What several tests share, and tests of that.

pub mod common;
pub mod harness;
pub mod s3;
pub mod standby;
