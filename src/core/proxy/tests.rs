//! Tests of the whole proxy.

mod stop;
