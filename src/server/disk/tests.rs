//! Tests of the real disk below its layers.

mod names;
