//! Tests that concern the whole file.

mod format;
mod rot;
